//! Decides which stores are best at one point of an experiment. docs/METHODOLOGY.md explains the rule.

use schema::experiment::Metric;
use schema::stats::Interval;

use crate::comparison::Cell;

/// The margin of equivalence for the share of finished jobs.
const FINISHED_MARGIN: f64 = 0.1;
/// The same for the change in [`Metric::JobTime`].
pub(crate) const TIME_MARGIN: f64 = 0.01;
/// The same for the change in the store's own traffic.
pub(crate) const TRAFFIC_MARGIN: f64 = 0.1;
/// A smaller change in the whole job's traffic does not matter, however much the stores' own parts differ.
pub(crate) const TOTAL_TRAFFIC_MARGIN: f64 = 0.05;
/// Two seeds can agree by chance, and then give an interval without width.
pub(crate) const MIN_SEEDS: usize = 3;

/// The criteria by which stores are ranked, most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Criterion {
    Finishes,
    KeepsCheckpoints,
    PartitionSafety,
    Time,
    Traffic,
}

/// How one store compares with another by one criterion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Better,
    Worse,
    /// The whole interval of the difference is within the margin.
    Tie,
    Undecided,
}

impl Outcome {
    /// Judges `excess`, the amount by which one store's cost exceeds the other's.
    fn of_excess(excess: Option<Interval>, margin: f64) -> Self {
        match excess.filter(|excess| excess.samples >= MIN_SEEDS) {
            Some(excess) if excess.high < -margin => Self::Better,
            Some(excess) if excess.low > margin => Self::Worse,
            Some(excess) if excess.is_within(margin) => Self::Tie,
            _ => Self::Undecided,
        }
    }

    fn of_property(has: bool, other_has: bool) -> Self {
        match (has, other_has) {
            (true, false) => Self::Better,
            (false, true) => Self::Worse,
            _ => Self::Tie,
        }
    }
}

impl Criterion {
    const ALL: [Self; 5] =
        [Self::Finishes, Self::KeepsCheckpoints, Self::PartitionSafety, Self::Time, Self::Traffic];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Finishes => "finished jobs",
            Self::KeepsCheckpoints => "lost checkpoints",
            Self::PartitionSafety => "partition safety",
            Self::Time => "job time",
            Self::Traffic => "store traffic",
        }
    }

    pub(crate) fn judge(self, a: &Cell, b: &Cell) -> Outcome {
        match self {
            // No rate of failure was measured, so the costs decide.
            Self::Finishes if a.always_finishes() && b.always_finishes() => Outcome::Tie,
            Self::Finishes => Outcome::of_excess(b.change_from(a, Metric::Finished), FINISHED_MARGIN),
            Self::KeepsCheckpoints => {
                Outcome::of_property(a.checkpoints_lost() == 0, b.checkpoints_lost() == 0)
            }
            Self::PartitionSafety => Outcome::of_property(a.is_partition_safe(), b.is_partition_safe()),
            Self::Time => judge_cost(a, b, Metric::JobTime, TIME_MARGIN),
            Self::Traffic if a.partial_traffic => Outcome::Undecided,
            Self::Traffic => judge_cost(a, b, Metric::BytesPerRound, TRAFFIC_MARGIN),
        }
    }

    /// Returns whether `a` beats `b`. Costs count only finished jobs, so they cannot make up for finishing fewer.
    fn prefers(self, a: &Cell, b: &Cell) -> bool {
        let may_finish_less = a.value(Metric::Finished) < b.value(Metric::Finished)
            && Self::Finishes.judge(a, b) == Outcome::Undecided;
        let is_cost = matches!(self, Self::Time | Self::Traffic);
        self.judge(a, b) == Outcome::Better && !(is_cost && may_finish_less)
    }

    /// Returns the most important criterion by which `a` and `b` do not tie.
    pub(crate) fn first_open(a: &Cell, b: &Cell) -> Option<Self> {
        Self::ALL.into_iter().find(|criterion| criterion.judge(a, b) != Outcome::Tie)
    }
}

