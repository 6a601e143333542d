//! When dead voters lose their vote.

use serde::{Deserialize, Serialize};
use support::duration::{Bare, NS_PER_MS, exact_ms, parse_ns};
use support::options::{Format, InvalidSetting, one, optional, parse};

use crate::config::description::Description;

/// The settings by which the store takes the vote from dead members, and gives it back when they have returned and
/// caught up. The quorum then shrinks with the fleet, and so does the number of copies of a checkpoint.
/// Voters whose slow links would delay every write are demoted too. docs/BACKENDS.md explains the trade-off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Autopilot {
    /// How long a voter may be unreachable before it loses its vote, in nanoseconds. At least two heartbeat
    /// intervals. A value below the maximum election timeout is raised to it. Where spares replace voters, long round
    /// trips and outages raise it up to 10 s.
    pub voter_grace_ns: u64,
    /// The number of voters below which the cluster does not shrink. At least 1.
    pub min_voters: u32,
}

/// The value of `--voter-grace` that turns the autopilot off.
pub(crate) const NEVER: &str = "never";
/// The default grace period before a demotion is at least this many nanoseconds.
pub(crate) const DEMOTION_GRACE_NS: u64 = 10_000 * NS_PER_MS;
/// The same before a replacement. It is shorter, because few voters soon lose their majority, and because a needless
/// replacement costs only traffic.
const REPLACEMENT_GRACE_NS: u64 = 3_000 * NS_PER_MS;

impl Autopilot {
    /// Returns the default settings for `backend`. They leave time for an election before a voter is demoted, and
    /// keep enough voters to tolerate `losses` failures, and at least one.
    #[must_use]
    pub fn of(backend: &Description, election_timeout_hi_ns: u64, losses: u64) -> Self {
        let voters_per_loss = if backend.is_byzantine_tolerant { 3 } else { 2 };
        let voter_grace_ns = if backend.replaces_voters {
            REPLACEMENT_GRACE_NS.max(election_timeout_hi_ns)
        } else {
            DEMOTION_GRACE_NS.max(election_timeout_hi_ns.saturating_mul(2))
        };
        Self { voter_grace_ns, min_voters: (voters_per_loss * losses.max(1) + 1) as u32 }
    }

    pub(crate) fn check(self, heartbeat_ns: u64) -> Result<(), InvalidSetting> {
        let least = heartbeat_ns.saturating_mul(2);
        if self.voter_grace_ns < least {
            let problem = "one late heartbeat would cost a voter its vote";
            let remedy = format!("use {} or more", exact_ms(least));
            return Err(InvalidSetting::new("voter-grace", exact_ms(self.voter_grace_ns), problem, remedy));
        }
        if self.min_voters == 0 {
            return Err(InvalidSetting::new("min-voters", 0, "no node would vote", "use 1 or more"));
        }
        Ok(())
    }
}

/// The format of `--voter-grace`. Unless it is [`NEVER`], it takes effect only if the autopilot is on.
pub(super) struct VoterGrace;

impl Format<Option<Autopilot>> for VoterGrace {
    fn set(autopilot: &mut Option<Autopilot>, text: &str) -> Result<(), String> {
        if text == NEVER {
            *autopilot = None;
            return Ok(());
        }
        let voter_grace_ns = parse_ns(text, Bare::Seconds)?;
        *autopilot = autopilot.map(|on| Autopilot { voter_grace_ns, ..on });
        Ok(())
    }

    fn get(autopilot: &Option<Autopilot>) -> Vec<String> {
        one(autopilot.map_or_else(|| NEVER.into(), |on| exact_ms(on.voter_grace_ns)))
    }
}

/// The format of `--min-voters`. It takes effect only if the autopilot is on.
pub(super) struct MinVoters;

impl Format<Option<Autopilot>> for MinVoters {
    fn set(autopilot: &mut Option<Autopilot>, text: &str) -> Result<(), String> {
        let min_voters = parse(text)?;
        *autopilot = autopilot.map(|on| Autopilot { min_voters, ..on });
        Ok(())
    }

    fn get(autopilot: &Option<Autopilot>) -> Vec<String> {
        optional(autopilot.map(|on| on.min_voters))
    }
}
