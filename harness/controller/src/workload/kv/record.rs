//! The results of a key-value run: operations.csv, clients.csv, summary.json and the printed summary.

use std::fmt;

use schema::rows::Client;
use schema::units::{show_bytes, show_known_ns, show_ns};
use serde::{Deserialize, Serialize};
use workloads::keyvalue::check::{Staleness, Verdict, linearizable, staleness};
use workloads::keyvalue::history::{Ended, Kind, Operation, Stage, key};
use workloads::keyvalue::load::Load;

use super::availability::{Asked, Availability, LEAST_OUTAGE_NS, gaps};
use crate::progress::line;
use crate::record::{AnySummary, RunSummary, pretty};

/// Latency statistics. Each latency counts from the time at which the operation was scheduled to start, so it
/// includes any wait in the client. The statistics are `None` if there are no samples.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latency {
    /// Number of samples.
    pub count: u64,
    pub mean_ns: Option<u64>,
    pub p50_ns: Option<u64>,
    pub p90_ns: Option<u64>,
    pub p99_ns: Option<u64>,
    /// The 99.9th percentile.
    pub p999_ns: Option<u64>,
    pub max_ns: Option<u64>,
}

impl fmt::Display for Latency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [mean, p50, p99, p999, max] =
            [self.mean_ns, self.p50_ns, self.p99_ns, self.p999_ns, self.max_ns].map(show_known_ns);
        write!(f, "mean {mean}, p50 {p50}, p99 {p99}, p99.9 {p999}, max {max}")
    }
}

impl Latency {
    /// Computes exact statistics of `samples`.
    #[must_use]
    pub fn of(samples: impl IntoIterator<Item = u64>) -> Self {
        let mut samples: Vec<u64> = samples.into_iter().collect();
        samples.sort_unstable();
        let Some(max_ns) = samples.last().copied() else { return Self::default() };
        let at = |milli: usize| Some(samples[(samples.len() * milli).div_ceil(1000).saturating_sub(1)]);
        let sum: u128 = samples.iter().map(|sample| u128::from(*sample)).sum();
        Self {
            count: samples.len() as u64,
            mean_ns: Some((sum / samples.len() as u128) as u64),
            p50_ns: at(500),
            p90_ns: at(900),
            p99_ns: at(990),
            p999_ns: at(999),
            max_ns: Some(max_ns),
        }
    }
}

/// The result of the consistency check of a history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checks {
    /// Whether the check was for linearizability rather than bounded staleness.
    pub linear: bool,
    /// Why the check failed, if it did.
    pub failure: Option<String>,
    /// Whether the linearizability check gave up before it reached a verdict.
    pub undecided: bool,
    /// Number of reads that returned an overwritten value.
    pub stale_reads: u64,
    /// The maximum staleness among the reads that returned an overwritten value; `None` if no read did.
    pub staleness_most_ns: Option<u64>,
}

impl Checks {
    /// If `linear` is set, checks that `history` is linearizable. Otherwise checks that no read was more than
    /// `bound_ns` out of date.
    #[must_use]
    pub fn of(history: &[Operation], linear: bool, bound_ns: u64) -> Self {
        let Staleness { stale, most_ns, made_up, .. } = staleness(history);
        let mut undecided = false;
        let failure = if made_up > 0 {
            Some(format!("{made_up} reads returned a value that was never written"))
        } else if linear {
            match linearizable(history) {
                Verdict::Linearizable => None,
                Verdict::Undecided { key: number } => {
                    undecided = true;
                    Some(format!("the linearizability check was inconclusive for {}", key(number)))
                }
                Verdict::Violation { key: number, operation } => Some(format!(
                    "the history is not linearizable: no order explains the {} of {} by client {} at {} ns",
                    match operation.kind {
                        Kind::Get => "get",
                        Kind::Set => "set",
                        Kind::Delete => "delete",
                    },
                    key(number),
                    operation.client,
                    operation.start_ns
                )),
            }
        } else if most_ns > bound_ns {
            let most = show_ns(most_ns);
            let bound = show_ns(bound_ns);
            Some(format!("a read was stale by {most}; --staleness allows {bound}"))
        } else {
            None
        };
        Self {
            linear,
            failure,
            undecided,
            stale_reads: stale,
            staleness_most_ns: (stale > 0).then_some(most_ns),
        }
    }
}

