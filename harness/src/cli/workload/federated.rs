//! Builds the federated job from the options.

use std::time::Duration;

use schema::plan;
use schema::units::MAX_DURATION;
use workloads::federated::Config;
use workloads::federated::model::ENCODED_BYTES;

use crate::cli::{RunArgs, Span};

/// Lower bound of the default `--round-deadline`.
const SHORTEST_ROUND_DEADLINE: Duration = Duration::from_secs(120);
/// Assumed total throughput of a slow network (1 MB/s). The default `--round-deadline` leaves enough time to
/// send the parameters to all workers and back at this rate.
const SLOWEST_BYTES_PER_MS: u64 = 1000;

impl RunArgs {
    pub(super) fn job(&self, seed: u64) -> Config {
        Config {
            rounds: self.rounds,
            training: self.training,
            examples_per_node: self.examples_per_node,
            test_examples_per_node: self.test_examples_per_node,
            partition: self.partition,
            data: self.data.clone(),
            initial: self.initial.clone(),
            seed,
            profile: self.profile,
            min_fit_clients: self.effective_min_fit_clients(),
            fraction_train: self.fraction_train,
            round_deadline_ms: u64::try_from(self.effective_round_deadline().0.as_millis())
                .unwrap_or(u64::MAX),
            aggregator_trains: self.aggregator_trains,
            resend: self.resend,
            reuse: !self.no_reuse,
            stateless: self.store.stateless,
            policy: self.store.policy.0,
            engine: self.engine,
            parameter_bytes: self.effective_parameter_bytes(),
            fit_time: self.fit_time.clone(),
        }
    }

    /// Returns `--parameter-bytes`, or the size of the model by default.
    pub(in crate::cli) fn effective_parameter_bytes(&self) -> u64 {
        self.parameter_bytes.map_or(ENCODED_BYTES as u64, |size| size.0)
    }

    /// Returns `--round-deadline`. The default allows for sending the parameters to all workers and back over
    /// a slow link.
    fn effective_round_deadline(&self) -> Span {
        self.round_deadline.unwrap_or_else(|| {
            let workers = plan::workers_of(self.nodes(), self.aggregator_trains);
            let bytes = self.effective_parameter_bytes().saturating_mul(2 * workers);
            let travel = Duration::from_millis(bytes / SLOWEST_BYTES_PER_MS);
            let training = Duration::from_millis(self.fit_time.longest_ms());
            Span(travel.max(SHORTEST_ROUND_DEADLINE).saturating_add(training).min(MAX_DURATION))
        })
    }

    /// Returns `--min-fit-clients`. The default is half of the workers sampled per round, rounded up.
    fn effective_min_fit_clients(&self) -> u32 {
        let workers = plan::workers_of(self.nodes(), self.aggregator_trains);
        let sampled = ((workers as f64 * self.fraction_train) as u64).clamp(1, workers.max(1));
        self.min_fit_clients.unwrap_or(sampled.div_ceil(2) as u32)
    }
}
