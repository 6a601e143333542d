//! The row of trials.csv, which is the same for every workload.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::link::LinkKind;
use crate::plan::{PlacementKind, Plan};

/// How a trial ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrialOutcome {
    Completed,
    /// The job ran, but did not finish.
    Failed,
    /// The run produced no summary, so it says nothing about the store.
    #[default]
    Error,
}

crate::row! {
/// A row of trials.csv: one run of one store.
pub struct TrialRow {
    /// Trial number, from 1.
    pub trial: u64,
    /// Name of the setting.
    #[serde(with = "common::cell")]
    pub setting: String,
    /// Name of the point, in a sweep.
    #[serde(with = "common::cell")]
    pub point: String,
    /// Name of the store.
    #[serde(with = "common::cell")]
    pub store: String,
    /// Trials with the same seed are compared in pairs.
    pub seed: u64,
    /// The store's backend or external system.
    #[serde(with = "common::cell")]
    pub backend: String,
    /// Whether the trial was simulated.
    pub simulated: bool,
    /// What most limits transfers: `fast`, `medium`, `slow`, `long`, `lossy`, `unequal`, `shared` or `simulated_only`.
    pub link_kind: Option<LinkKind>,
    /// Initial number of nodes.
    pub nodes: u64,
    /// Rounds requested.
    pub rounds: Option<u64>,
    /// Size of the model.
    pub parameter_bytes: Option<u64>,
    /// Nodes that may fail at once, by design.
    pub tolerated_losses: Option<u64>,
    /// Whether acknowledged checkpoints survive a partition, by design.
    pub partition_safe: Option<bool>,
    /// `completed`, `failed`, or `error` (the run produced no summary).
    pub outcome: TrialOutcome,
    /// False after an invalid capture, an unexpected death, lost events, throttling or a failed consistency
    /// check.
    pub valid: Option<bool>,
    /// Faults that struck.
    pub faults_injected: Option<u64>,
    /// Acknowledged checkpoints that the job continued without.
    pub checkpoints_lost: Option<u64>,
    /// From all nodes being ready and one leading, to the end of the last round.
    pub job_ns: Option<u64>,
    /// The part of `job_ns` spent on interrupted rounds.
    pub repeated_ns: Option<u64>,
    /// The part spent on training rounds again whose put overlapped an interrupted round.
    pub retrained_ns: Option<u64>,
    /// Median duration of a round.
    pub round_ns: Option<u64>,
    /// Median time until a checkpoint was acknowledged.
    pub put_ns: Option<u64>,
    /// Median time from averaging until the acknowledgement.
    pub unsafe_ns: Option<u64>,
    /// Median time from a fault of the aggregator to the first suspicion.
    pub detection_ns: Option<u64>,
    /// The same, until the new aggregator accepted a worker.
    pub recovery_ns: Option<u64>,
    /// Median of the same column of failovers.csv; part of `recovery_ns`.
    pub configured_wait_ns: Option<u64>,
    /// Changes of aggregator that neither a fault nor a planned transfer caused.
    pub needless_elections: Option<u64>,
    /// Sent on both planes, at IP level. Federated jobs exclude startup. Empty for stock Flower; see capture_totals.csv.
    pub all_bytes: Option<u64>,
    /// The replication plane's part of that.
    pub replication_bytes: Option<u64>,
    /// The most replication bytes that one node sent.
    pub busiest_node_bytes: Option<u64>,
    /// Heartbeats, probes and keep-alives of all nodes (estimated). Empty for an external system, whose messages cannot be
    /// told apart.
    pub idle_bytes_per_s: Option<u64>,
    /// Other replication bytes per checkpoint, before the first fault.
    pub bytes_per_checkpoint: Option<u64>,
    /// The remaining replication bytes, per fault.
    pub bytes_per_failure: Option<u64>,
    /// Largest resident memory of a real node.
    pub rss_peak_bytes: Option<u64>,
    /// Largest resident memory of a Flower process.
    pub app_peak_bytes: Option<u64>,
    /// Final disk space of all stores.
    pub disk_bytes: Option<u64>,
    /// Bytes that the nodes and their child processes wrote to disk. A real kernel counts whole pages.
    pub written_bytes: Option<u64>,
    /// Processor time of real nodes and their child processes.
    pub cpu_ns: Option<u64>,
    /// Final test accuracy, 0 to 1.
    pub accuracy: Option<f64>,
    /// Whether that accuracy is on the built-in synthetic data.
    pub synthetic_data: Option<bool>,
    /// The value of `--target-accuracy`.
    pub target_accuracy: Option<f64>,
    /// Time until the model had that accuracy; empty if it never had.
    pub to_target_ns: Option<u64>,
    /// Bytes sent in that time.
    pub to_target_bytes: Option<u64>,
    /// Digest of the final model.
    pub model_digest: Option<String>,
    /// Acknowledged key-value operations or votes.
    pub requests_per_s: Option<u64>,
    /// Their median latency.
    pub latency_p50_ns: Option<u64>,
    /// Their 99th percentile.
    pub latency_p99_ns: Option<u64>,
    /// Longest time in which operations were due but none was acknowledged.
    pub longest_gap_ns: Option<u64>,
    /// Why the trial did not complete.
    #[serde(with = "common::cell")]
    pub reason: String,
}
}

