//! Terminal output of a run: a live progress bar on a terminal, plain lines elsewhere, and a summary at the
//! end.
//!
//! Everything except the summary goes to stderr. Write errors are ignored.

use std::fmt;
use std::io::{IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use replication::{AdmissionState, CheckpointId, Epoch, NodeId, StoreEvent};
use runtime::control::NodeEvent;
use schema::rows::STAGES;
use schema::units::{show_bytes, show_known_ns, show_ns};
use workloads::federated::Event;

use crate::cluster::{Cluster, list};
use crate::record::{AnySummary, Outcome, RunSummary, Summary, pretty};

/// Default terminal width, in columns.
const LINE: usize = 80;
/// Width of the summary's left column, which holds the name of each figure.
const NAMES: usize = 23;

/// Prints the progress of a run.
#[derive(Debug)]
pub struct Progress {
    quiet: bool,
    /// Whether to print events of individual nodes.
    details: bool,
    bar: Option<ProgressBar>,
    rounds: u64,
    /// The last reported checkpoint failure and its reason, so that repeated failures are printed once.
    refused: Mutex<Option<(CheckpointId, String)>>,
    /// Whether a node has reported since the last finished round that too few stores are intact. All nodes
    /// keep reporting that, but it is printed once.
    lacks_quorum: AtomicBool,
}

impl Progress {
    /// Creates the output for a run of `rounds` rounds (0 if it has none). Shows a progress bar if stderr is
    /// a terminal and `quiet` is not set.
    #[must_use]
    pub fn new(rounds: u64, quiet: bool) -> Self {
        let live = !quiet && std::io::stderr().is_terminal();
        Self {
            quiet,
            details: true,
            bar: (live && rounds > 0).then(|| live_line(rounds)),
            rounds,
            refused: Mutex::default(),
            lacks_quorum: AtomicBool::default(),
        }
    }

    /// Creates a `Progress` that prints only warnings.
    #[must_use]
    pub fn silent() -> Self {
        Self {
            quiet: true,
            details: false,
            bar: None,
            rounds: 0,
            refused: Mutex::default(),
            lacks_quorum: AtomicBool::default(),
        }
    }

    /// Prints a line, unless quiet.
    pub fn note(&self, text: &str) {
        if !self.quiet {
            self.line(text);
        }
    }

    /// Suppresses events of individual nodes.
    #[must_use]
    pub fn without_details(self) -> Self {
        Self { details: false, ..self }
    }

    /// Prints a line about an individual node.
    pub fn detail(&self, text: &str) {
        if self.details {
            self.note(text);
        }
    }

    /// Prints a warning, even if quiet.
    pub fn warn(&self, text: &str) {
        self.line(&format!("warning: {text}"));
    }

    fn line(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| write_line(text)),
            None => write_line(text),
        }
    }

    /// Prints an event of `node`. `cluster` has already observed it, and `before` is the previous aggregator.
    pub fn event(&self, node: NodeId, event: &NodeEvent, cluster: &Cluster, before: Option<Epoch>) {
        if !self.details {
            return;
        }
        if cluster.aggregator != before
            && let Some(epoch) = cluster.aggregator
        {
            self.note(&format!("aggregator: node {} (epoch {epoch})", epoch.node));
        }
        if matches!(event, NodeEvent::Federated(Event::RoundFinished { .. })) {
            self.lacks_quorum.store(false, Ordering::Relaxed);
        }
        match event {
            // No worker trained: a failover happened after the round's updates were averaged, so the new
            // aggregator only evaluated the result.
            NodeEvent::Federated(Event::RoundFinished { round, loss, accuracy, fit_workers: 0, .. }) => {
                let loss = loss.map(|_| format!(", loss {}", show_loss(*loss))).unwrap_or_default();
                let accuracy =
                    accuracy.map(|_| format!(", accuracy {}", show_share(*accuracy))).unwrap_or_default();
                self.note(&format!("round {round}/{} completed after failover{loss}{accuracy}", self.rounds));
            }
            NodeEvent::Federated(Event::RoundFinished { round, loss, accuracy, round_ns, .. }) => {
                let put = cluster.puts.iter().rfind(|put| put.held.id.round == *round);
                let checkpoint = put.map_or_else(String::new, |put| {
                    format!(", checkpoint {} in {}", show_bytes(put.bytes), show_ns(put.put_ns))
                });
                let learned = match (loss, accuracy) {
                    (None, None) => String::new(),
                    _ => format!("loss {}, accuracy {}, ", show_loss(*loss), show_share(*accuracy)),
                };
                let time = show_ns(*round_ns);
                self.note(&format!("round {round}/{}: {learned}{time}{checkpoint}", self.rounds));
            }
            NodeEvent::Federated(Event::WorkerFailed { round, worker, reason, .. }) => {
                self.note(&format!("round {round}: no result from worker {worker}: {reason}"));
            }
            NodeEvent::Federated(Event::CheckpointFailed { id, reason, .. }) => {
                let news = Some((*id, reason.clone()));
                let mut printed = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
                if *printed != news {
                    self.note(&format!("node {node}: checkpoint {id} was not acknowledged: {reason}"));
                    *printed = news;
                }
            }
            NodeEvent::Federated(Event::Restored { from: Some(id), .. }) => {
                self.note(&format!("node {node} resumes from {id}"));
            }
            NodeEvent::Federated(Event::TransferringLeadership { epoch, to }) => {
                self.note(&format!("node {node} (epoch {epoch}) transfers leadership to node {to}"));
            }
            NodeEvent::Federated(Event::LeadershipTransferFailed { to, reason, .. }) => {
                self.note(&format!("node {node} could not transfer leadership to node {to}: {reason}"));
            }
            NodeEvent::Store(event) => self.store(node, event),
            _ => {}
        }
    }

    /// Prints a store event of `node` if it is noteworthy.
    pub fn store(&self, node: NodeId, event: &StoreEvent) {
        let is_repeated = matches!(event, StoreEvent::Admission { state: AdmissionState::NoQuorum { .. } })
            && self.lacks_quorum.swap(true, Ordering::Relaxed);
        if let Some(line) = store_line(node, event).filter(|_| !is_repeated) {
            self.note(&line);
        }
    }

    /// Updates the progress bar.
    pub fn update(&self, cluster: &Cluster) {
        let Some(bar) = self.bar.as_ref().filter(|_| self.rounds > 0) else { return };
        let last = cluster.finished.values().next_back();
        let put = cluster.puts.last();
        let checkpoint = put.map_or_else(
            || "-".into(),
            |put| format!("{} in {}", show_bytes(put.bytes), show_ns(put.put_ns)),
        );
        bar.set_position(cluster.rounds_before + cluster.own_rounds().len() as u64);
        // The status is split over two lines, so that nothing is cut off at 80 columns.
        bar.set_message(format!(
            "loss {}, accuracy {}, checkpoint {checkpoint}",
            show_loss(last.and_then(|round| round.loss)),
            show_share(last.and_then(|round| round.accuracy)),
        ));
        bar.set_prefix(format!(
            "round {}/{}, aggregator {}, alive {}/{}",
            cluster.round,
            self.rounds,
            cluster.aggregator.map_or_else(|| "-".into(), |epoch| epoch.node.to_string()),
            cluster.alive().len(),
            cluster.membership().members.len(),
        ));
    }

    /// Removes the progress bar.
    pub fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Formats a noteworthy store event. Returns `None` for routine ones.
