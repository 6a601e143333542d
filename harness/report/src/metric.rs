//! How each [`Metric`] is named, computed from a trial and formatted.

use schema::experiment::{Metric, TrialRow};
use schema::units::{show_bytes, show_ns};

/// The metrics of how fast and how well the job ran, in the order of their columns.
pub(crate) const PERFORMANCE: [Metric; 12] = [
    Metric::TimeAdded,
    Metric::Round,
    Metric::Put,
    Metric::Unsafe,
    Metric::Retrained,
    Metric::Detection,
    Metric::Recovery,
    Metric::Accuracy,
    Metric::Requests,
    Metric::LatencyP50,
    Metric::LatencyP99,
    Metric::LongestGap,
];

/// The metrics of what the store used, in the order of their columns.
pub(crate) const RESOURCES: [Metric; 9] = [
    Metric::TrafficShare,
    Metric::BytesPerRound,
    Metric::IdleBytes,
    Metric::BytesPerCheckpoint,
    Metric::BytesPerFailure,
    Metric::BusiestNode,
    Metric::Memory,
    Metric::AppMemory,
    Metric::Disk,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Nanoseconds,
    Bytes,
    /// A fraction, shown as a percentage.
    Share,
    Count,
}

impl Unit {
    pub(crate) fn show(self, value: f64) -> String {
        match self {
            Self::Nanoseconds => show_ns(value as u64),
            Self::Bytes => show_bytes(value as u64),
            // Avoid "-0.0 %".
            Self::Share if value.abs() < 0.0005 => "0.0 %".into(),
            Self::Share if value.abs() < 0.0995 => format!("{:.1} %", 100.0 * value),
            Self::Share => format!("{:.0} %", 100.0 * value),
            Self::Count => format!("{value:.0}"),
        }
    }
}

pub(crate) struct Description {
    pub(crate) name: &'static str,
    pub(crate) unit: Unit,
    pub(crate) meaning: &'static str,
}

pub(crate) fn describe(metric: Metric) -> Description {
    use Unit::{Bytes, Count, Nanoseconds, Share};

    let (name, unit, meaning) = match metric {
        Metric::TimeAdded => (
            "time added",
            Share,
            "how much longer the job took than the baseline, without the interrupted rounds that every store \
             repeats; with a worker fewer it can be negative",
        ),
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
        Metric::Accuracy => ("accuracy", Share, "on the test set, after the last round"),
        Metric::Requests => ("requests/s", Count, "acknowledged operations of all clients"),
        Metric::LatencyP50 => ("p50", Nanoseconds, "median latency, from when an operation was due"),
        Metric::LatencyP99 => ("p99", Nanoseconds, "99th percentile of the latency"),
        Metric::LongestGap => ("longest gap", Nanoseconds, "the longest time without an acknowledgement"),
        Metric::TrafficShare => ("traffic share", Share, "the store's part of all bytes sent"),
        Metric::BytesPerRound => ("sent per round", Bytes, "the store's traffic after start-up"),
        Metric::IdleBytes => ("per idle second", Bytes, "heartbeats, probes and keep-alives"),
        Metric::BytesPerCheckpoint => ("per put", Bytes, "other traffic before the first fault"),
        Metric::BytesPerFailure => ("per failure", Bytes, "traffic for elections and repair"),
        Metric::BusiestNode => ("busiest node", Bytes, "all that it sent on the replication port, per round"),
        Metric::Memory => ("memory", Bytes, "the peak of the largest node, including the job's"),
        Metric::AppMemory => ("app memory", Bytes, "the peak of the largest Flower process"),
        Metric::Disk => ("disk", Bytes, "the final size of all nodes' stores"),
    };
    Description { name, unit, meaning }
}

/// Returns `metric` of a finished trial, in its [`Unit`]. The store's traffic excludes that of `baseline`, the
/// baseline's trial with the same seed.
pub(crate) fn measure(metric: Metric, row: &TrialRow, baseline: Option<&TrialRow>) -> Option<f64> {
    let plain = |value: Option<u64>| value.map(|value| value as f64);
    let added = |column: fn(&TrialRow) -> Option<u64>| {
        Some(column(row)?.saturating_sub(baseline.and_then(column).unwrap_or(0)) as f64)
    };
    let divided = |value: Option<f64>, by: Option<u64>| Some(value? / by.filter(|by| *by > 0)? as f64);

    match metric {
        Metric::TimeAdded => {
            let own_ns = row.job_ns?.saturating_sub(row.repeated_ns?);
            Some(divided(Some(own_ns as f64), baseline?.job_ns)? - 1.0)
        }
        Metric::Round => plain(row.round_ns),
        Metric::Put => plain(row.put_ns),
        Metric::Unsafe => plain(row.unsafe_ns),
        Metric::Retrained => divided(plain(row.retrained_ns), row.job_ns),
        Metric::Detection => plain(row.detection_ns),
        Metric::Recovery => plain(row.recovery_ns),
        Metric::Accuracy => row.accuracy,
        Metric::Requests => plain(row.requests_per_s),
        Metric::LatencyP50 => plain(row.latency_p50_ns),
        Metric::LatencyP99 => plain(row.latency_p99_ns),
        Metric::LongestGap => plain(row.longest_gap_ns),
        Metric::TrafficShare => divided(added(|row| row.replication_bytes), row.all_bytes),
        Metric::BytesPerRound => divided(added(|row| row.replication_bytes), row.rounds),
        Metric::IdleBytes => added(|row| row.idle_bytes_per_s),
        Metric::BytesPerCheckpoint => added(|row| row.bytes_per_checkpoint),
        Metric::BytesPerFailure => added(|row| row.bytes_per_failure),
        Metric::BusiestNode => divided(plain(row.busiest_node_bytes), row.rounds),
        Metric::Memory => plain(row.rss_peak_bytes),
        Metric::AppMemory => plain(row.app_peak_bytes),
        Metric::Disk => plain(row.disk_bytes),
    }
}

/// A mean over trials, with its standard error.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mean {
    pub(crate) value: f64,
    pub(crate) standard_error: f64,
}

impl Mean {
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let values: Vec<f64> = values.into_iter().collect();
        if values.is_empty() {
            return None;
        }

        let count = values.len() as f64;
        let value = values.iter().sum::<f64>() / count;
        let squares: f64 = values.iter().map(|each| (each - value).powi(2)).sum();
        Some(Self { value, standard_error: (squares / (count - 1.0).max(1.0) / count).sqrt() })
    }
}