/// The margin is a fraction of the lower cost, so that the order of the stores does not matter.
fn judge_cost(a: &Cell, b: &Cell, metric: Metric, margin: f64) -> Outcome {
    let excess = a.change_from(b, metric).filter(|excess| excess.value >= 0.0);
    let negated = |it: Interval| Interval { value: -it.value, low: -it.high, high: -it.low, ..it };
    Outcome::of_excess(excess.or_else(|| b.change_from(a, metric).map(negated)), margin)
}

/// Returns whether the job as a whole is shown to fare alike with `a` and with `b`.
pub(crate) fn is_negligible(a: &Cell, b: &Cell) -> bool {
    matches!(Criterion::first_open(a, b), None | Some(Criterion::Traffic))
        && !a.partial_traffic
        && judge_cost(a, b, Metric::TotalTraffic, TOTAL_TRAFFIC_MARGIN) == Outcome::Tie
}

/// Why `store` is not among the best: `winner` is better by `criterion`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Defeat<'a> {
    pub(crate) store: &'a Cell<'a>,
    pub(crate) winner: &'a Cell<'a>,
    pub(crate) criterion: Criterion,
}

/// The best of several stores. It leaves out the stores of which no run finished.
#[derive(Debug, Clone)]
pub(crate) struct Ranking<'a> {
    /// The stores that no other one beats.
    pub(crate) best: Vec<&'a Cell<'a>>,
    /// The other stores, in the order in which they were eliminated.
    pub(crate) defeats: Vec<Defeat<'a>>,
}

impl<'a> Ranking<'a> {
    /// Eliminates, for each [`Criterion`] in turn, the stores that a remaining store beats.
    pub(crate) fn of(cells: impl IntoIterator<Item = &'a Cell<'a>>) -> Self {
        let mut best: Vec<&Cell> = cells.into_iter().filter(|cell| cell.finished() > 0).collect();
        let mut defeats = Vec::new();
        for criterion in Criterion::ALL {
            let winner_among = |rivals: &[&'a Cell<'a>], store: &Cell| {
                rivals.iter().copied().find(|rival| criterion.prefers(rival, store))
            };
            let mut unbeaten = best.clone();
            unbeaten.retain(|store| winner_among(&best, store).is_none());
            // A cycle is possible, because two stores are compared only on the seeds that both finished.
            if unbeaten.is_empty() {
                continue;
            }

            defeats.extend(best.iter().filter_map(|&store| {
                let winner = winner_among(&unbeaten, store).or_else(|| winner_among(&best, store))?;
                Some(Defeat { store, winner, criterion })
            }));
            best = unbeaten;
        }
        Self { best, defeats }
    }

    /// Returns two of the best stores that do not tie, and the criterion that is undecided between them.
    pub(crate) fn undecided(&self) -> Option<(&'a Cell<'a>, &'a Cell<'a>, Criterion)> {
        self.best.iter().enumerate().find_map(|(index, a)| {
            self.best[index + 1..].iter().find_map(|b| Some((*a, *b, Criterion::first_open(a, b)?)))
        })
    }
}

/// Returns all `cells` in order, each with its place from 1. Stores share a place unless one beats the other.
pub(crate) fn places<'a>(cells: &'a [Cell<'a>]) -> Vec<(usize, &'a Cell<'a>)> {
    let mut remaining: Vec<&Cell> = cells.iter().collect();
    let mut placed = Vec::new();
    while !remaining.is_empty() {
        let best = Ranking::of(remaining.clone()).best;
        let is_next = |cell: &mut &Cell| best.is_empty() || best.iter().any(|it| it.store == cell.store);
        let place = placed.len() + 1;
        placed.extend(remaining.extract_if(.., is_next).map(|cell| (place, cell)));
    }
    placed
}