/// The summary of a key-value run, with unrounded values.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    #[serde(flatten)]
    pub run: RunSummary,
    /// Whether the results are usable, that is, every check passed.
    pub valid: bool,
    pub clients: u64,
    pub entries: u64,
    pub value_bytes: u64,
    /// Total size of all keys and values when every entry exists, in bytes.
    pub weight_bytes: u64,
    /// Time from the start of the load to the end of its last operation.
    pub load_ns: u64,
    /// Number of operations in the load stage.
    pub operations: u64,
    /// Operations that were certainly not applied.
    pub failed: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Number of operations that were due but could not be started in time. They are not included in
    /// `operations`. If nonzero, the requested rate was not reached.
    pub not_begun: u64,
    /// Number of requests sent for these operations, including retries.
    pub attempts: u64,
    /// Acknowledged operations per second over all clients, rounded down; `None` without a load.
    pub requests_per_s: Option<u64>,
    /// Acknowledged writes per second, rounded down.
    pub writes_per_s: Option<u64>,
    /// Mean of the clients' mean latencies, ignoring clients without an acknowledged operation.
    pub client_mean_ns: Option<u64>,
    /// Standard deviation of the clients' mean latencies; `None` with fewer than two.
    pub client_sd_ns: Option<u64>,
    /// Latency of acknowledged operations.
    pub latency: Latency,
    pub read_latency: Latency,
    pub write_latency: Latency,
    /// The longest time in which operations were due but none was acknowledged; `None` without operations.
    pub longest_gap_ns: Option<u64>,
    pub availability: Availability,
    /// Name and version of the load balancer; empty without one.
    pub balancer: String,
    /// Number of leaderboard votes that were deliberately sent again after their acknowledgement, to check
    /// that they are not counted twice.
    pub votes_repeated: u64,
    /// Number of leaderboard votes whose outcome was unknown at the end of the load, and that were
    /// acknowledged when retried afterwards.
    pub votes_settled: u64,
    pub checks: Option<Checks>,
}

impl AsMut<RunSummary> for Summary {
    fn as_mut(&mut self) -> &mut RunSummary {
        &mut self.run
    }
}

/// Statistics of the operations during the measured load. The fields have the same meaning as in [`Summary`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Figures {
    /// Time from the start of the load to the end of its last operation.
    pub load_ns: u64,
    /// Number of operations in the load stage.
    pub operations: u64,
    /// Operations that were certainly not applied.
    pub failed: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
    /// Number of requests sent, including retries.
    pub attempts: u64,
    /// Mean of the clients' mean latencies.
    pub client_mean_ns: Option<u64>,
    /// Standard deviation of the clients' mean latencies.
    pub client_sd_ns: Option<u64>,
    /// Latency of acknowledged operations.
    pub latency: Latency,
    pub read_latency: Latency,
    pub write_latency: Latency,
    /// The longest time in which operations were due but none was acknowledged.
    pub longest_gap_ns: Option<u64>,
    /// Availability of the service. A period of at least 500 ms in which operations were due but none was
    /// acknowledged counts as an outage.
    pub availability: Availability,
    pub clients: Vec<Client>,
}

impl Figures {
    #[must_use]
    pub fn of(history: &[Operation], begin_ns: u64) -> Self {
        let load: Vec<&Operation> =
            history.iter().filter(|operation| operation.stage == Stage::Load).collect();
        let count = |ended| load.iter().filter(|operation| operation.ended == ended).count() as u64;
        let latencies = |wanted: &dyn Fn(Kind) -> bool| {
            let done = load.iter().filter(|operation| operation.ended == Ended::Ok && wanted(operation.kind));
            Latency::of(done.map(|operation| operation.latency_ns()))
        };
        let clients = client_rows(&load);
        let means: Vec<f64> = clients.iter().filter_map(|row| Some(row.mean_ns? as f64)).collect();
        let mean = means.iter().sum::<f64>() / means.len() as f64;
        let squares: f64 = means.iter().map(|of| (of - mean).powi(2)).sum();
        let deviation = (squares / (means.len() as f64 - 1.0)).sqrt();
        let end_ns = load.iter().map(|operation| operation.end_ns).max().unwrap_or(begin_ns);
        let asked: Vec<Asked> = load
            .iter()
            .map(|of| Asked {
                due_ns: of.intended_ns,
                answered_ns: (of.ended == Ended::Ok).then_some(of.end_ns),
            })
            .collect();
        let gaps = gaps(&asked, begin_ns, end_ns);
        let outages: Vec<u64> = gaps.iter().copied().filter(|gap| *gap >= LEAST_OUTAGE_NS).collect();
        Self {
            longest_gap_ns: gaps.iter().copied().max(),
            availability: Availability::of(end_ns.saturating_sub(begin_ns), &outages),
            load_ns: end_ns.saturating_sub(begin_ns),
            operations: load.len() as u64,
            failed: count(Ended::Failed),
            unknown: count(Ended::Unknown),
            attempts: load.iter().map(|operation| operation.attempts).sum(),
            client_mean_ns: (!means.is_empty()).then_some(mean as u64),
            client_sd_ns: (means.len() > 1).then_some(deviation as u64),
            latency: latencies(&|_| true),
            read_latency: latencies(&|kind| kind == Kind::Get),
            write_latency: latencies(&|kind| kind != Kind::Get),
            clients,
        }
    }
}

