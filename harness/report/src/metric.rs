//! How each [`Metric`] is named, computed from a trial and formatted.

use schema::experiment::{Metric, TrialRow};
use schema::units::{show_bytes, show_ns};
use stats::Interval;

/// So many metrics fit beside the rank in a terminal of 80 columns, or side by side in a figure.
pub(crate) const MAIN_METRICS: usize = 4;

/// The metrics that must accompany any cost, because a cost says little about a store that has failed.
pub(crate) const FAILURES: [Metric; 2] = [Metric::CheckpointsLost, Metric::Finished];

/// The metrics of how fast and how well the job ran, in the order of their columns.
pub(crate) const PERFORMANCE: [Metric; 19] = [
    Metric::JobTime,
    Metric::TimeAdded,
    Metric::Round,
    Metric::Put,
    Metric::Unsafe,
    Metric::Retrained,
    Metric::Detection,
    Metric::Recovery,
    Metric::ConfiguredWait,
    Metric::NeedlessElections,
    Metric::Accuracy,
    Metric::SameModel,
    Metric::ReachedTarget,
    Metric::TimeToTarget,
    Metric::BytesToTarget,
    Metric::Requests,
    Metric::LatencyP50,
    Metric::LatencyP99,
    Metric::LongestGap,
];

/// The metrics of what the store used, in the order of their columns.
pub(crate) const RESOURCES: [Metric; 12] = [
    Metric::TotalTraffic,
    Metric::TrafficAdded,
    Metric::BytesPerRound,
    Metric::IdleBytes,
    Metric::BytesPerCheckpoint,
    Metric::BytesPerFailure,
    Metric::BusiestNode,
    Metric::Memory,
    Metric::AppMemory,
    Metric::Disk,
    Metric::DiskWrites,
    Metric::ProcessorTime,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Nanoseconds,
    Bytes,
    /// A fraction, shown as a percentage.
    Share,
    /// The same, always with one decimal.
    Accuracy,
    Count,
}

impl Unit {
    /// Returns the name in CSV files.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Nanoseconds => "ns",
            Self::Bytes => "bytes",
            Self::Share | Self::Accuracy => "fraction",
            Self::Count => "count",
        }
    }

    /// Formats the bounds of `estimate`, as in `1.04–1.18 s`, if it has any.
    pub(crate) fn show_bounds(self, estimate: Interval) -> Option<String> {
        let (low, high) = estimate.bounds()?;
        let low = self.show(low);
        let high = self.show(high);
        let dash = if low.starts_with('-') { " to " } else { "–" };

        Some(match low.split_once(' ').zip(high.split_once(' ')) {
            Some(((number, unit), (_, other))) if unit == other => format!("{number}{dash}{high}"),
            _ => format!("{low}{dash}{high}"),
        })
    }

    /// Formats `estimate`, as in `1.10 s (1.04–1.18 s)`. Leaves out bounds that round to the same value.
    pub(crate) fn show_estimate(self, estimate: Interval) -> String {
        let is_visible = self.show(estimate.low) != self.show(estimate.high);
        let bounds = self.show_bounds(estimate).filter(|_| is_visible).map(|bounds| format!(" ({bounds})"));
        self.show(estimate.value) + &bounds.unwrap_or_default()
    }

    pub(crate) fn show(self, value: f64) -> String {
        match self {
            Self::Nanoseconds if value == 0.0 => "0".into(),
            Self::Nanoseconds => show_ns(value as u64),
            Self::Bytes => show_bytes(value as u64),
            // Avoid "-0.0 %".
            Self::Share if value.abs() < 0.0005 => "0.0 %".into(),
            Self::Share if value.abs() < 0.0995 => format!("{:.1} %", 100.0 * value),
            Self::Share => format!("{:.0} %", 100.0 * value),
            Self::Accuracy => format!("{:.1} %", 100.0 * value),
            Self::Count if value < 10.0 && value.fract() != 0.0 => format!("{value:.1}"),
            Self::Count => format!("{value:.0}"),
        }
    }

    /// Formats a round value on an axis.
    pub(crate) fn show_tick(self, value: f64) -> String {
        match self {
            Self::Share | Self::Accuracy => format!("{} %", tick_label(100.0 * value)),
            Self::Nanoseconds if value >= 1e9 => format!("{} s", tick_label(value / 1e9)),
            Self::Count => tick_label(value),
            _ => self.show(value).replace(".00 ", " ").replace(".0 ", " "),
        }
    }
}

