//! Decides which stores are best at one point of an experiment. docs/METHODOLOGY.md explains the rule.

use std::cmp::Reverse;

use schema::experiment::Metric;
use stats::Interval;

use crate::comparison::{Cell, Comparison};

/// The margin of equivalence for the share of finished jobs.
const FINISHED_MARGIN: f64 = 0.1;
/// The same for the change in [`Metric::JobTime`].
pub(crate) const TIME_MARGIN: f64 = 0.01;
/// The same for the change in the whole job's traffic, however much the stores' own parts differ.
pub(crate) const TRAFFIC_MARGIN: f64 = 0.05;
/// Two seeds can agree by chance, and then give an interval without width.
pub(crate) const MIN_SEEDS: usize = 3;

/// The criteria by which stores are ranked, most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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

    /// Judges a cost by its `excess` over the other store's, or by the `reverse` one. The margin is a fraction of the
    /// lower cost, so that the order of the stores does not matter.
    pub(crate) fn of_cost(excess: Option<Interval>, reverse: Option<Interval>, margin: f64) -> Self {
        let excess = excess.filter(|excess| excess.value >= 0.0);
        let negated = |it: Interval| Interval { value: -it.value, low: -it.high, high: -it.low, ..it };
        Self::of_excess(excess.or_else(|| reverse.map(negated)), margin)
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
    pub(crate) const COSTS: [Self; 2] = [Self::Time, Self::Traffic];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Finishes => "finished jobs",
            Self::KeepsCheckpoints => "lost checkpoints",
            Self::PartitionSafety => "partition safety",
            Self::Time => "job time",
            Self::Traffic => "traffic",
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
            Self::Time => self.judge_cost(a, b, TIME_MARGIN),
            Self::Traffic if a.partial_traffic => Outcome::Undecided,
            Self::Traffic => self.judge_cost(a, b, TRAFFIC_MARGIN),
        }
    }

    /// Returns by what fraction `a` costs more than `b`, if this criterion is a cost.
    pub(crate) fn excess(self, a: &Cell, b: &Cell) -> Option<Interval> {
        match self {
            Self::Time => a.change_from(b, Metric::JobTime),
            Self::Traffic => a.traffic_change_from(b),
            _ => None,
        }
    }

    fn judge_cost(self, a: &Cell, b: &Cell, margin: f64) -> Outcome {
        Outcome::of_cost(self.excess(a, b), self.excess(b, a), margin)
    }

    /// Returns whether `a` beats `b`. A lower cost does not make up for finishing fewer jobs. Neither it nor partition
    /// safety makes up for tolerating fewer failures.
    fn prefers(self, a: &Cell, b: &Cell) -> bool {
        let may_finish_less = a.value(Metric::Finished) < b.value(Metric::Finished)
            && Self::Finishes.judge(a, b) == Outcome::Undecided;
        let tolerates_fewer = a.tolerated_failures() < b.tolerated_failures();
        let is_weaker = match self {
            Self::Finishes | Self::KeepsCheckpoints => false,
            Self::PartitionSafety => tolerates_fewer,
            Self::Time | Self::Traffic => tolerates_fewer || may_finish_less,
        };
        self.judge(a, b) == Outcome::Better && !is_weaker
    }

    /// Returns the most important criterion that is undecided between `a` and `b`.
    pub(crate) fn first_undecided(a: &Cell, b: &Cell) -> Option<Self> {
        Self::ALL.into_iter().find(|criterion| criterion.judge(a, b) == Outcome::Undecided)
    }
}

/// Why `store` is not among the best: `winner` is better by `criterion`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Defeat<'a> {
    pub(crate) store: &'a Cell<'a>,
    pub(crate) winner: &'a Cell<'a>,
    pub(crate) criterion: Criterion,
}

/// The best of several stores.
#[derive(Debug, Clone)]
pub(crate) struct Ranking<'a> {
    /// The stores that no other one beats.
    pub(crate) best: Vec<&'a Cell<'a>>,
    /// The other stores, in the order in which they were eliminated.
    pub(crate) defeats: Vec<Defeat<'a>>,
    /// The stores of which no run finished. They are not ranked.
    pub(crate) unfinished: Vec<&'a Cell<'a>>,
}

impl<'a> Ranking<'a> {
    /// Ranks the stores at one point of an experiment. The ranking is empty if no conclusion may rest on that point.
    pub(crate) fn at(comparison: &'a Comparison<'a>, is_ranked: bool) -> Self {
        let is_conclusive = is_ranked
            && comparison.cells.len() > 1
            && comparison.has(Metric::JobTime)
            && !comparison.is_unconfirmed;
        Self::of(comparison.cells.iter().filter(|_| is_conclusive))
    }

    /// Eliminates, for each [`Criterion`] in turn, the stores that a remaining store beats.
    pub(crate) fn of(cells: impl IntoIterator<Item = &'a Cell<'a>>) -> Self {
        let (mut best, unfinished): (Vec<&Cell>, _) = cells.into_iter().partition(|cell| cell.finished() > 0);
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
        Self { best, defeats, unfinished }
    }

    /// Returns two of the best stores of which the first costs less, but is weaker. Of several such stores, chooses the
    /// one that tolerates the most failures.
    pub(crate) fn trade_off(&self) -> Option<(&'a Cell<'a>, &'a Cell<'a>)> {
        let pairs = self.best.iter().flat_map(|a| self.best.iter().map(|b| (*a, *b)));
        let savings =
            pairs.filter(|(a, b)| Criterion::COSTS.iter().any(|cost| cost.judge(a, b) == Outcome::Better));
        savings.min_by_key(|(cheaper, _)| Reverse(cheaper.tolerated_failures()))
    }

    /// Returns two of the best stores that do not tie, and the criterion that is undecided between them.
    pub(crate) fn undecided(&self) -> Option<(&'a Cell<'a>, &'a Cell<'a>, Criterion)> {
        self.best.iter().enumerate().find_map(|(index, a)| {
            self.best[index + 1..].iter().find_map(|b| Some((*a, *b, Criterion::first_undecided(a, b)?)))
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
