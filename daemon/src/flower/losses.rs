//! Gives an app's checkpoints their metric, so that a job whose loss turns NaN keeps a good round. This module does no
//! I/O.
//!
//! A round is stored before it is evaluated. So each put carries the loss of the round before it.

use std::collections::BTreeMap;

use crate::jobs::PutOptions;

/// The round that was stored last, and the one that is being trained.
const KEPT_ROUNDS: usize = 2;

/// The last loss that the app has reported for each of its newest rounds. `None` if any of a round's losses was NaN or
/// infinite.
#[derive(Debug, Default)]
pub(super) struct Losses(BTreeMap<u64, Option<f64>>);

impl Losses {
    /// Records those of the metrics of `round` that have "loss" in their name.
    pub(super) fn record(&mut self, round: u64, metrics: &[(String, Option<f64>)]) {
        for (_, loss) in metrics.iter().filter(|(name, _)| name.to_lowercase().contains("loss")) {
            self.0.entry(round).and_modify(|known| *known = known.and(*loss)).or_insert(*loss);
        }
        if self.0.len() > KEPT_ROUNDS {
            self.0.pop_first();
        }
    }

    pub(super) fn put_options(&self, round: u64) -> PutOptions {
        let earlier = self.0.range(..round).next_back();
        PutOptions {
            round: Some(round),
            earlier_metric: earlier.and_then(|(round, loss)| Some((*round, (*loss)?))),
            has_diverged: self.0.range(..=round).any(|(_, loss)| loss.is_none()),
            ..PutOptions::default()
        }
    }
}
