//! Computes the map: a table that shows how each store performs in each setting (a network and its faults),
//! and which stores are best. Does no I/O.
//!
//! Every run is compared with a *baseline*: the same job and seed without a store and without faults.
//! [`rank`] ranks the stores within one setting; `harness advise` also uses that ranking for the user's job.

mod answer;
mod figures;
mod systems;
mod tables;

pub(crate) use answer::Part;
use serde::{Deserialize, Serialize};
pub use tables::{percent, show_bytes_or_dash, show_ns_or_dash};

/// Name of the CSV file, with one row per run, in the results folder of `harness map`.
pub const SAMPLES: &str = "samples.csv";
/// The value of [`Sample::store`] for baseline runs, which have no store and no faults.
pub const BASELINE: &str = "none";

/// Tolerance for ranking stores by the share of their runs that finished. A store ranks below another only if
/// its share is lower by more than this amount.
const FINISHED_TOLERANCE: f64 = 0.1;
/// Two stores tie on job time if their slowdowns (relative to a run without a store) differ by less than
/// this, even if the difference is statistically significant.
const MIN_SLOWDOWN_DIFFERENCE: f64 = 0.01;
/// Two stores tie on traffic if their traffic shares differ by less than this. A store's traffic share is the
/// fraction of a run's total traffic that the store added.
pub const MIN_TRAFFIC_DIFFERENCE: f64 = 0.1;

/// The role of a run in `harness map`: comparing the stores, or checking the simulator against real
/// processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// A simulation whose result goes into the table that compares the stores.
    #[default]
    Map,
    /// A run on real processes: of a shorter job, against which the simulator is checked, or of a map that is not
    /// simulated at all.
    Real,
    /// A simulation of the same job as a `Real` run, for comparison with that run.
    Twin,
}

/// One run: a row of [`SAMPLES`]. docs/RESULTS.md describes the columns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    pub setting: String,
    pub store: String,
    pub purpose: Purpose,
    pub seed: u64,
    pub finished: bool,
    pub checkpoints_lost: u64,
    pub tolerated_losses: u64,
    pub partition_safe: bool,
    #[serde(default)]
    pub rounds: u64,
    pub job_ns: Option<u64>,
    #[serde(default)]
    pub repeated_ns: u64,
    pub put_ns: Option<u64>,
    pub detection_ns: Option<u64>,
    pub recovery_ns: Option<u64>,
    pub all_bytes: u64,
    pub replication_bytes: u64,
    pub busiest_node_bytes: u64,
    pub idle_bytes_per_s: u64,
    pub bytes_per_checkpoint: Option<u64>,
    pub bytes_per_failure: Option<u64>,
    #[serde(default)]
    pub rss_peak_bytes: Option<u64>,
    #[serde(default)]
    pub disk_bytes: Option<u64>,
    #[serde(default)]
    pub faults_injected: u64,
    #[serde(default)]
    pub failure: String,
}

/// The name and description of a setting (a row of the map) or of a store (a column).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    pub name: String,
    pub about: String,
}

/// Settings that differ in one property, such as the size of the model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sweep {
    /// The property.
    pub name: String,
    pub about: String,
    /// Its values, as they are shown.
    pub points: Vec<String>,
}

impl Sweep {
    /// Returns the [`Sample::setting`] of the runs at `point` of the sweep called `name`.
    #[must_use]
    pub fn setting(name: &str, point: &str) -> String {
        format!("{name}: {point}")
    }
}

/// What all sweeps have in common.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Centre {
    /// A description of the job that each sweep varies.
    pub about: String,
    /// The names of the stores that the sweeps compare.
    pub stores: Vec<String>,
}

/// The results of `harness map`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Map {
    /// A short description of the job that all runs carry out, shown in the table's legend.
    pub about: String,
    pub settings: Vec<Label>,
    pub stores: Vec<Label>,
    #[serde(default)]
    pub centre: Centre,
    #[serde(default)]
    pub sweeps: Vec<Sweep>,
    /// The rows of [`SAMPLES`]. The other fields are in the manifest.
    #[serde(skip)]
    pub samples: Vec<Sample>,
}

/// The runs at one point of a sweep.
#[derive(Debug, Clone)]
pub struct Point<'a> {
    pub sweep: &'a Sweep,
    pub name: &'a str,
    pub cells: Vec<Cell<'a>>,
}

/// A mean over the seeds, with its standard error.
#[derive(Debug, Clone, Copy)]
struct Mean {
    value: f64,
    standard_error: f64,
}

