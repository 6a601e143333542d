//! The summary that a run prints at its end.

use std::fmt;

use schema::rows::STAGES;
use schema::units::{show_bytes, show_known_ns, show_ns};

use super::{show_accuracy, show_loss};
use crate::record::{AnySummary, FinalCheckpoint, Outcome, RunSummary, Summary, pretty};

/// Default terminal width, in columns.
const LINE: usize = 80;

/// Width of the summary's left column, which holds the name of each figure.
const NAMES: usize = 23;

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
    let before = match summary.rounds_before {
        0 => String::new(),
        rounds => format!(" ({rounds} before this run)"),
    };
    let size = |bytes: Option<u64>| bytes.filter(|bytes| *bytes > 0).map_or_else(|| "-".into(), show_bytes);
    let checkpoint = summary
        .checkpoint
        .as_ref()
        .map_or_else(|| "-".into(), |held| show_checkpoint(held, &summary.run.backend));
    let payload = summary.run.payload.map_or_else(String::new, |payload| format!(", {payload}"));
    let backend = format!("{}{payload}", summary.run.backend);
    let traffic = match summary.cost {
        Some(cost) => format!(
            "{}, of which replication {}",
            show_bytes(cost.all_bytes),
            show_bytes(cost.replication_bytes)
        ),
        None => "not counted by the nodes".into(),
    };
    let cost = summary.cost.unwrap_or_default();

    let mut text = String::new();
    for (name, value) in [
        ("outcome", show_outcome(summary.run.outcome).to_owned()),
        ("backend", backend),
        ("rounds", format!("{} of {}{before}", summary.rounds_finished, summary.rounds)),
        (
            "loss, accuracy",
            format!(
                "{}, {}",
                show_loss(summary.loss),
                show_accuracy(summary.accuracy, summary.synthetic_data)
            ),
        ),
        ("nodes alive", format!("{} of {}", summary.run.nodes_alive, summary.run.nodes)),
        ("checkpoint", checkpoint),
        ("checkpoints lost", summary.checkpoints_lost.to_string()),
        (
            "put (median)",
            format!("{} for {}", show_known_ns(summary.put_ns_median), size(summary.checkpoint_bytes)),
        ),
        ("unsafe (median)", show_known_ns(summary.unsafe_ns_median)),
        ("round (median)", show_known_ns(summary.round_ns_median)),
        ("traffic", traffic),
        ("  per idle second", cost.idle_bytes_per_s.map_or_else(|| "-".into(), show_bytes)),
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
    if summary.target_accuracy.is_some() {
        let reached = summary
            .to_target_ns
            .map(|ns| format!("after {} and {}", show_ns(ns), size(summary.to_target_bytes)));
        let missing = match summary.rounds_before {
            1.. => "not timed in a resumed run",
            0 if summary.accuracy >= summary.target_accuracy => "not timed, because a round has no accuracy",
            0 => "not reached",
        };
        let reached = reached.unwrap_or_else(|| missing.into());
        text += &line(
            "target accuracy",
            format!("{} {reached}", show_accuracy(summary.target_accuracy, summary.synthetic_data)),
        );
    }

    text.extend(summary.quorum_loss.as_ref().map(|loss| line("quorum lost", loss)));
    text += &flower_lines(summary);
    text += &failover_lines(summary);
    text += &incident_lines(summary);
    text + &format!("results: {}\n", summary.run.results.display())
}

fn show_outcome(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Running => "running",
        Outcome::Completed => "completed",
        Outcome::Failed => "failed",
        Outcome::NoMajority => "too few nodes left",
        Outcome::Interrupted => "interrupted (SIGINT)",
        Outcome::Terminated => "terminated (SIGTERM)",
    }
}

fn show_checkpoint(held: &FinalCheckpoint, backend: &str) -> String {
    let place = match held.replicas.len() {
        // Only an external system knows where its copies are.
        _ if replication::backend::described(backend).is_none() => format!("in {backend}"),
        1 => "on 1 node".into(),
        count => format!("on {count} nodes"),
    };
    format!("round {} {}, {}..., {place}", held.round, held.phase, &held.digest[..16])
}

fn flower_lines(summary: &Summary) -> String {
    let mut text = String::new();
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
    text
}

fn failover_lines(summary: &Summary) -> String {
    let mut text = String::new();
    for (name, changes, median) in [
        ("leadership transfers", summary.leadership_transfers, summary.leadership_transfer_ns_median),
        ("failovers after crash", summary.crash_failovers, summary.crash_failover_ns_median),
    ] {
        if changes > 0 {
            let changes = format!("{changes}, median {} without an aggregator", show_known_ns(median));
            text += &line(name, changes);
        }
    }

    if summary.retrained_ns > 0 {
        let time = show_ns(summary.retrained_ns);
        text += &line("retrained", format!("{time} for unacknowledged rounds; see --wait-for-put"));
    }

    let failovers = &summary.run.failovers;
    if failovers.count > 0 {
        let reached = STAGES.iter().filter_map(|stage| Some((stage, failovers.median_ns.get(*stage)?)));
        let stages: Vec<String> = reached.map(|(stage, ns)| format!("{stage} {}", show_ns(*ns))).collect();
        let name = format!("failover ({}, median)", failovers.count);
        text += &line(&name, stages.join(", "));
    }
    if let Some(wait_ns) = failovers.configured_wait_ns.filter(|wait_ns| *wait_ns > 0) {
        text += &line("configured wait", format!("{} of that, for a lease or a restart", show_ns(wait_ns)));
    }
    text
}

fn incident_lines(summary: &Summary) -> String {
    let mut text = String::new();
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
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::FailoverSummary;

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
                configured_wait_ns: None,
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
            cost: Some(crate::record::Cost {
                bytes_per_checkpoint: Some(9250),
                bytes_per_failure: Some(0),
                ..Default::default()
            }),
            leadership_transfers: 4,
            retrained_ns: 2_000_000_000,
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
            "2.00 s for unacknowledged rounds",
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
