//! Estimates how long a trial will take. This module covers start-up, shutdown and recovery from faults; each
//! workload adds the time of its own work.
//!
//! The constants were measured with a release build on two cores. They need not be accurate on other
//! machines, because an experiment rescales its estimate by the measured duration of its finished trials.

use workloads::federated::Config;

use super::{PlacementKind, Plan, Trial};

/// Time for start-up and the first election, plus the shutdown after the last round.
const AROUND_NS: u64 = 1_000_000_000;
/// Additional start-up and shutdown time per node.
const PER_NODE_NS: u64 = 150_000_000;
/// Time from a fault until rounds resume, excluding failure detection.
const RECOVERY_NS: u64 = 1_500_000_000;

/// Time to simulate one node for one round, which does not depend on the simulated links.
const SIMULATED_NODE_ROUND_NS: u64 = 10_000_000;

/// Time to train on one example (forward and backward pass) on one core.
const EXAMPLE_NS: f64 = 140_000.0;

/// Returns the estimated processor time of all workers in one round, or 0 if that is unknown.
pub(super) fn training_ns(job: &Config, plan: &Plan) -> u64 {
    if !job.trains_built_in_model() {
        return 0;
    }
    let examples = f64::from(job.examples_per_node) * f64::from(job.training.local_epochs)
        + f64::from(job.test_examples_per_node) / 3.0;
    (examples * EXAMPLE_NS * job.sample_size(plan.workers() as usize) as f64) as u64
}

/// Returns the estimated start-up and shutdown time.
pub(super) fn around_ns(plan: &Plan) -> u64 {
    AROUND_NS + plan.initial_members * PER_NODE_NS
}

/// Returns the estimated total recovery time of all faults.
pub(super) fn faults_ns(trial: &Trial) -> u64 {
    trial.faults.len() as u64 * (trial.plan.backend.detection_ns().1 + RECOVERY_NS)
}

impl Trial {
    /// Estimates the duration of the trial on a machine with `cores` cores.
    #[must_use]
    pub fn estimate_ns(&self, cores: usize) -> u64 {
        if self.plan.placement == PlacementKind::Simulated
            && let Some(job) = self.plan.job()
        {
            let network_ns = self.plan.initial_members * SIMULATED_NODE_ROUND_NS;
            return job.rounds.saturating_mul(training_ns(job, &self.plan).saturating_add(network_ns));
        }
        self.plan.workload.settings().estimate_ns(self, cores)
    }
}

#[cfg(test)]
mod tests {
    use crate::example::{plan, trial};

    #[test]
    fn more_work_takes_longer() {
        let small = trial(plan(3)).estimate_ns(2);
        assert!(trial(plan(11)).estimate_ns(2) > small);
        let mut faulty = trial(plan(3));
        faulty.faults = vec!["kill@aggregator,round:1".parse().unwrap()];
        assert!(faulty.estimate_ns(2) > small + faulty.plan.backend.detection_ns().1);
        let mut slow = trial(plan(3));
        slow.plan.link.rate_mbit_per_s = Some(1.0);
        assert!(slow.estimate_ns(2) > 2 * small);
    }
}