fn client_rows(load: &[&Operation]) -> Vec<Client> {
    let mut clients: std::collections::BTreeMap<u32, Vec<&Operation>> = Default::default();
    for operation in load {
        clients.entry(operation.client).or_default().push(operation);
    }

    let row = |(client, operations): (u32, Vec<&Operation>)| {
        let ended = |ended| operations.iter().filter(|operation| operation.ended == ended).count() as u64;
        let done = operations.iter().filter(|operation| operation.ended == Ended::Ok);
        let latency = Latency::of(done.map(|operation| operation.latency_ns()));
        Client {
            client,
            operations: operations.len() as u64,
            failed: ended(Ended::Failed),
            unknown: ended(Ended::Unknown),
            attempts: operations.iter().map(|operation| operation.attempts).sum(),
            mean_ns: latency.mean_ns,
            p50_ns: latency.p50_ns,
            p99_ns: latency.p99_ns,
            max_ns: latency.max_ns,
        }
    };
    clients.into_iter().map(row).collect()
}

/// Returns the rate of `count` events in `ns` per second, rounded down, or `None` if `ns` is 0.
#[must_use]
pub fn per_second(count: u64, ns: u64) -> Option<u64> {
    let rate = (u128::from(count) * 1_000_000_000).checked_div(u128::from(ns))?;
    Some(u64::try_from(rate).unwrap_or(u64::MAX))
}

/// Returns the total size of all keys and values in a full key-value store.
#[must_use]
pub fn weight_bytes(load: &Load) -> u64 {
    u64::from(load.entries) * (key(0).len() as u64 + u64::from(load.value_bytes))
}

/// Returns a message if the requested rate was not reached.
#[must_use]
pub fn missed_rate(operations: u64, not_begun: u64) -> Option<String> {
    let due = operations + not_begun;
    let percent = 100 * operations / due.max(1);
    (not_begun > 0).then(|| {
        format!("not reached: {operations} of {due} operations ({percent} %) started in time; use more --clients or a lower --rate")
    })
}

impl AnySummary for Summary {
    fn run(&self) -> &RunSummary {
        &self.run
    }

    fn text(&self) -> String {
        self.to_text()
    }

    fn json(&self) -> anyhow::Result<Vec<u8>> {
        pretty(self)
    }
}

impl Summary {
    pub(super) fn mark_failed(&mut self, message: String) {
        self.run.mark_failed(message);
    }

    fn to_text(&self) -> String {
        let payload = self.run.payload.map(|payload| format!(", {payload}")).unwrap_or_default();
        let mut text = line("outcome", &self.run.message);
        text += &line("backend, payload", format!("{}{payload}", self.run.backend));
        text += &self.load_text();
        text += &line("longest gap", show_known_ns(self.longest_gap_ns));
        text += &line("availability", self.availability);
        if self.run.workload == "leaderboard" {
            text += &line("balancer", &self.balancer);
            let again = self.votes_repeated;
            let settled = self.votes_settled;
            text +=
                &line("votes", format!("{again} deliberate duplicates, {settled} confirmed after the load"));
        }

        text += &line("aggregators", self.run.epochs);
        text += &line("faults", self.run.faults_injected);
        if self.run.traffic.replication_bytes > 0 {
            let traffic = &self.run.traffic;
            let learning = show_bytes(traffic.learning_bytes);
            let replication = show_bytes(traffic.replication_bytes);
            text += &line(
                "traffic",
                format!("{learning} on the learning port, {replication} on the replication port"),
            );
        }
        if let Some(checks) = &self.checks {
            text += &self.checks_text(checks);
        }
        text += &line("seed", self.run.seed);
        text + &format!("results: {}\n", self.run.results.display())
    }

    /// Formats the size of the load, its throughput and its latencies.
    fn load_text(&self) -> String {
        let counted = format!(
            "{} ({} failed, {} unknown) by {} clients in {}",
            self.operations,
            self.failed,
            self.unknown,
            self.clients,
            show_ns(self.load_ns)
        );
        let mean = show_known_ns(self.client_mean_ns);
        let spread = show_known_ns(self.client_sd_ns);
        let rate = |rate: Option<u64>| rate.map_or_else(|| "-".into(), |rate| rate.to_string());

        let mut text =
            line("entries, weight", format!("{}, {}", self.entries, show_bytes(self.weight_bytes)));
        text += &line("operations", counted);
        if let Some(missed) = missed_rate(self.operations, self.not_begun) {
            text += &line("rate", missed);
        }

        text += &line("requests per second", rate(self.requests_per_s));
        text += &line("writes per second", rate(self.writes_per_s));
        text += &line("requests", self.latency);
        text += &line("reads", self.read_latency);
        text += &line("writes", self.write_latency);
        text + &line("mean across clients", format!("{mean}, standard deviation {spread}"))
    }

