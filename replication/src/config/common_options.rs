//! The settings that all backends share. Each is declared once, with its default, its option and its help.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use support::duration::{NS_PER_MS, exact_ms};
use support::options::{Milliseconds, Optional, Plain, Syntax, Word};

use crate::config::autopilot::{Autopilot, MinVoters, VoterGrace};
use crate::config::conditions::Conditions;
use crate::config::description::Description;
use crate::config::election_timeout::ElectionTimeout;
use crate::config::payload::Payload;
use crate::config::{Compression, Delivery, Exchange, InvalidSetting};

/// Timers have a resolution of one millisecond, so a shorter election timeout would be too imprecise.
const MIN_ELECTION_TIMEOUT_NS: u64 = 10 * NS_PER_MS;
const MAX_TIMER_NS: u64 = 3_600_000 * NS_PER_MS;

support::declare_options! {
    /// The settings that all backends share: timers, and how checkpoint bytes are transferred.
    ///
    /// [`CommonOptions::of`] adapts the defaults to a backend and a cluster. Manifests store these fields, so a new one
    /// needs `#[serde(default)]`.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
    pub struct CommonOptions {
        #[serde(flatten)]
        pub election_timeout: ElectionTimeout = ElectionTimeout::outlasting(USUAL_OUTAGE_MS) => {
            "election-timeout", Syntax::Value("LO-HI"), Plain,
            "Time without contact after which a node suspects the aggregator. Gossip uses the middle \
             of the range; HI is also an external system's lease [default: 1250-2000ms, longer above 100 \
             nodes and with a slow --link]"
        }

        pub heartbeat_ns: u64 = 100 * NS_PER_MS => {
            "heartbeat", Syntax::Value("DURATION"), Milliseconds,
            "Time between heartbeats or gossip rounds [default: 0.4 of the shortest election timeout, 0.25 \
             with chitchat, at most 2s]"
        }

        pub adaptive: bool = true => {
            "adaptive-timeout", Syntax::Switch, Plain,
            "Lengthen the election timeout on slow links and after false suspicions [default: on, \
             except with --election-timeout and in `election`]"
        }

        /// Has no effect without [`adaptive`](Self::adaptive).
        #[serde(default)]
        pub adaptive_heartbeat: bool = true => {
            "adaptive-heartbeat", Syntax::Switch, Plain,
            "Back off as the network fills [default: on, unless timers are given]"
        }

        pub fast_failover: bool = false => {
            "fast-failover", Syntax::Switch, Plain,
            "Detect a crash of the aggregator at once, through a TCP connection. A pause or partition \
             still takes the election timeout"
        }

        pub payload: Payload = Payload::Digest => {
            "payload", Syntax::OneOf(&["inline", "digest"]), Word,
            "Whether the replicated log carries a checkpoint's bytes or only their hash [default: \
             digest; inline for kv and leaderboard on Raft]"
        }

        // In older manifests, `replicas` is gossip's write quorum.
        #[serde(default, rename = "holders", skip_serializing_if = "Option::is_none")]
        pub replicas: Option<u32> = None => {
            "replicas", Syntax::Value("K"), Optional,
            "Nodes that keep the bytes of a checkpoint, including the writer, however many nodes vote \
             [default: all voters]"
        }

        #[serde(default)]
        pub delivery: Delivery = Delivery::Relay => {
            "delivery", Syntax::OneOf(&["direct", "relay", "epidemic"]), Word,
            "How a checkpoint's bytes reach the replicas: from the writer, through relays where that is \
             faster, or between random peers [default: relay; direct on a shared radio channel; \
             epidemic with gossip]"
        }

        #[serde(default)]
        pub fan_out: Option<u32> = None => {
            "fan-out", Syntax::Value("N"), Optional,
            "Peers to which each node passes a checkpoint on, with epidemic delivery [default: the fastest]"
        }

        pub exchange: Exchange = Exchange::default() => {
            "exchange", Syntax::OneOf(&["star", "swarm"]), Word,
            "Whether the aggregator sends the model to every worker (star), or nodes relay and \
             average it in parts where that is faster [default: swarm; star on a shared radio channel]"
        }

        pub compression: Compression = Compression::default() => {
            "compression", Syntax::OneOf(&["off", "auto", "on"]), Word,
            "Send checkpoints above 256 KiB as compressed differences; auto does so on slow links"
        }

        /// `None` if dead voters keep their vote. Has no effect unless
        /// [`Settings::supports_autopilot`](crate::Settings::supports_autopilot).
        pub autopilot: Option<Autopilot> = None => {
            "voter-grace", Syntax::Value("DURATION|never"), VoterGrace,
            "How long a voter may be unreachable before it loses its vote, or is replaced with \
             raft-subset [default: 10s, or twice the longest election timeout if longer; 3s with \
             raft-subset, which waits up to 10s on unsteady links; never with ledger]"
        } {
            "min-voters", Syntax::Value("N"), MinVoters,
            "Never shrink below this many voters [default: enough for --survive]"
        }

        #[serde(default)]
        pub ignore_links: bool = false => {
            "ignore-links", Syntax::Switch, Plain,
            "Do not move leadership and votes away from nodes with slow links"
        }
    }

    /// The options of every backend. A backend declares its own in [`Description::flags`].
    pub static COMMON_OPTIONS;
}

/// By default, an outage of the leader's link has to last about this long to start an election.
const USUAL_OUTAGE_MS: u64 = 1000;

