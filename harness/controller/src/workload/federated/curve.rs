//! The learning curve of a job: which reports of its rounds count, and what the job had cost at each. No I/O.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, VecDeque};

use replication::{Digest, Epoch, NodeId};
use schema::rows::Round;

/// The accuracies that a Flower app has reported for one round.
#[derive(Debug, Clone, Copy, Default)]
struct Evaluations {
    of_clients: Option<f64>,
    of_server: Option<f64>,
}

#[derive(Debug, Default)]
pub(super) struct Curve {
    /// The job's time at each report of a finished round.
    job_ns: Vec<Option<u64>>,
    /// The job's traffic at the first of those reports.
    job_bytes: Vec<u64>,
    /// For each of the others, the status request whose answers will give its traffic.
    requests: VecDeque<u64>,
    evaluations: BTreeMap<u64, Evaluations>,
}

impl Curve {
    /// Records the report of a round, after which the nodes were sent the status `request`.
    pub(super) fn finished(&mut self, job_ns: Option<u64>, request: u64) {
        self.job_ns.push(job_ns);
        self.requests.push_back(request);
    }

    /// Records the job's traffic for the rounds whose request `is_answered`.
    pub(super) fn record_traffic(&mut self, is_answered: impl Fn(u64) -> bool, job_bytes: impl Fn() -> u64) {
        while self.requests.pop_front_if(|request| is_answered(*request)).is_some() {
            self.job_bytes.push(job_bytes());
        }
    }

    pub(super) fn evaluated(&mut self, round: u64, is_central: bool, accuracy: f64) {
        let Evaluations { of_clients, of_server } = self.evaluations.entry(round).or_default();
        let slot = if is_central { of_server } else { of_clients };
        *slot = Some(accuracy);
    }

    /// Returns an accuracy that is not from 0 to 1, of the app or in `rows`. The user's metric is then left out in all
    /// rounds.
    pub(super) fn invalid_accuracy(&self, rows: &[Round]) -> Option<f64> {
        let reported = self.evaluations.values().flat_map(|it| [it.of_clients, it.of_server]);
        reported
            .chain(rows.iter().map(|row| row.accuracy))
            .flatten()
            .find(|accuracy| !(0.0..=1.0).contains(accuracy))
    }

    /// Returns whether `round` lacks an evaluation that the round before it had.
    pub(super) fn awaits_evaluation(&self, round: u64) -> bool {
        let [before, now] =
            [round - 1, round].map(|round| self.evaluations.get(&round).copied().unwrap_or_default());
        let lacks = |before: Option<f64>, now: Option<f64>| before.is_some() && now.is_none();
        lacks(before.of_clients, now.of_clients) || lacks(before.of_server, now.of_server)
    }

    /// Fills in what was unknown when the `rows` of rounds.csv were written. `final_model` is `None`
    /// unless the job has completed with a checkpoint.
    pub(super) fn complete(&self, mut rows: Vec<Round>, final_model: Option<FinalModel>) -> Vec<Round> {
        let is_valid = self.invalid_accuracy(&rows).is_none();
        let mut by_round = BTreeMap::<u64, Vec<&mut Round>>::new();
        for (index, row) in rows.iter_mut().enumerate() {
            row.job_ns = self.job_ns.get(index).copied().flatten();
            row.job_bytes = self.job_bytes.get(index).copied();
            let evaluations = self.evaluations.get(&row.round).copied().unwrap_or_default();
            row.accuracy =
                row.accuracy.or(evaluations.of_server).or(evaluations.of_clients).filter(|_| is_valid);
            row.counts = Some(false);
            by_round.entry(row.round).or_default().push(row);
        }

        for mut reports in by_round.into_values() {
            reports.sort_by_key(|row| {
                (final_model.map(|model| model.kinship(row)), Reverse((row.epoch_counter, row.at_ns)))
            });

            // A successor reports the round that it resumes from once more. The report of its training says more.
            let trained =
                reports.iter().position(|row| row.digest == reports[0].digest && row.fit_workers.is_some());
            reports[trained.unwrap_or(0)].counts = Some(true);
        }
        rows
    }
}

/// The model with which a job has completed.
#[derive(Debug, Clone, Copy)]
pub(super) struct FinalModel {
    /// The epoch in which its checkpoint was written.
    pub(super) epoch: Epoch,
    pub(super) digest: Digest,
}