impl Mean {
    fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        let values: Vec<f64> = values.collect();
        let (value, count) = (mean(values.iter().copied())?, values.len() as f64);
        let squares: f64 = values.iter().map(|each| (each - value).powi(2)).sum();
        Some(Self { value, standard_error: (squares / (count - 1.0).max(1.0) / count).sqrt() })
    }
}

/// The runs of one store in one setting.
#[derive(Debug, Clone)]
pub struct Cell<'a> {
    pub store: &'a str,
    pub runs: Vec<&'a Sample>,
    /// Each finished run, paired with its baseline run (same seed, no store, no faults). Runs whose baseline
    /// did not finish are left out.
    pairs: Vec<(&'a Sample, &'a Sample)>,
}

impl Map {
    /// Returns whether this map compares simulations, rather than runs on real processes.
    #[must_use]
    pub fn is_simulated(&self) -> bool {
        self.samples.iter().any(|run| run.purpose == Purpose::Map)
    }

    /// Returns the runs at each point of `sweep`, in the order of [`Centre::stores`].
    #[must_use]
    pub fn points<'a>(&'a self, sweep: &'a Sweep) -> Vec<Point<'a>> {
        let point = |name: &'a String| {
            let row = self.row(&Sweep::setting(&sweep.name, name), Purpose::Map);
            let of_store = |store: &String| row.iter().find(|cell| cell.store == store).cloned();
            Point { sweep, name, cells: self.centre.stores.iter().filter_map(of_store).collect() }
        };
        sweep.points.iter().map(point).collect()
    }

    /// Returns one row of the map: for each store, its runs in `setting` that have the given `purpose`.
    #[must_use]
    pub fn row(&self, setting: &str, purpose: Purpose) -> Vec<Cell<'_>> {
        let runs = |store: &str| -> Vec<&Sample> {
            let matches = |run: &&Sample| {
                (run.setting.as_str(), run.store.as_str(), run.purpose) == (setting, store, purpose)
            };
            let mut runs: Vec<&Sample> = self.samples.iter().filter(matches).collect();
            runs.sort_by_key(|run| run.seed);
            runs
        };
        let baselines = runs(BASELINE);
        let cells = self.stores.iter().map(|Label { name, .. }| {
            let runs = runs(name);
            let pairs = runs.iter().filter(|run| run.finished).filter_map(|run| {
                Some((
                    *run,
                    *baselines.iter().find(|baseline| baseline.finished && baseline.seed == run.seed)?,
                ))
            });
            Cell { store: name, pairs: pairs.collect(), runs }
        });
        cells.collect()
    }
}

fn mean(values: impl Iterator<Item = f64>) -> Option<f64> {
    let (sum, count) = values.fold((0.0, 0_u32), |(sum, count), value| (sum + value, count + 1));
    (count > 0).then(|| sum / f64::from(count))
}

