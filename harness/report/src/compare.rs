//! Compares two sets of results (studies). For each cell (combination of settings) that both contain,
//! computes the medians, their ratio with a confidence interval, and whether the difference is significant.
//! Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use schema::stats::difference::{ERROR_RATE, Verdict, enough_among, judge};
use schema::stats::{Estimate, estimate, median, ratio};
use serde::Serialize;

use super::cell;
use super::figures::CONFIDENCE;
use super::study::{Cell, Study, Trial};

/// The comparison of one measured quantity between the two studies, for one combination of settings.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Difference {
    pub cell: String,
    /// Name of the measured quantity, including its unit, such as `round_ns`.
    pub quantity: &'static str,
    /// Number of samples, lower median and 95 % interval of the first study.
    pub a: Side,
    /// Number of samples, lower median and 95 % interval of the second study.
    pub b: Side,
    /// The second median divided by the first, or `None` if the first is 0.
    pub ratio: Option<f64>,
    /// Lower bound of the ratio's 95 % interval, not corrected for multiple comparisons.
    pub ratio_lo: Option<f64>,
    /// Upper bound of the ratio's 95 % interval.
    pub ratio_hi: Option<f64>,
    /// The second median minus the first.
    pub difference: i64,
    /// Uncorrected p-value of the rank-sum test.
    pub p: f64,
    /// Whether the difference is significant at [`Comparison::error_rate`], or `None` if there are too few
    /// samples.
    pub real: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Side {
    /// Number of samples.
    pub n: usize,
    /// Lower median of the samples, in the unit in which they were recorded.
    pub median: u64,
    /// Lower end of the median's 95 % confidence interval.
    pub lo: u64,
    /// Upper end of the median's 95 % confidence interval.
    pub hi: u64,
}

/// A factor (setting) that may differ between the two studies, and is ignored when their cells are matched.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Across {
    pub factor: String,
    /// The factor's values in the first study.
    pub a: BTreeSet<String>,
    /// The factor's values in the second study.
    pub b: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Comparison {
    /// Family-wise error rate: the probability of at least one false positive.
    pub error_rate: f64,
    /// Number of samples that each study needs before a difference can be significant. It grows with the
    /// number of comparisons.
    pub min_samples: usize,
    /// The settings that were allowed to differ (`--across`), with their values in each study. If one study
    /// has several values of such a setting, their samples are pooled.
    pub across: Vec<Across>,
    /// One comparison for each measured quantity of each cell that is in both studies.
    pub differences: Vec<Difference>,
    /// Combinations of settings that occur only in the first study, and so were not compared.
    pub only_a: Vec<String>,
    /// Combinations of settings that occur only in the second study, and so were not compared.
    pub only_b: Vec<String>,
}

/// The measured values of one combination of settings, by the name of the quantity.
type Samples = BTreeMap<&'static str, Vec<u64>>;

