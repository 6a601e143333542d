//! Decides which stores are best at one point of an experiment. This is the only rule for a tie.

use std::collections::BTreeMap;

use schema::experiment::Metric;

use crate::comparison::Cell;
use crate::metric::Mean;

/// Stores tie if their shares of finished jobs differ by no more than this.
const FINISHED_MARGIN: f64 = 0.1;
/// The same for [`Metric::TimeAdded`].
const TIME_MARGIN: f64 = 0.01;
/// The same for [`Metric::TrafficShare`].
const TRAFFIC_MARGIN: f64 = 0.1;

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
    pub(crate) fn prefers(self, a: &Cell, b: &Cell) -> bool {
        match self {
            Self::Finishes => a.finished_share() - b.finished_share() > FINISHED_MARGIN + f64::EPSILON,
            Self::KeepsCheckpoints => a.checkpoints_lost() == 0 && b.checkpoints_lost() > 0,
            Self::PartitionSafety => a.is_partition_safe() && !b.is_partition_safe(),
            Self::Time => is_clearly_lower(a, b, Metric::TimeAdded, TIME_MARGIN),
            Self::Traffic => is_clearly_lower(a, b, Metric::TrafficShare, TRAFFIC_MARGIN),
        }
    }
}

/// Compares `metric` seed by seed. The mean difference must exceed both `margin` and two standard errors.
fn is_clearly_lower(a: &Cell, b: &Cell, metric: Metric, margin: f64) -> bool {
    let of_b: BTreeMap<u64, f64> = b.samples(metric).collect();
    let differences = a.samples(metric).filter_map(|(seed, of_a)| Some(of_b.get(&seed)? - of_a));
    Mean::of(differences).is_some_and(|mean| mean.value > margin.max(2.0 * mean.standard_error))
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