impl Cell<'_> {
    #[must_use]
    pub fn finished(&self) -> usize {
        self.runs.iter().filter(|run| run.finished).count()
    }

    /// The number of acknowledged checkpoints that were lost in these runs, because a new aggregator resumed
    /// from an older state.
    #[must_use]
    pub fn checkpoints_lost(&self) -> u64 {
        self.runs.iter().map(|run| run.checkpoints_lost).sum()
    }

    /// Whether the store keeps acknowledged checkpoints in a network partition.
    #[must_use]
    pub fn is_partition_safe(&self) -> bool {
        self.runs.iter().all(|run| run.partition_safe)
    }

    /// How many nodes the store can lose at once, by design.
    #[must_use]
    pub fn tolerated_losses(&self) -> u64 {
        self.runs.first().map_or(0, |run| run.tolerated_losses)
    }

    /// The mean of `value` over the finished runs.
    pub fn mean(&self, value: impl Fn(&Sample) -> Option<u64>) -> Option<f64> {
        mean(self.pairs.iter().filter_map(|(run, _)| Some(value(run)? as f64)))
    }

    /// Returns the mean amount by which `value` in a run exceeds `value` in the run's baseline (no store, no
    /// faults). A negative mean is returned as 0.
    pub fn net(&self, value: impl Fn(&Sample) -> Option<u64>) -> Option<f64> {
        let net = |(run, baseline): &(&Sample, &Sample)| {
            Some(value(run)? as f64 - value(baseline).unwrap_or(0) as f64)
        };
        mean(self.pairs.iter().filter_map(net)).map(|net| net.max(0.0))
    }

    /// Returns each seed with its [`slowdown`](Self::slowdown).
    fn slowdowns(&self) -> impl Iterator<Item = (u64, f64)> {
        let slowdown = |(run, baseline): &(&Sample, &Sample)| {
            let own_ns = run.job_ns?.saturating_sub(run.repeated_ns);
            Some((run.seed, own_ns as f64 / baseline.job_ns?.max(1) as f64 - 1.0))
        };
        self.pairs.iter().filter_map(slowdown)
    }

    /// Returns how much longer the job took than the baseline run (no store, no faults), as a fraction of the
    /// baseline's time. The interrupted rounds that any store has to repeat do not count.
    #[must_use]
    pub fn slowdown(&self) -> Option<f64> {
        mean(self.slowdowns().map(|(_, slowdown)| slowdown))
    }

    /// Returns the time of the interrupted rounds, as a fraction of the baseline's time.
    fn repeated(&self) -> Option<f64> {
        let share = |(run, baseline): &(&Sample, &Sample)| {
            Some(run.repeated_ns as f64 / baseline.job_ns?.max(1) as f64)
        };
        mean(self.pairs.iter().filter_map(share))
    }

    /// Returns the bytes that the store added per round.
    fn bytes_per_round(&self) -> Option<Mean> {
        Mean::of(self.pairs.iter().map(|(run, baseline)| {
            run.replication_bytes.saturating_sub(baseline.replication_bytes) as f64 / run.rounds.max(1) as f64
        }))
    }

    fn finished_share(&self) -> f64 {
        self.finished() as f64 / self.runs.len().max(1) as f64
    }

    /// The share of all traffic that the store added.
    #[must_use]
    pub fn traffic_share(&self) -> Option<f64> {
        Some(self.net(|run| Some(run.replication_bytes))? / self.mean(|run| Some(run.all_bytes))?.max(1.0))
    }

    /// Returns whether this store is clearly slower than `other`. The slowdowns are compared seed by seed,
    /// and their mean difference must exceed both two standard errors and [`MIN_SLOWDOWN_DIFFERENCE`].
    fn is_slower_than(&self, other: &Self) -> bool {
        let difference =
            |(seed, own): (u64, f64)| Some(own - other.slowdowns().find(|(of, _)| *of == seed)?.1);
        Mean::of(self.slowdowns().filter_map(difference))
            .is_some_and(|mean| mean.value > MIN_SLOWDOWN_DIFFERENCE.max(2.0 * mean.standard_error))
    }
}

/// The criteria by which stores are ranked, most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Criterion {
    Finishes,
    KeepsCheckpoints,
    PartitionSafety,
    Time,
    Traffic,
}

impl Criterion {
    const ALL: [Self; 5] =
        [Self::Finishes, Self::KeepsCheckpoints, Self::PartitionSafety, Self::Time, Self::Traffic];

    /// Returns whether `a` is clearly better than `b` by this criterion.
    fn prefers(self, a: &Cell, b: &Cell) -> bool {
        match self {
            Self::Finishes => a.finished_share() - b.finished_share() > FINISHED_TOLERANCE + 1e-9,
            Self::KeepsCheckpoints => a.checkpoints_lost() == 0 && b.checkpoints_lost() > 0,
            Self::PartitionSafety => a.is_partition_safe() && !b.is_partition_safe(),
            Self::Time => b.is_slower_than(a),
            Self::Traffic => {
                a.traffic_share().zip(b.traffic_share()).is_some_and(|(a, b)| b - a > MIN_TRAFFIC_DIFFERENCE)
            }
        }
    }
}

/// Why `store` is not among the best: `winner` is better by `criterion`.
#[derive(Debug, Clone, Copy)]
pub struct Defeat<'a> {
    pub store: &'a Cell<'a>,
    pub winner: &'a Cell<'a>,
    pub criterion: Criterion,
}

/// The result of [`rank`]. It leaves out the stores of which no run finished.
#[derive(Debug, Clone)]
pub struct Ranking<'a> {
    /// The best stores; several if they tie.
    pub best: Vec<&'a Cell<'a>>,
    /// The other stores, in the order in which they were eliminated.
    pub defeats: Vec<Defeat<'a>>,
}