    /// Formats the checked guarantee and the result of the check.
    fn checks_text(&self, checks: &Checks) -> String {
        let promised = match (checks.linear, self.run.workload.as_str()) {
            (_, "leaderboard") => "no acknowledged vote lost, none counted twice",
            (true, _) => "linearizable",
            (false, _) => "bounded staleness",
        };
        let verdict = checks.failure.clone().unwrap_or_else(|| format!("{promised}: passed"));
        let most = checks.staleness_most_ns.map(|most| format!(" (by at most {})", show_ns(most)));
        let stale = format!("{}{}", checks.stale_reads, most.unwrap_or_default());
        line("check", verdict) + &line("stale reads", stale)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(client: u32, start_ns: u64, end_ns: u64) -> Operation {
        Operation {
            stage: Stage::Load,
            client,
            key: 0,
            kind: Kind::Set,
            value: Some(start_ns),
            intended_ns: start_ns,
            start_ns,
            end_ns,
            ended: Ended::Ok,
            node: 1,
            attempts: 2,
        }
    }

    #[test]
    fn percentiles_are_exact() {
        let latency = Latency::of((1..=1000).rev());
        let found = [latency.p50_ns, latency.p99_ns, latency.p999_ns, latency.max_ns];
        assert_eq!(found, [500, 990, 999, 1000].map(Some));
        assert_eq!(Latency::of([7]).p50_ns, Some(7));
    }

    #[test]
    fn clients_are_averaged_and_fill_does_not_count() {
        let fill = Operation { stage: Stage::Fill, ..operation(0, 0, 1000) };
        let history = [fill, operation(0, 100, 110), operation(0, 110, 130), operation(1, 100, 125)];
        let figures = Figures::of(&history, 90);
        assert_eq!((figures.operations, figures.attempts, figures.load_ns), (3, 6, 40));
        assert_eq!((figures.client_mean_ns, figures.client_sd_ns), (Some(20), Some(7)), "of 15 and 25");
        assert_eq!((per_second(3, 1_500_000_000), per_second(0, 0)), (Some(2), None));
    }

    #[test]
    fn missing_measurements_are_none_and_not_zero() {
        let read = Operation { kind: Kind::Get, value: None, ..operation(0, 100, 110) };
        let refused = Operation { ended: Ended::Failed, ..operation(1, 100, 130) };
        let figures = Figures::of(&[read, refused], 90);
        assert_eq!((figures.write_latency, figures.read_latency.p99_ns), (Latency::default(), Some(10)));
        assert_eq!((figures.client_mean_ns, figures.client_sd_ns), (Some(10), None), "of one client");
        assert_eq!((figures.clients[1].operations, figures.clients[1].mean_ns), (1, None));
        let nothing = Figures::of(&[], 90);
        assert_eq!((nothing.latency.max_ns, nothing.longest_gap_ns), (None, None));
        assert_eq!(nothing.availability.available_ppm, None);
        let summary =
            serde_json::to_value(Summary { latency: nothing.latency, ..Summary::default() }).unwrap();
        assert!(summary["latency"]["p50_ns"].is_null() && summary["latency"]["count"] == 0, "{summary}");
    }

    #[test]
    fn a_doctored_history_is_rejected() {
        let write = operation(0, 0, 1);
        let replaced = Operation { value: Some(9), ..operation(0, 2, 3) };
        let read = |value, at| Operation { kind: Kind::Get, value, ..operation(1, at, at + 1) };
        let honest = [write, replaced, read(Some(9), 4)];
        assert_eq!(Checks::of(&honest, true, 0).failure, None);
        let stale = [write, replaced, read(Some(0), 4)];
        assert!(Checks::of(&stale, true, 0).failure.unwrap().contains("not linearizable"));
        let lost = [write, replaced, read(None, 4)];
        assert!(Checks::of(&lost, true, 0).failure.unwrap().contains("not linearizable"));
        assert_eq!(Checks::of(&stale, false, 1).failure, None, "stale by 1 ns");
        assert!(Checks::of(&stale, false, 0).failure.unwrap().contains("stale by"));
        assert!(Checks::of(&[read(Some(77), 4)], false, 9).failure.unwrap().contains("never written"));
    }
}
