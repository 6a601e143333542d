//! Terminal output of a run: a live progress bar on a terminal, plain lines elsewhere, and a summary at the
//! end.
//!
//! Everything except the summary goes to stderr. Write errors are ignored.

mod summary;

use std::io::{IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use node::control::NodeEvent;
use parking_lot::Mutex;
use replication::event::{AdmissionState, StoreEvent};
use replication::{CheckpointId, Epoch, NodeId};
use schema::units::{show_bytes, show_ns};
use workloads::federated::{Event, Score};

pub(crate) use self::summary::line;
use crate::cluster::{Cluster, list};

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
            // aggregator only delivered the result.
            NodeEvent::Federated(Event::RoundFinished { round, fit_workers: 0, .. }) => {
                self.note(&format!("round {round}/{} completed after failover", self.rounds));
            }
            NodeEvent::Federated(Event::RoundFinished { round, train_loss, round_ns, .. }) => {
                let put = cluster.puts.iter().rfind(|put| put.held.id.round == *round);
                let checkpoint = put.map_or_else(String::new, |put| {
                    format!(", checkpoint {} in {}", show_bytes(put.bytes), show_ns(put.put_ns))
                });
                let learned = train_loss.map(|loss| format!("training loss {loss:.4}, ")).unwrap_or_default();
                let time = show_ns(*round_ns);
                self.note(&format!("round {round}/{}: {learned}{time}{checkpoint}", self.rounds));
            }
            NodeEvent::Federated(Event::WorkerFailed { round, worker, reason, .. }) => {
                self.note(&format!("round {round}: no result from worker {worker}: {reason}"));
            }
            NodeEvent::Federated(Event::CheckpointFailed { id, reason, .. }) => {
                let news = Some((*id, reason.clone()));
                let mut printed = self.refused.lock();
                if *printed != news {
                    self.note(&format!("node {node}: checkpoint {id} was not acknowledged: {reason}"));
                    *printed = news;
                }
            }
            NodeEvent::Federated(Event::Restored { from: Some(id), .. }) => {
                self.note(&format!("node {node} resumes from {id}"));
            }
            NodeEvent::Federated(Event::TransferringLeadership { epoch, to })
            | NodeEvent::Store(StoreEvent::TransferringLeadership { epoch, to }) => {
                self.note(&format!("node {node} (epoch {epoch}) transfers leadership to node {to}"));
            }
            NodeEvent::Federated(Event::LeadershipTransferFailed { to, reason, .. })
            | NodeEvent::Store(StoreEvent::LeadershipTransferFailed { to, reason, .. }) => {
                self.note(&format!("node {node} could not transfer leadership to node {to}: {reason}"));
            }
            NodeEvent::Store(event) => self.store(node, event),
            _ => {}
        }
    }

    /// Prints the score of the model of `round`.
    pub(crate) fn evaluated(&self, round: u64, score: Score, is_synthetic: bool) {
        let loss = show_loss(score.loss);
        let accuracy =
            show_accuracy(score.accuracy.filter(|share| (0.0..=1.0).contains(share)), is_synthetic);
        self.detail(&format!("model of round {round}: test loss {loss}, accuracy {accuracy}"));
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
            "training loss {}, checkpoint {checkpoint}",
            show_loss(last.and_then(|round| round.train_loss)),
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
            let count = voters.len();
            let voters = list(voters);
            Some(match (lost, joined) {
                (Some(lost), Some(joined)) => {
                    format!("voter {lost} was replaced by node {joined}; voters: {voters}")
                }
                (Some(lost), None) => format!("node {lost} no longer votes; {count} voters remain"),
                (None, Some(joined)) => format!("node {joined} is now one of {count} voters"),
                (None, None) => format!("voters: {voters}"),
            })
        }
        StoreEvent::SlowLinks { nodes } if nodes.is_empty() => Some("no link is slow any more".into()),
        StoreEvent::SlowLinks { nodes } => Some(format!("slow links: {}", list(nodes))),
        StoreEvent::RivalAggregators { stays, yields } => Some(format!(
            "two aggregators at the same time: node {} (epoch {stays}) stays, node {} (epoch {yields}) yields",
            stays.node, yields.node
        )),
        StoreEvent::CheckpointLost { id } => Some(format!("checkpoint {id} is lost with all its holders")),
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

fn show_accuracy(accuracy: Option<f64>, is_synthetic: bool) -> String {
    let data = if is_synthetic && accuracy.is_some() { " on synthetic data" } else { "" };
    show_share(accuracy) + data
}

fn show_share(share: Option<f64>) -> String {
    share.map_or_else(|| "-".into(), |share| format!("{:.1} %", share * 100.0))
}