/// Ranks `cells` by eliminating, for each [`Criterion`] in turn, the stores that a remaining store beats.
#[must_use]
pub fn rank<'a>(cells: &'a [Cell<'a>]) -> Ranking<'a> {
    let mut best: Vec<&Cell> = cells.iter().filter(|cell| cell.finished() > 0).collect();
    let mut defeats = Vec::new();
    for criterion in Criterion::ALL {
        let winner_over = |store: &Cell| best.iter().copied().find(|other| criterion.prefers(other, store));
        let unbeaten: Vec<&Cell> =
            best.iter().copied().filter(|store| winner_over(store).is_none()).collect();
        // If every store is slower than some other store, keep them all. Such a cycle is possible because
        // each pair of stores is compared only on the seeds that both finished.
        if unbeaten.is_empty() {
            continue;
        }
        defeats.extend(best.iter().filter_map(|&store| {
            let winner = unbeaten.iter().copied().find(|other| criterion.prefers(other, store));
            Some(Defeat { store, winner: winner.or_else(|| winner_over(store))?, criterion })
        }));
        best = unbeaten;
    }
    Ranking { best, defeats }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a map with ten runs each of the baseline and of the stores `a` and `b`. The two stores have
    /// identical results, except that `change` is applied to each run of `b`.
    pub(super) fn map(change: impl Fn(&mut Sample)) -> Map {
        let label = |name: &str| Label { name: name.into(), about: format!("about {name}") };
        let mut samples = Vec::new();
        for (seed, store) in (0..10).flat_map(|seed| [BASELINE, "a", "b"].map(|store| (seed, store))) {
            let is_store = u64::from(store != BASELINE);
            let mut sample = Sample {
                setting: "LAN".into(),
                store: store.into(),
                seed,
                finished: true,
                partition_safe: true,
                job_ns: Some(1000 + is_store * seed * 20),
                all_bytes: 1000,
                replication_bytes: 10 + is_store * 50,
                ..Sample::default()
            };
            if store == "b" {
                change(&mut sample);
            }
            samples.push(sample);
        }
        Map {
            about: "A job.".into(),
            settings: vec![label("LAN")],
            stores: ["a", "b"].map(label).into(),
            samples,
            ..Map::default()
        }
    }

    fn best_of(change: impl Fn(&mut Sample)) -> String {
        rank(&map(change).row("LAN", Purpose::Map)).best.iter().map(|cell| cell.store).collect()
    }

    fn shift(run: &mut Sample, by_ns: i64) {
        run.job_ns = run.job_ns.and_then(|ns| ns.checked_add_signed(by_ns));
    }

    #[test]
    fn figures_are_means_net_of_the_baseline() {
        let map = map(|_| ());
        let cell = &map.row("LAN", Purpose::Map)[0];
        assert!((cell.slowdown().unwrap() - 0.09).abs() < 1e-9);
        assert_eq!(cell.traffic_share(), Some(0.05));
    }

    #[test]
    fn an_interrupted_round_is_not_the_stores_cost() {
        let repeat = |run: &mut Sample| (shift(run, 300), run.repeated_ns = 300).0;
        assert_eq!(best_of(repeat), "ab");
        let map = map(repeat);
        assert!((map.row("LAN", Purpose::Map)[1].repeated().unwrap() - 0.3).abs() < 1e-9);
    }

    #[test]
    fn small_and_uncertain_differences_are_ties() {
        assert_eq!(best_of(|_| ()), "ab");
        assert_eq!(best_of(|run| shift(run, 9)), "ab");
        assert_eq!(best_of(|run| shift(run, if run.seed % 2 == 0 { 200 } else { -150 })), "ab");
        assert_eq!(best_of(|run| run.replication_bytes += 90), "ab");
        assert_eq!(best_of(|run| run.finished = run.seed > 0), "ab");
    }

    #[test]
    fn finishing_and_safety_come_before_time_and_time_before_traffic() {
        let flaws: [fn(&mut Sample); 3] = [
            |run| run.finished = run.seed > 1,
            |run| run.checkpoints_lost = u64::from(run.seed == 0),
            |run| run.partition_safe = false,
        ];
        for flaw in flaws {
            assert_eq!(best_of(|run| (shift(run, -50), flaw(run)).1), "a");
        }
        assert_eq!(best_of(|run| (shift(run, -50), run.replication_bytes = 900).0), "b");
        assert_eq!(best_of(|run| run.replication_bytes += 110), "a");
    }

    #[test]
    fn a_defeat_names_the_first_criterion_that_separates_two_stores() {
        let map = map(|run| (shift(run, 50), run.replication_bytes = 900).0);
        let cells = map.row("LAN", Purpose::Map);
        let [Defeat { store, winner, criterion }] = rank(&cells).defeats[..] else { panic!("one defeat") };
        assert_eq!((store.store, winner.store, criterion), ("b", "a", Criterion::Time));
    }

    #[test]
    fn a_weaker_store_is_best_where_only_it_finishes() {
        let mut map = map(|run| run.partition_safe = false);
        map.samples.iter_mut().for_each(|run| run.finished = run.store != "a");
        assert_eq!(rank(&map.row("LAN", Purpose::Map)).best[0].store, "b");
    }
}