fn store_line(node: NodeId, event: &StoreEvent) -> Option<String> {
    match event {
        StoreEvent::VotersChanged { lost, joined, voters } => {
            let (count, voters) = (voters.len(), list(voters));
            Some(match (lost, joined) {
                (Some(lost), Some(joined)) => {
                    format!("voter {lost} was replaced by node {joined}; voters: {voters}")
                }
                (Some(lost), None) => format!("node {lost} no longer votes; {count} voters remain"),
                (None, Some(joined)) => format!("node {joined} is now one of {count} voters"),
                (None, None) => format!("voters: {voters}"),
            })
        }
        StoreEvent::RivalAggregators { stays, yields } => Some(format!(
            "two aggregators at the same time: node {} (epoch {stays}) stays, node {} (epoch {yields}) yields",
            stays.node, yields.node
        )),
        StoreEvent::CorruptBlob { from, .. } => {
            Some(format!("node {from} sent node {node} data that does not match its digest"))
        }
        StoreEvent::Admission { state } => Some(format!("node {node}: {state}")),
        StoreEvent::Disk { trouble: Some(trouble) } => Some(format!("node {node}: {trouble}")),
        StoreEvent::Disk { trouble: None } => Some(format!("node {node}: its disk accepts writes again")),
        StoreEvent::FalseClaim { from, .. } => {
            Some(format!("node {from} failed to send node {node} data that it claims to store"))
        }
        _ => None,
    }
}