/// Compares the trials of `a` with the trials of `b` that have the same settings. The settings named in
/// `across` may differ. If `across` includes the backend, backend-specific options may differ too.
#[must_use]
pub fn compare(a: &Study, b: &Study, across: &[String]) -> Comparison {
    let (a, b) = (samples(a), samples(b));
    let mut across: Vec<String> = across.iter().map(|name| name.replace('-', "_")).collect();
    if across.iter().any(|factor| factor == "backend") {
        let cells = || a.iter().chain(&b).map(|(cell, _)| cell);
        let names: BTreeSet<&String> = cells().flat_map(|cell| cell.0.keys()).collect();
        let shared = |name: &str| cells().all(|cell| cell.0.contains_key(name));
        across.extend(names.into_iter().filter(|name| !shared(name)).cloned());
    }
    let values = |samples: &[(Cell, Vec<(&'static str, u64)>)], factor: &str| -> BTreeSet<String> {
        samples.iter().map(|(cell, _)| cell.get(factor).to_owned()).collect()
    };
    let factors: BTreeSet<&String> = across.iter().collect();
    let differing = factors.into_iter().map(|factor| {
        let [a, b] = [&a, &b].map(|samples| values(samples, factor));
        Across { factor: factor.clone(), a, b }
    });
    let differing = differing.filter(|of| of.a != of.b || of.a.len() > 1).collect();
    let (a, b) = (group_by_settings(a, &across), group_by_settings(b, &across));
    let mut pairs: Vec<(&String, &'static str, &[u64], &[u64])> = Vec::new();
    for (cell, of_a) in &a {
        let Some(of_b) = b.get(cell) else { continue };
        let shared = |quantity| Some((cell, quantity, &**of_a.get(quantity)?, &**of_b.get(quantity)?));
        pairs.extend(QUANTITIES.into_iter().filter_map(shared));
    }
    let verdicts = judge(&pairs.iter().map(|(.., a, b)| (*a, *b)).collect::<Vec<_>>());
    let min_samples = enough_among(pairs.len());
    let differences = pairs
        .into_iter()
        .zip(verdicts)
        .filter_map(|((cell, quantity, a, b), verdict)| difference(cell, quantity, (a, b), verdict));
    let only = |of: &BTreeMap<String, Samples>, other: &BTreeMap<String, Samples>| {
        of.keys().filter(|cell| !other.contains_key(*cell)).cloned().collect()
    };
    Comparison {
        error_rate: ERROR_RATE,
        min_samples,
        across: differing,
        differences: differences.collect(),
        only_a: only(&a, &b),
        only_b: only(&b, &a),
    }
}

fn difference(
    cell: &str,
    quantity: &'static str,
    (a, b): (&[u64], &[u64]),
    verdict: Verdict,
) -> Option<Difference> {
    let side = |values: &[u64]| {
        estimate(values, CONFIDENCE).map(|Estimate { n, median, lo, hi }| Side { n, median, lo, hi })
    };
    let (of_a, of_b) = (side(a)?, side(b)?);
    let found = ratio(b, a, CONFIDENCE);
    Some(Difference {
        cell: cell.to_owned(),
        quantity,
        difference: of_b.median as i64 - of_a.median as i64,
        a: of_a,
        b: of_b,
        ratio: found.map(|found| found.ratio),
        ratio_lo: found.map(|found| found.lo),
        ratio_hi: found.map(|found| found.hi),
        p: verdict.p,
        real: verdict.differ,
    })
}

/// Quantities in the order in which they are shown.
const QUANTITIES: [&str; 13] = [
    "agreed_ns",
    "serving_ns",
    "resumed_ns",
    "round_ns",
    "put_ns",
    "learning_bytes_per_round",
    "replication_bytes_per_round",
    "cpu_ns_per_round",
    "rss_peak_bytes",
    "requests_per_s",
    "writes_per_s",
    "latency_p50_ns",
    "latency_p99_ns",
];

/// Returns the settings and comparable values of every trial and election.
fn samples(study: &Study) -> Vec<(Cell, Vec<(&'static str, u64)>)> {
    let experiments = study.experiments.iter().chain(&study.key_value);
    let trials = experiments.flat_map(|experiment| &experiment.trials);
    let of_trials = trials.map(|trial| (trial.cell.clone(), samples_of(trial)));
    let elections = study.elections.iter().flat_map(|elections| &elections.rows);
    let of_elections = elections.map(|row| (cell::of_election(row), vec![("agreed_ns", row.agreed_ns)]));
    of_trials.chain(of_elections).collect()
}

/// Groups samples by their settings, formatted as `name=value ...`. Samples that differ only in the settings
/// in `across` end up in the same group.
fn group_by_settings(
    samples: Vec<(Cell, Vec<(&'static str, u64)>)>,
    across: &[String],
) -> BTreeMap<String, Samples> {
    let mut cells: BTreeMap<String, Samples> = BTreeMap::new();
    for (cell, values) in samples {
        let of_cell = cells.entry(format_settings(&cell, across)).or_default();
        for (quantity, value) in values {
            of_cell.entry(quantity).or_default().push(value);
        }
    }
    cells
}

fn format_settings(cell: &Cell, across: &[String]) -> String {
    let mut factors: Vec<(&String, &String)> =
        cell.0.iter().filter(|(name, _)| !across.contains(name)).collect();
    factors.sort_by_key(|(name, _)| (cell::order(name), (*name).clone()));
    factors.into_iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

/// Returns one value per measured quantity of `trial`. Repeated measurements within the trial, such as its
/// round times, are reduced to one value (such as their median), because they are not independent samples.
fn samples_of(trial: &Trial) -> Vec<(&'static str, u64)> {
    let rounds = trial.rounds_finished();
    let per_round = |total: u64| total.checked_div(rounds);
    let of_rounds: Vec<u64> =
        trial.rounds.iter().filter(|row| row.was_trained()).map(|row| row.round_ns).collect();
    let puts =
        trial.checkpoints.iter().filter(|row| row.is_acknowledged_state()).filter_map(|row| row.put_ns);
    let planes = trial.plane_bytes().filter(|_| trial.has_traffic());
    let stage = |pick: fn(&schema::rows::Failover) -> Option<u64>| {
        median(&trial.aggregator_failovers().filter_map(pick).collect::<Vec<u64>>())
    };
    // Key-value trials record no rounds, so their metrics are read from the trial's summary.
    let figure = |name| trial.figure(name).filter(|_| trial.valid);
    // Treat 0 as missing: it is recorded for nodes that did not report a value.
    let nonzero = |value: u64| (value > 0).then_some(value);
    let values = [
        ("agreed_ns", stage(|row| row.agreed_ns)),
        ("serving_ns", stage(|row| row.serving_ns)),
        ("resumed_ns", stage(|row| row.resumed_ns)),
        ("round_ns", median(&of_rounds)),
        ("put_ns", median(&puts.collect::<Vec<_>>())),
        ("learning_bytes_per_round", planes.as_ref().and_then(|planes| per_round(planes.learning))),
        ("replication_bytes_per_round", planes.as_ref().and_then(|planes| per_round(planes.replication))),
        (
            "cpu_ns_per_round",
            nonzero(trial.nodes.iter().filter_map(|node| node.cpu_ns).sum()).and_then(per_round),
        ),
        ("rss_peak_bytes", trial.nodes.iter().filter_map(|node| node.rss_peak_bytes).max().and_then(nonzero)),
        ("requests_per_s", figure("requests_per_s")),
        ("writes_per_s", figure("writes_per_s")),
        ("latency_p50_ns", figure("latency_p50_ns")),
        ("latency_p99_ns", figure("latency_p99_ns")),
    ];
    values.into_iter().filter_map(|(quantity, value)| Some((quantity, value?))).collect()
}

#[cfg(test)]
mod tests {
    use schema::rows::{Election, Round};

    use super::super::study::{Elections, Experiment};
    use super::*;

    fn study(backend: &str, round_ns: impl Iterator<Item = u64>) -> Study {
        let own = if backend == "raft" { "voters" } else { "suspicion" };
        let settings = [("backend", backend), ("workers", "9"), (own, "3")];
        let trials = round_ns.map(|round_ns| Trial {
            cell: Cell(settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into()),
            rounds: vec![Round { round: 1, fit_workers: Some(9), round_ns, ..Round::default() }],
            ..Trial::default()
        });
        let experiment = Experiment { trials: trials.collect(), ..Experiment::default() };
        Study { experiments: vec![experiment], ..Study::default() }
    }

    fn of<'a>(comparison: &'a Comparison, quantity: &str) -> &'a Difference {
        comparison.differences.iter().find(|difference| difference.quantity == quantity).unwrap()
    }

    #[test]
    fn a_study_does_not_differ_from_itself() {
        let one = study("raft", (0..9).map(|i| 1000 + i));
        let comparison = compare(&one, &one, &[]);
        assert!(
            comparison
                .differences
                .iter()
                .all(|difference| difference.real != Some(true) && difference.difference == 0)
        );
        assert!(comparison.only_a.is_empty() && comparison.only_b.is_empty());
    }

    #[test]
    fn a_difference_is_significant_only_with_enough_samples() {
        let slow = |count: u64| study("raft", (0..count).map(|i| 2000 + i));
        let fast = |count: u64| study("raft", (0..count).map(|i| 1000 + i));
        let found = compare(&slow(9), &fast(9), &[]);
        let round = of(&found, "round_ns");
        assert_eq!((round.real, round.difference), (Some(true), -1000));
        assert!(round.ratio_hi.unwrap() < 0.6, "{round:?}");
        assert_eq!(of(&compare(&slow(3), &fast(3), &[]), "round_ns").real, None, "too few to tell");
        assert_eq!((found.differences.len(), found.min_samples), (1, 4));
    }

    #[test]
    fn cells_match_across_the_factors_that_are_named() {
        let (raft, gossip) = (study("raft", [1, 2].into_iter()), study("gossip", [3].into_iter()));
        let apart = compare(&raft, &gossip, &[]);
        assert!(apart.differences.is_empty());
        assert_eq!(
            (apart.only_a, apart.only_b),
            (
                vec!["backend=raft workers=9 voters=3".into()],
                vec!["backend=gossip workers=9 suspicion=3".into()]
            )
        );
        let across = compare(&raft, &gossip, &["backend".into()]);
        assert_eq!(of(&across, "round_ns").cell, "workers=9");
    }
    #[test]
    fn key_value_trials_are_compared_by_what_clients_saw() {
        let study = |writes: u64| {
            let figures = |more: u64| [("writes_per_s".to_owned(), (writes + more).to_string())].into();
            let trials =
                (0..5).map(|more| Trial { valid: more < 4, figures: figures(more), ..Trial::default() });
            let key_value = vec![Experiment { trials: trials.collect(), ..Experiment::default() }];
            Study { key_value, ..Study::default() }
        };
        let found = compare(&study(100), &study(200), &[]);
        let writes = of(&found, "writes_per_s");
        assert_eq!((writes.a.n, writes.difference, writes.real), (4, 100, Some(true)), "{found:?}");
    }

    #[test]
    fn elections_of_other_settings_are_compared_across_them() {
        let elections = |election_timeout_hi_ns, agreed_ns: std::ops::Range<u64>| {
            let row = |agreed_ns| Election {
                backend: "raft".into(),
                nodes: 5,
                election_timeout_lo_ns: 150_000_000,
                election_timeout_hi_ns,
                heartbeat_ns: 30_000_000,
                agreed_ns,
                ..Election::default()
            };
            let elections = Elections { rows: agreed_ns.map(row).collect(), ..Elections::default() };
            Study { elections: vec![elections], ..Study::default() }
        };
        let (short, long) = (elections(300_000_000, 100..120), elections(600_000_000, 200..220));
        let apart = compare(&short, &long, &[]);
        assert!(
            apart.differences.is_empty() && apart.only_a[0].contains("election_timeout=150ms-300ms"),
            "{apart:?}"
        );
        let across = compare(&short, &long, &["election_timeout".into()]);
        assert_eq!((across.differences.len(), across.differences[0].real), (1, Some(true)));
    }
}
