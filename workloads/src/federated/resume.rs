//! Decides where a job resumes, based on the newest acknowledged checkpoint.

use replication::Phase;

use super::config::Profile;

/// The next step of an aggregator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// The workers train, and the aggregator averages.
    Fit,
    /// The workers evaluate the average.
    Evaluate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) round: u64,
    pub(crate) step: Step,
}

/// Returns where to resume if `latest` is the newest acknowledged checkpoint and all rounds up to `finished`
/// are evaluated. An averaged round is never trained again.
pub(crate) fn after(latest: Option<(u64, Phase)>, finished: u64) -> Position {
    match latest {
        Some((round, Phase::AggregateFit | Phase::ConfigureEvaluate)) if round <= finished => {
            Position { round: round + 1, step: Step::Fit }
        }
        None => Position { round: 1, step: Step::Fit },
        Some((round, Phase::ConfigureFit)) => Position { round, step: Step::Fit },
        Some((round, Phase::AggregateFit | Phase::ConfigureEvaluate)) => {
            Position { round, step: Step::Evaluate }
        }
    }
}

/// Returns whether the profile writes the global parameters at `phase`.
pub(crate) fn writes_at(profile: Profile, phase: Phase) -> bool {
    match profile {
        Profile::Once | Profile::Workers => phase == Phase::AggregateFit,
        Profile::Paper | Profile::Prototype => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_averaged_round_is_not_trained_again() {
        assert_eq!(after(None, 0), Position { round: 1, step: Step::Fit });
        for phase in [Phase::AggregateFit, Phase::ConfigureEvaluate] {
            assert_eq!(after(Some((7, phase)), 6), Position { round: 7, step: Step::Evaluate });
        }
        assert_eq!(after(Some((8, Phase::ConfigureFit)), 7), Position { round: 8, step: Step::Fit });
    }

    #[test]
    fn a_round_finished_before_a_leadership_transfer_is_not_evaluated_again() {
        assert_eq!(after(Some((7, Phase::AggregateFit)), 7), Position { round: 8, step: Step::Fit });
    }
}