/// Formats a tick value with at most three decimals.
fn tick_label(value: f64) -> String {
    let text = format!("{value:.3}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Formats a [change](crate::comparison::Cell::change_from) of `metric`, as in `+12 % (+9.5 to +14)`. Leaves out
/// bounds that round to the same value.
pub(crate) fn show_change(metric: Metric, change: Interval) -> String {
    let signed = |share: f64| format!("{:+.*}", usize::from(share.abs() < 0.0995), 100.0 * share);
    let unit = if matches!(metric, Metric::Finished | Metric::Accuracy) { "percentage points" } else { "%" };
    let bounds = change.bounds().map(|(low, high)| (signed(low), signed(high)));
    let bounds = bounds.filter(|(low, high)| low != high).map(|(low, high)| format!(" ({low} to {high})"));
    format!("{} {unit}{}", signed(change.value), bounds.unwrap_or_default())
}

/// Returns whether `metric` is the share of the jobs that have some property.
pub(crate) fn counts_jobs(metric: Metric) -> bool {
    matches!(metric, Metric::Finished | Metric::SameModel | Metric::ReachedTarget)
}

pub(crate) fn capitalized(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(characters).collect()
}

pub(crate) struct Description {
    pub(crate) name: &'static str,
    pub(crate) unit: Unit,
    pub(crate) meaning: &'static str,
}

pub(crate) fn describe(metric: Metric) -> Description {
    use Unit::{Bytes, Count, Nanoseconds, Share};

    let (name, unit, meaning) = match metric {
        Metric::Finished => ("finished", Share, "the jobs that stored their last round"),
        Metric::CheckpointsLost => ("checkpoints lost", Count, "acknowledged ones, in all trials"),
        Metric::JobTime => {
            ("job time", Nanoseconds, "without the interrupted round, which every store repeats")
        }
        Metric::TimeAdded => {
            ("time added", Share, "how much longer the job took than the baseline, with the same faults")
        }
        Metric::Round => ("round", Nanoseconds, "the duration of a round"),
        Metric::Put => ("put time", Nanoseconds, "the time until a checkpoint is acknowledged"),
        Metric::Unsafe => ("unsafe for", Nanoseconds, "from averaging a round until it is acknowledged"),
        Metric::Retrained => ("retrained", Share, "the job's time for rounds whose put a failover cut short"),
        Metric::Detection => {
            ("detection", Nanoseconds, "from a fault of the aggregator until it is suspected")
        }
        Metric::Recovery => {
            ("recovery", Nanoseconds, "from a fault of the aggregator until a new one serves")
        }
        Metric::ConfiguredWait => (
            "configured wait",
            Nanoseconds,
            "the part of the recovery spent on a lease or a restart delay that we chose",
        ),
        Metric::NeedlessElections => {
            ("needless elections", Count, "changes of aggregator without a fault or a transfer, per job")
        }
        Metric::Accuracy => ("accuracy", Unit::Accuracy, "on the test set, after the last round"),
        Metric::SameModel => {
            ("same model", Share, "the jobs that ended with the baseline's model, bit for bit")
        }
        Metric::ReachedTarget => ("reach target", Share, "the jobs that reached the target accuracy"),
        Metric::TimeToTarget => ("time to target", Nanoseconds, "of the jobs that reached it"),
        Metric::BytesToTarget => ("bytes to target", Bytes, "all traffic in that time, also a median"),
        Metric::Requests => ("requests/s", Count, "acknowledged operations of all clients"),
        Metric::LatencyP50 => ("p50", Nanoseconds, "median latency, from when an operation was due"),
        Metric::LatencyP99 => ("p99", Nanoseconds, "99th percentile of the latency"),
        Metric::LongestGap => ("longest gap", Nanoseconds, "the longest time without an acknowledgement"),
        Metric::TotalTraffic => ("total traffic", Bytes, "of the training and the store, per round"),
        Metric::TrafficAdded => {
            ("traffic added", Share, "the store's bytes on top of the training's; 100 % doubles them")
        }
        Metric::BytesPerRound => ("store traffic", Bytes, "per round, without connection set-up"),
        Metric::IdleBytes => ("per idle second", Bytes, "heartbeats, probes and keep-alives"),
        Metric::BytesPerCheckpoint => ("per put", Bytes, "other traffic before the first fault"),
        Metric::BytesPerFailure => ("per failure", Bytes, "traffic for elections and repair"),
        Metric::BusiestNode => ("busiest node", Bytes, "all that it sent on the replication port, per round"),
        Metric::Memory => ("memory", Bytes, "the peak of the largest node, including the job's"),
        Metric::AppMemory => ("app memory", Bytes, "the peak of the largest Flower process"),
        Metric::Disk => ("disk", Bytes, "the final size of all nodes' stores"),
        Metric::DiskWrites => ("disk writes", Bytes, "of all nodes, in the whole run"),
        Metric::ProcessorTime => {
            ("processor time", Nanoseconds, "of all nodes in the whole run, including the training")
        }
    };
    Description { name, unit, meaning }
}

/// Returns `metric` of a trial, in its [`Unit`]. `baseline` is the baseline's trial with the same seed.
pub(crate) fn measure(metric: Metric, row: &TrialRow, baseline: Option<&TrialRow>) -> Option<f64> {
    let plain = |value: Option<u64>| value.map(|value| value as f64);
    let divided = |value: Option<f64>, by: Option<u64>| Some(value? / by.filter(|by| *by > 0)? as f64);
    let job_ns = |row: &TrialRow| Some(row.job_ns?.saturating_sub(row.repeated_ns?));

    match metric {
        Metric::Finished => Some(row.is_completed().into()),
        Metric::CheckpointsLost => plain(row.checkpoints_lost),
        // Too many of them keep a job from finishing.
        Metric::NeedlessElections => plain(row.needless_elections),
        Metric::ReachedTarget => {
            row.target_accuracy.map(|_| (row.is_completed() && row.to_target_ns.is_some()).into())
        }
        _ if !row.is_completed() => None,
        Metric::JobTime => plain(job_ns(row)),
        Metric::TimeAdded => {
            // A baseline without failover was spared the faults, whose cost to the job is not the store's.
            let is_fair = |it: &&TrialRow| it.tolerated_losses > Some(0) || row.faults_injected == Some(0);
            Some(divided(plain(job_ns(row)), job_ns(baseline.filter(is_fair)?))? - 1.0)
        }
        Metric::Round => plain(row.round_ns),
        Metric::Put => plain(row.put_ns),
        Metric::Unsafe => plain(row.unsafe_ns),
        Metric::Retrained => divided(plain(row.retrained_ns), row.job_ns),
        Metric::Detection => plain(row.detection_ns),
        Metric::Recovery => plain(row.recovery_ns),
        Metric::ConfiguredWait => plain(row.configured_wait_ns),
        Metric::Accuracy => row.accuracy,
        Metric::SameModel => Some((row.model_digest.as_ref()? == baseline?.model_digest.as_ref()?).into()),
        Metric::TimeToTarget => plain(row.to_target_ns),
        Metric::BytesToTarget => plain(row.to_target_bytes),
        Metric::Requests => plain(row.requests_per_s),
        Metric::LatencyP50 => plain(row.latency_p50_ns),
        Metric::LatencyP99 => plain(row.latency_p99_ns),
        Metric::LongestGap => plain(row.longest_gap_ns),
        Metric::TotalTraffic => divided(plain(row.all_bytes), row.rounds),
        Metric::TrafficAdded => {
            divided(plain(row.replication_bytes), row.all_bytes?.checked_sub(row.replication_bytes?))
        }
        Metric::BytesPerRound => divided(plain(row.replication_bytes), row.rounds),
        Metric::IdleBytes => plain(row.idle_bytes_per_s),
        Metric::BytesPerCheckpoint => plain(row.bytes_per_checkpoint),
        Metric::BytesPerFailure => plain(row.bytes_per_failure),
        Metric::BusiestNode => divided(plain(row.busiest_node_bytes), row.rounds),
        Metric::Memory => plain(row.rss_peak_bytes),
        Metric::AppMemory => plain(row.app_peak_bytes),
        Metric::Disk => plain(row.disk_bytes),
        Metric::DiskWrites => plain(row.written_bytes),
        Metric::ProcessorTime => plain(row.cpu_ns),
    }
}
