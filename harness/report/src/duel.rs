//! Holds one store against another at one point. Unlike a ranking, this judges each cost on its own.

use schema::experiment::Metric;
use stats::Interval;

use crate::comparison::{Cell, Comparison};
use crate::metric::describe;
use crate::points::Datum;
use crate::ranking::{Outcome, TIME_MARGIN, TRAFFIC_MARGIN};

/// Follows a ratio at a point where a job failed or lost a checkpoint.
pub(crate) const FLAW_MARK: &str = "*";

/// The names of two stores.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Opponents<'a> {
    pub(crate) rival: &'a str,
    /// The store whose cost counts as 1.
    pub(crate) reference: &'a str,
}

impl<'a> Opponents<'a> {
    /// Holds each of `stores` against the first.
    pub(crate) fn among(stores: &[&'a str]) -> Vec<Self> {
        stores.iter().skip(1).map(|rival| Self { rival, reference: stores[0] }).collect()
    }

    /// Returns their duel at one point, if both ran there.
    pub(crate) fn at(self, comparison: &'a Comparison<'a>) -> Option<Duel<'a>> {
        let rival = comparison.cell(self.rival)?;
        let reference = comparison.cell(self.reference)?;
        Some(Duel { comparison, rival, reference })
    }

    /// States how a duel is decided.
    pub(crate) fn rule(self) -> String {
        format!(
            "Each number is the mean of {} divided by that of {}, on the seeds that both finished. A store wins if the \
             whole 95 % confidence interval is beyond {:.0} % of the job time, or {:.0} % of another cost.",
            self.rival,
            self.reference,
            100.0 * TIME_MARGIN,
            100.0 * TRAFFIC_MARGIN,
        )
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Duel<'a> {
    pub(crate) comparison: &'a Comparison<'a>,
    pub(crate) rival: &'a Cell<'a>,
    pub(crate) reference: &'a Cell<'a>,
}

impl<'a> Duel<'a> {
    /// Returns the rival's cost as a multiple of the reference's.
    pub(crate) fn ratio(self, metric: Metric) -> Option<Interval> {
        let it = self.rival.change_from(self.reference, metric)?;
        Some(Interval { value: 1.0 + it.value, low: 1.0 + it.low, high: 1.0 + it.high, ..it })
    }

    /// Returns how the rival fares. A lower cost does not make up for finishing fewer jobs.
    pub(crate) fn outcome(self, metric: Metric) -> Outcome {
        let Self { comparison, rival, reference } = self;
        let margin = if metric == Metric::JobTime { TIME_MARGIN } else { TRAFFIC_MARGIN };
        let excess = rival.change_from(reference, metric);

        match Outcome::of_cost(excess, reference.change_from(rival, metric), margin) {
            _ if comparison.is_unconfirmed => Outcome::Undecided,
            Outcome::Better if rival.finished() < reference.finished() => Outcome::Undecided,
            Outcome::Worse if reference.finished() < rival.finished() => Outcome::Undecided,
            outcome => outcome,
        }
    }

    pub(crate) fn winner(self, metric: Metric) -> Option<&'a str> {
        match self.outcome(metric) {
            Outcome::Better => Some(self.rival.store),
            Outcome::Worse => Some(self.reference.store),
            Outcome::Tie | Outcome::Undecided => None,
        }
    }

    pub(crate) fn is_flawless(self) -> bool {
        self.rival.is_flawless() && self.reference.is_flawless()
    }

    /// Formats the ratio with its marks.
    pub(crate) fn show(self, metric: Metric) -> String {
        let ratio = self.ratio(metric).map_or_else(|| "-".into(), |ratio| show_ratio(ratio.value));
        let flaw = if self.is_flawless() { "" } else { FLAW_MARK };
        format!("{ratio}{flaw}{}", self.comparison.mark())
    }

    /// Returns the ratios, and the values and failures of both stores.
    pub(crate) fn data(self, metrics: &[Metric], setting: &str) -> Vec<Datum> {
        let ratios = metrics.iter().filter_map(|metric| {
            let ratio = self.ratio(*metric)?;
            let (low, high) = ratio.bounds().unzip();
            let quantity = format!("{} against {}", describe(*metric).name, self.reference.store);
            let labels = Datum::at_cell(self.rival, setting, &quantity, "ratio");
            Some(Datum { value: ratio.value, low, high, samples: ratio.samples, ..labels })
        });
        let values = [self.rival, self.reference].map(|cell| Datum::with_failures(cell, metrics, setting));
        ratios.chain(values.concat()).collect()
    }
}

pub(crate) fn show_ratio(ratio: f64) -> String {
    if ratio < 9.995 { format!("{ratio:.2}") } else { format!("{ratio:.0}") }
}