/// Cluster size above which [`CommonOptions::of`] scales up the timers.
const USUAL_NODES: u64 = 100;

/// A failed request is retried at least this often within the shortest election timeout.
const RETRIES_PER_TIMEOUT: u64 = 10;

/// Upper bound of a heartbeat interval that is derived from the election timeout. Gossip also repairs its state at
/// this interval, so a longer one would slow it down for a negligible saving.
const MAX_DERIVED_HEARTBEAT_MS: u64 = 2000;

impl CommonOptions {
    /// Returns the default settings of `backend` under `conditions`. On fast links, the election timeout is
    /// 1.25-2 s.
    ///
    /// Above 100 nodes, all timers grow with the square root of the cluster size. This is a compromise: fixed
    /// timers would let heartbeat traffic grow in proportion to the cluster, and proportional timers would do
    /// the same to failover time.
    ///
    /// On slow links, the heartbeat interval is at least 1.5 times the expected response time, and the election
    /// timeout at least five times that.
    #[must_use]
    pub fn of(backend: &Description, conditions: &Conditions) -> Self {
        let stretch = (conditions.nodes.max(USUAL_NODES) as f64 / USUAL_NODES as f64).sqrt();
        let stretched_ms = (USUAL_OUTAGE_MS as f64 * stretch).round() as u64;
        let outage_ms = stretched_ms.max(5 * conditions.answered_ns() / NS_PER_MS);
        let election_timeout = ElectionTimeout::outlasting(outage_ms);
        Self {
            payload: backend.payload,
            delivery: backend.delivery,
            election_timeout,
            heartbeat_ns: Self::default_heartbeat_ns(backend, conditions, election_timeout.lo_ns()),
            // Fewer voters tolerate fewer Byzantine nodes, and such nodes can make others look dead.
            autopilot: (backend.demotes_voters && !backend.is_byzantine_tolerant)
                .then(|| Autopilot::of(backend, election_timeout.hi_ns(), conditions.losses)),
            ..Self::default()
        }
    }

    /// Returns the heartbeat interval that goes with an election timeout whose lower bound is `timeout_ns`.
    ///
    /// It is a [fixed share](Description::heartbeat_ns) of the timeout. A slow link lengthens it up to a quarter
    /// of the timeout, which every backend accepts.
    #[must_use]
    pub(crate) fn default_heartbeat_ns(
        backend: &Description,
        conditions: &Conditions,
        timeout_ns: u64,
    ) -> u64 {
        let share_ms = (timeout_ns / NS_PER_MS).saturating_mul(backend.heartbeat_ns / NS_PER_MS) / 1000;
        let answered_ns = conditions.answered_ns().min(timeout_ns / NS_PER_MS / 4 * NS_PER_MS);
        (share_ms.clamp(1, MAX_DERIVED_HEARTBEAT_MS) * NS_PER_MS).max(answered_ns)
    }

    /// Checks the election timeout and the heartbeat interval. The messages name no other option, because a
    /// configuration file spells options differently from a command line.
    pub(crate) fn check_timers(&self, uses_election_timeout: bool) -> Result<(), InvalidSetting> {
        let low_ns = self.election_timeout.lo_ns();
        let high_ns = self.election_timeout.hi_ns();
        let bad_timeout = |problem: &str, remedy: &str| {
            Err(InvalidSetting::new("election-timeout", self.election_timeout, problem, remedy))
        };
        if low_ns == 0 || low_ns >= high_ns {
            let problem = "the low end must be greater than 0 and below the high end";
            return bad_timeout(problem, "use for example 1000 to 2000ms");
        }
        if high_ns > MAX_TIMER_NS || (low_ns < MIN_ELECTION_TIMEOUT_NS && uses_election_timeout) {
            return bad_timeout("out of range", "use 10ms to 1h");
        }

        let bad_heartbeat = |problem: &str, remedy: &str| {
            Err(InvalidSetting::new("heartbeat", exact_ms(self.heartbeat_ns), problem, remedy))
        };
        if self.heartbeat_ns > MAX_TIMER_NS {
            return bad_heartbeat("above 1h", "use for example 100ms");
        }
        if self.heartbeat_ns < NS_PER_MS {
            return bad_heartbeat("below 1ms", "use for example 100ms");
        }
        // A backend that counts missed heartbeats instead validates its own limit.
        if uses_election_timeout && self.heartbeat_ns >= low_ns / 2 {
            let problem = "not below half of the shortest election timeout, so one late heartbeat would \
                           start an election";
            let remedy = format!("use less than {}, or a longer election timeout", exact_ms(low_ns / 2));
            return bad_heartbeat(problem, &remedy);
        }
        Ok(())
    }

    /// Returns the heartbeat interval, in whole milliseconds.
    pub fn heartbeat_ms(&self) -> u64 {
        self.heartbeat_ns / NS_PER_MS
    }

    /// Returns the pause before a failed request is sent again, while the network is not crowded.
    pub fn retry_pause(&self) -> Duration {
        let share_ms = self.election_timeout.from_ms / RETRIES_PER_TIMEOUT;
        Duration::from_millis(share_ms.min(self.heartbeat_ms()).max(1))
    }

    /// Formats the election timeout and the heartbeat interval for display.
    pub fn timers(&self) -> String {
        format!("election timeout {}, heartbeat {}", self.election_timeout, exact_ms(self.heartbeat_ns))
    }
}