fn live_line(rounds: u64) -> ProgressBar {
    let bar = ProgressBar::new(rounds);
    if let Ok(style) = ProgressStyle::with_template("{spinner} {bar:20} {prefix}\n  {wide_msg}") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}

fn write_line(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

fn show_loss(loss: Option<f64>) -> String {
    loss.map_or_else(|| "-".into(), |loss| format!("{loss:.4}"))
}

fn show_share(share: Option<f64>) -> String {
    share.map_or_else(|| "-".into(), |share| format!("{:.1} %", share * 100.0))
}

/// Formats a line of the summary. Long values wrap with a hanging indent.
pub(crate) fn line(name: &str, value: impl fmt::Display) -> String {
    let mut text = format!(" {name:<22}");
    let mut end = NAMES;
    for word in value.to_string().split(' ') {
        let width = 1 + word.chars().count();
        if end > NAMES && end + width > LINE {
            text.push('\n');
            text.push_str(&" ".repeat(NAMES));
            end = NAMES;
        }
        text.push(' ');
        text.push_str(word);
        end += width;
    }
    text.push('\n');
    text
}

impl AnySummary for Summary {
    fn run(&self) -> &RunSummary {
        &self.run
    }

    fn text(&self) -> String {
        summary_text(self)
    }

    fn json(&self) -> anyhow::Result<Vec<u8>> {
        pretty(self)
    }
}

/// Formats the summary: one line per figure, then the results path.
fn summary_text(summary: &Summary) -> String {
    let outcome = match summary.run.outcome {
        Outcome::Running => "running",
        Outcome::Completed => "completed",
        Outcome::Failed => "failed",
        Outcome::NoMajority => "too few nodes left",
        Outcome::Interrupted => "interrupted (SIGINT)",
        Outcome::Terminated => "terminated (SIGTERM)",
    };
    let before = match summary.rounds_before {
        0 => String::new(),
        rounds => format!(" ({rounds} before this run)"),
    };
    let size = |bytes: Option<u64>| bytes.filter(|bytes| *bytes > 0).map_or_else(|| "-".into(), show_bytes);
    let checkpoint = summary.checkpoint.as_ref().map_or_else(
        || "-".into(),
        |held| {
            let place = match held.replicas.len() {
                // Only an external system knows where its copies are.
                _ if replication::described(&summary.run.backend).is_none() => {
                    format!("in {}", summary.run.backend)
                }
                1 => "on 1 node".into(),
                count => format!("on {count} nodes"),
            };
            format!("round {} {}, {}..., {place}", held.round, held.phase, &held.digest[..16])
        },
    );
    let mut text = String::new();
    let payload = summary.run.payload.map_or_else(String::new, |payload| format!(", {payload}"));
    let backend = format!("{}{payload}", summary.run.backend);
    let cost = &summary.cost;
    for (name, value) in [
        ("outcome", outcome.to_owned()),
        ("backend", backend),
        ("rounds", format!("{} of {}{before}", summary.rounds_finished, summary.rounds)),
        ("loss, accuracy", format!("{}, {}", show_loss(summary.loss), show_share(summary.accuracy))),
        ("nodes alive", format!("{} of {}", summary.run.nodes_alive, summary.run.nodes)),
        ("checkpoint", checkpoint),
        ("checkpoints lost", summary.checkpoints_lost.to_string()),
        (
            "put (median)",
            format!("{} for {}", show_known_ns(summary.put_ns_median), size(summary.checkpoint_bytes)),
        ),
        ("round (median)", show_known_ns(summary.round_ns_median)),
        (
            "traffic",
            format!(
                "{}, of which replication {}",
                show_bytes(cost.all_bytes),
                show_bytes(cost.replication_bytes)
            ),
        ),
        ("  per idle second", show_bytes(cost.idle_bytes_per_s)),
        ("  per checkpoint", size(cost.bytes_per_checkpoint)),
        ("  per failure", cost.bytes_per_failure.map_or_else(|| "-".into(), show_bytes)),
        ("aggregators", summary.run.epochs.to_string()),
        ("memory (largest node)", size(summary.run.rss_peak_bytes)),
        (
            "start-up, total",
            format!("{}, {}", show_known_ns(summary.run.start_ns), show_ns(summary.run.elapsed_ns)),
        ),
        ("seed", summary.run.seed.to_string()),
    ] {
        text += &line(name, value);
    }
    text.extend(summary.quorum_loss.as_ref().map(|loss| line("quorum lost", loss)));
    let flower = summary.flower.unwrap_or_default();
    for (name, peak_bytes) in [
        ("memory (ServerApp)", flower.server_app_peak_bytes),
        ("memory (ClientApp)", flower.client_app_peak_bytes),
        ("memory (SuperLink)", flower.superlink_peak_bytes),
        ("memory (SuperNode)", flower.supernode_peak_bytes),
        ("memory (SuperExec)", flower.superexec_peak_bytes),
    ] {
        text.extend(peak_bytes.map(|bytes| line(name, show_bytes(bytes))));
    }
    for (name, changes, median) in [
        ("leadership transfers", summary.leadership_transfers, summary.leadership_transfer_ns_median),
        ("failovers after crash", summary.crash_failovers, summary.crash_failover_ns_median),
    ] {
        if changes > 0 {
            let changes = format!("{changes}, median {} without an aggregator", show_known_ns(median));
            text += &line(name, changes);
        }
    }
    let failovers = &summary.run.failovers;
    if failovers.count > 0 {
        let reached = STAGES.iter().filter_map(|stage| Some((stage, failovers.median_ns.get(*stage)?)));
        let stages: Vec<String> = reached.map(|(stage, ns)| format!("{stage} {}", show_ns(*ns))).collect();
        let name = format!("failover ({}, median)", failovers.count);
        text += &line(&name, stages.join(", "));
    }
    for (name, count) in [
        ("voters replaced", summary.run.voters_replaced),
        ("false suspicions", summary.run.false_suspicions),
        ("rival aggregators", summary.run.rival_aggregators),
        ("corrupt responses", summary.run.corrupt_blobs),
        ("false replica claims", summary.run.false_claims),
    ] {
        if count > 0 {
            text += &line(name, count);
        }
    }
    text + &format!("results: {}\n", summary.run.results.display())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{FailoverSummary, FinalCheckpoint, RunSummary};

    #[test]
    fn the_summary_reads_well_with_and_without_a_checkpoint() {
        let empty = summary_text(&Summary::default());
        assert!(empty.contains("rounds") && empty.contains("0 of 0"), "{empty}");
        assert!(empty.contains("checkpoints lost       0\n"), "{empty}");
        assert!(!empty.contains("voters replaced") && !empty.contains("rival"), "{empty}");
        let checkpoint = FinalCheckpoint {
            round: 5,
            phase: "aggregate_fit".into(),
            digest: "a".repeat(64),
            ..empty_checkpoint()
        };
        let run = RunSummary {
            outcome: Outcome::Completed,
            voters_replaced: 1,
            failovers: FailoverSummary {
                uncertain: 0,
                count: 2,
                median_ns: STAGES.map(|stage| (stage.to_owned(), 1_200_000_000)).into(),
            },
            results: "results/run/x".into(),
            ..RunSummary::default()
        };
        let summary = Summary {
            run,
            checkpoint: Some(checkpoint),
            accuracy: Some(0.314),
            put_ns_median: Some(31_000_000),
            checkpoint_bytes: Some(248_024),
            cost: crate::record::Cost {
                bytes_per_checkpoint: Some(9250),
                bytes_per_failure: Some(0),
                ..Default::default()
            },
            leadership_transfers: 4,
            leadership_transfer_ns_median: Some(52_000_000),
            ..Summary::default()
        };
        let text = summary_text(&summary);
        for part in [
            "completed",
            "round 5 aggregate_fit",
            "31.4 %",
            "31 ms for 248.0 kB",
            "9.2 kB",
            "per failure          0 B",
            "voters replaced",
            "failover (2, median)",
            "agreed 1.20 s,\n                        restored 1.20 s,",
            "4, median 52 ms without an aggregator",
            "results: results/run/x\n",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        assert!(text.lines().all(|line| line.len() <= LINE), "{text}");
    }

    fn empty_checkpoint() -> FinalCheckpoint {
        FinalCheckpoint {
            round: 0,
            phase: String::new(),
            epoch_counter: 0,
            epoch_node: 0,
            digest: String::new(),
            replicas: vec![1],
        }
    }
}