impl TrialRow {
    /// Returns a row with the columns that are known before `plan` runs.
    #[must_use]
    pub fn planned(plan: &Plan) -> Self {
        let rules = plan.backend.rules();
        let nodes = plan.initial_members;
        let is_stateless = plan.job().is_some_and(|job| job.stateless);
        Self {
            seed: plan.seed(),
            backend: plan.server(),
            simulated: plan.placement == PlacementKind::Simulated,
            link_kind: Some(LinkKind::of(&plan.link, plan.topology.as_ref())),
            nodes,
            rounds: plan.job().map(|job| job.rounds),
            parameter_bytes: plan.job().map(|job| job.parameter_bytes),
            target_accuracy: plan.job().and_then(|job| job.target_accuracy),
            tolerated_losses: Some(if is_stateless { 0 } else { plan.backend.tolerated_losses(nodes) }),
            partition_safe: Some(rules.is_partition_safe(nodes)),
            ..Self::default()
        }
    }

    /// Adds the outcome and the measurements in the summary.json of any workload.
    #[must_use]
    pub fn with_summary(self, summary: &Value) -> Self {
        let is_completed = summary["outcome"] == "completed";
        let message = summary["message"].as_str().unwrap_or_default();
        let stages = &summary["failovers"]["median_ns"];
        let cost = &summary["cost"];
        let app_peaks = summary["flower"].as_object().into_iter().flat_map(|peaks| peaks.values());

        // Only federated jobs have a `cost`. The other workloads count the traffic of the whole run.
        let traffic = if summary.get("cost").is_none() { &summary["traffic"] } else { &Value::Null };
        let learning_bytes = traffic["learning_bytes"].as_u64();
        let replication_bytes = traffic["replication_bytes"].as_u64();
        let all_bytes = learning_bytes.and_then(|bytes| bytes.checked_add(replication_bytes?));

        Self {
            outcome: if is_completed { TrialOutcome::Completed } else { TrialOutcome::Failed },
            valid: Some(is_valid(summary)),
            faults_injected: summary["faults_injected"].as_u64(),
            checkpoints_lost: summary["checkpoints_lost"].as_u64(),
            job_ns: summary["job_ns"].as_u64(),
            repeated_ns: summary["repeated_ns"].as_u64(),
            retrained_ns: summary["retrained_ns"].as_u64(),
            round_ns: summary["round_ns_median"].as_u64(),
            put_ns: summary["put_ns_median"].as_u64(),
            unsafe_ns: summary["unsafe_ns_median"].as_u64(),
            detection_ns: stages["suspected"].as_u64(),
            recovery_ns: stages["serving"].as_u64(),
            configured_wait_ns: summary["failovers"]["configured_wait_ns"].as_u64(),
            needless_elections: needless_elections(summary),
            all_bytes: cost["all_bytes"].as_u64().or(all_bytes),
            replication_bytes: cost["replication_bytes"].as_u64().or(replication_bytes),
            busiest_node_bytes: cost["busiest_node_bytes"].as_u64(),
            idle_bytes_per_s: cost["idle_bytes_per_s"].as_u64(),
            bytes_per_checkpoint: cost["bytes_per_checkpoint"].as_u64(),
            bytes_per_failure: cost["bytes_per_failure"].as_u64(),
            rss_peak_bytes: summary["rss_peak_bytes"].as_u64(),
            app_peak_bytes: app_peaks.filter_map(Value::as_u64).max(),
            disk_bytes: summary["disk_bytes"].as_u64(),
            written_bytes: summary["written_bytes"].as_u64(),
            cpu_ns: summary["cpu_ns"].as_u64(),
            accuracy: summary["accuracy"].as_f64(),
            synthetic_data: summary["synthetic_data"].as_bool(),
            to_target_ns: summary["to_target_ns"].as_u64(),
            to_target_bytes: summary["to_target_bytes"].as_u64(),
            model_digest: summary["model_digest"].as_str().map(String::from),
            requests_per_s: summary["requests_per_s"].as_u64(),
            latency_p50_ns: summary["latency"]["p50_ns"].as_u64(),
            latency_p99_ns: summary["latency"]["p99_ns"].as_u64(),
            longest_gap_ns: summary["longest_gap_ns"].as_u64(),
            reason: if is_completed { String::new() } else { one_line(message) },
            ..self
        }
    }

    /// Records that the run produced no summary.
    #[must_use]
    pub fn with_error(self, error: &str) -> Self {
        Self { outcome: TrialOutcome::Error, reason: one_line(error), ..self }
    }

    #[must_use]
    pub fn is_completed(&self) -> bool {
        self.outcome == TrialOutcome::Completed
    }
}

fn needless_elections(summary: &Value) -> Option<u64> {
    let changes = summary["epochs"].as_u64()?.saturating_sub(1);
    let failovers = summary["failovers"]["count"].as_u64()?;
    let transfers = summary["leadership_transfers"].as_u64()?;
    Some(changes.saturating_sub(failovers).saturating_sub(transfers))
}

fn is_valid(summary: &Value) -> bool {
    let is_zero = |field: &str| summary[field] == 0;
    // A key-value run checks its own history.
    let passed_checks = summary["valid"].as_bool().unwrap_or_else(|| {
        summary["traffic"]["valid"] == true && is_zero("unexpected_deaths") && is_zero("events_lost")
    });
    passed_checks && is_zero("throttled_nodes")
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
