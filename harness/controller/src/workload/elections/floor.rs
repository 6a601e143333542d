//! Computes the floor of an election: a lower bound on the time that the survivors need to detect the
//! failure. Measured election times are compared with it. The floor follows from the timer settings and
//! seeded random samples; its only measured input is the age of the last heartbeat. See docs/METHODOLOGY.md
//! for the formula.

use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;
use replication::{NodeId, Settings};

/// The inputs for computing the floor, a lower bound on the failure detection time, of one election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bound {
    /// Number of surviving nodes that could win the election. The first of their timeouts to expire
    /// determines the lower bound.
    pub(super) eligible: u64,
    /// Whether a closed liveness connection reveals the failure without a timeout.
    pub(super) told_at_once: bool,
}

/// Returns how many surviving nodes could be the first to time out and win the election. If all logs are
/// equal, every surviving voter could. Otherwise only the `ahead` nodes with the longer log could. Returns 1
/// for a backend with a fixed order of succession or a timeout common to all nodes.
pub(super) fn eligible(settings: &Settings, nodes: &[NodeId], ahead: Option<u64>) -> u64 {
    if !settings.description().has_log {
        return 1;
    }
    ahead.unwrap_or(settings.rules().electorate(nodes).len() as u64 - 1)
}

/// Returns the time in ns from the fault until the first election timeout expires on a survivor that could
/// win. Like a real node, each survivor picks a random election timeout, which starts at the last heartbeat.
/// That heartbeat arrived `heartbeat_age_ns` before the fault; if the age is unknown, a random age within one
/// heartbeat interval is used.
pub(super) fn floor_ns(
    settings: &Settings,
    bound: Bound,
    heartbeat_age_ns: Option<u64>,
    rng: &mut ChaCha8Rng,
) -> u64 {
    let (low, high) = settings.detection_ns();
    let draws =
        (0..bound.eligible.max(1)).map(|_| if low < high { rng.random_range(low..high) } else { low });
    let earliest = draws.min().unwrap_or(low);
    let age = rng.random_range(0..settings.common.heartbeat_ns.max(1));
    if bound.told_at_once {
        return 0;
    }
    earliest.saturating_sub(heartbeat_age_ns.unwrap_or(age))
}

#[cfg(test)]
mod tests {

    use protocols::gossip::Thousandths;
    use protocols::{Gossip, Raft, RaftSubset};
    use rand::SeedableRng as _;
    use replication::config::CommonOptions;
    use stats::median;

    use super::*;

    const MS: u64 = 1_000_000;

    fn plan(options: impl Into<replication::backend::AnyOptions>) -> Settings {
        Settings {
            options: options.into(),
            common: CommonOptions {
                election_timeout: replication::config::ElectionTimeout { from_ms: 150, to_ms: 300 },
                heartbeat_ns: 30 * MS,
                ..schema::example::plan(5).backend.common
            },
        }
    }

    fn nodes(count: u64) -> Vec<NodeId> {
        (1..=count).map(NodeId).collect()
    }

    /// The shortest of four election timeouts between 150 and 300 ms has the median 150 + 150 (1 - 0.5^(1/4))
    /// = 173.9 ms. Subtracting the median age of the last heartbeat, 15 ms, gives about 160 ms.
    #[test]
    fn the_median_floor_of_four_survivors_is_about_160_ms() {
        let plan = plan(Raft);
        let bound = Bound { eligible: eligible(&plan, &nodes(5), None), told_at_once: false };
        assert_eq!(bound.eligible, 4);
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let floors: Vec<u64> = (0..20_000).map(|_| floor_ns(&plan, bound, None, &mut rng)).collect();
        let median = median(&floors).unwrap();
        assert!((158 * MS..162 * MS).contains(&median), "{median}");
        assert!(floors.iter().all(|floor| (120 * MS..300 * MS).contains(floor)));
        let fixed = floor_ns(&plan, bound, Some(100 * MS), &mut rng);
        assert!((50 * MS..200 * MS).contains(&fixed), "{fixed}");
    }

    #[test]
    fn fewer_survivors_are_eligible_where_fewer_can_win() {
        let subset = plan(RaftSubset { voters: 3 });
        assert_eq!(eligible(&subset, &nodes(9), None), 2);
        assert_eq!(eligible(&plan(Raft), &nodes(5), Some(2)), 2);
    }

    #[test]
    fn gossip_has_a_fixed_floor_and_fast_failover_has_none() {
        let gossip = plan(Gossip { write_quorum: 3, suspicion: Thousandths(7500) });
        assert_eq!(eligible(&gossip, &nodes(5), None), 1);
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let bound = Bound { eligible: 1, told_at_once: false };
        assert_eq!(floor_ns(&gossip, bound, Some(5 * MS), &mut rng), 220 * MS);
        assert_eq!(floor_ns(&gossip, Bound { told_at_once: true, ..bound }, Some(5 * MS), &mut rng), 0);
    }
}