/// How the report of a round is related to the final model. The closest sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Kinship {
    /// A later epoch may be the only one to report the final model, if its writer died first.
    SameModel,
    SameEpoch,
    EarlierEpoch,
    /// The final model cannot stem from the training of a later epoch.
    LaterEpoch,
}

impl FinalModel {
    fn kinship(self, row: &Round) -> Kinship {
        if row.digest == self.digest.to_hex() {
            return Kinship::SameModel;
        }

        let epoch = Epoch { counter: row.epoch_counter, node: NodeId(row.epoch_node) };
        match epoch.cmp(&self.epoch) {
            Ordering::Equal => Kinship::SameEpoch,
            Ordering::Less => Kinship::EarlierEpoch,
            Ordering::Greater => Kinship::LaterEpoch,
        }
    }
}

/// Stops counting the rounds that a failover has undone, if the job ended before it could repeat them. The `rows`
/// are those of an unfinished job.
pub(super) fn discard_undone_rounds(rows: &mut [Round]) {
    let Some(last) = rows.iter().max_by_key(|row| row.at_ns).cloned() else { return };
    for row in rows {
        // A late report of a deposed aggregator undoes none of its successor's rounds.
        if row.round > last.round && row.epoch_counter <= last.epoch_counter {
            row.counts = Some(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_in_percent_is_not_taken_for_a_share() {
        let first =
            |curve: &Curve| curve.complete(vec![Round { round: 1, ..Round::default() }], None)[0].accuracy;
        let mut curve = Curve::default();
        curve.evaluated(1, false, 0.9);
        assert_eq!(first(&curve), Some(0.9));

        curve.evaluated(2, false, 30.0);
        assert_eq!(first(&curve), None);
    }

    #[test]
    fn the_report_counts_that_has_trained_the_model_which_the_job_went_on_with() {
        let counts = |reports: [(&str, Option<u32>); 2]| {
            let mut rows = Vec::new();
            for ((digest, fit_workers), epoch_counter) in reports.into_iter().zip(1..) {
                rows.push(Round { digest: digest.into(), fit_workers, epoch_counter, ..Round::default() });
            }
            Vec::from_iter(Curve::default().complete(rows, None).iter().map(|row| row.counts.unwrap()))
        };

        assert_eq!(counts([("a", Some(3)), ("a", None)]), [true, false]);
        assert_eq!(counts([("a", Some(3)), ("a", Some(3))]), [false, true]);
        assert_eq!(counts([("a", Some(3)), ("b", None)]), [false, true]);
    }

    #[test]
    fn the_rounds_of_the_final_model_count_and_not_those_of_a_rival() {
        let final_model =
            FinalModel { epoch: Epoch { counter: 2, node: NodeId(0) }, digest: Digest::of(b"a") };
        let counts = |reports: [(u64, &[u8]); 2]| {
            let rows = reports.map(|(epoch_counter, model)| Round {
                epoch_counter,
                digest: Digest::of(model).to_hex(),
                ..Round::default()
            });
            let rows = Curve::default().complete(rows.into(), Some(final_model));
            Vec::from_iter(rows.iter().map(|row| row.counts.unwrap()))
        };

        assert_eq!(counts([(1, b"b"), (3, b"a")]), [false, true], "the writer died before its report");
        assert_eq!(counts([(2, b"b"), (3, b"c")]), [true, false]);
        assert_eq!(counts([(1, b"b"), (3, b"c")]), [true, false]);
    }

    #[test]
    fn a_round_is_undone_by_a_successor_but_not_by_a_predecessor() {
        let counts = |reports: [(u64, u64); 2]| {
            let mut rows = Vec::new();
            for ((epoch_counter, round), at_ns) in reports.into_iter().zip(1..) {
                rows.push(Round { epoch_counter, round, at_ns, counts: Some(true), ..Round::default() });
            }
            discard_undone_rounds(&mut rows);
            Vec::from_iter(rows.iter().map(|row| row.counts.unwrap()))
        };

        assert_eq!(counts([(1, 4), (2, 1)]), [false, true]);
        assert_eq!(counts([(1, 4), (2, 5)]), [true, true]);
        assert_eq!(counts([(2, 4), (1, 1)]), [true, true]);
    }
}
