//! The options that all backends share, and the step from a user's options to validated [`Settings`].

use super::backend::{Backend, Settings, backends};
use super::config::{Autopilot, Delivery};
use super::settings::{CommonOptions, Conditions, Description};
use crate::support::duration::{Bare, exact_ms, parse_ns, parse_range_ns};
use crate::support::options::{
    Argument, InvalidSetting, OptionSpec, OptionTable, OptionValues, Syntax, one, optional, parse,
    parse_word, word,
};

/// The value of `voter-grace` that turns the [`Autopilot`] off.
const NEVER: &str = "never";
/// The options that mean nothing to a backend without replication.
const NEED_REPLICATION: [&str; 2] = ["payload", "compression"];

/// The options of every backend. A backend declares its own in [`Description::flags`].
pub static COMMON_OPTIONS: OptionTable<CommonOptions> = OptionTable {
    defaults: || CommonOptions::of(&Description::new("any", ""), &Conditions::default()),
    options: &[
        OptionSpec {
            name: "election-timeout",
            syntax: Syntax::Value("LO-HI"),
            about: "Time without contact after which a node suspects the aggregator. Gossip uses the middle \
                    of the range; HI is also an external system's lease [default: 1000-2000ms, longer above 100 \
                    nodes and with a slow --link]",
            set: |common, text| {
                let range = parse_range_ns(text)?;
                common.election_timeout_lo_ns = range.start;
                common.election_timeout_hi_ns = range.end;
                Ok(())
            },
            get: |common| one(common.election_timeout_text()),
        },
        OptionSpec {
            name: "heartbeat",
            syntax: Syntax::Value("DURATION"),
            about: "Time between heartbeats or gossip rounds, in ms unless a unit is given [default: a tenth \
                    of the shortest election timeout, a quarter with gossip, at most 2s; longer with a slow \
                    --link]",
            set: |common, text| parse_ns(text, Bare::Milliseconds).map(|ns| common.heartbeat_ns = ns),
            get: |common| one(exact_ms(common.heartbeat_ns)),
        },
        OptionSpec {
            name: "adaptive-timeout",
            syntax: Syntax::Switch,
            about: "Lengthen the election timeout on slow links and after false suspicions [default: on, \
                    except with --election-timeout and in `election`]",
            set: |common, text| parse(text).map(|on| common.adaptive = on),
            get: |common| one(common.adaptive),
        },
        OptionSpec {
            name: "fast-failover",
            syntax: Syntax::Switch,
            about: "Detect a crash of the aggregator at once, through a TCP connection. A pause or partition \
                    still takes the election timeout",
            set: |common, text| parse(text).map(|on| common.fast_failover = on),
            get: |common| one(common.fast_failover),
        },
        OptionSpec {
            name: "payload",
            syntax: Syntax::OneOf(&["inline", "digest"]),
            about: "Whether the replicated log carries a checkpoint's bytes or only their hash [default: \
                    digest; inline for kv and leaderboard on Raft]",
            set: |common, text| parse_word(text).map(|payload| common.payload = payload),
            get: |common| one(common.payload),
        },
        OptionSpec {
            name: "replicas",
            syntax: Syntax::Value("K"),
            about: "Nodes that keep the bytes of a checkpoint, including the writer, however many nodes vote \
                    [default: all voters]",
            set: |common, text| parse(text).map(|replicas| common.replicas = Some(replicas)),
            get: |common| optional(common.replicas),
        },
        OptionSpec {
            name: "delivery",
            syntax: Syntax::OneOf(&["direct", "relay", "epidemic"]),
            about: "How a checkpoint's bytes reach the replicas: from the writer, through relays where that is \
                    faster, or between random peers [default: relay; direct on a shared radio channel; \
                    epidemic with gossip]",
            set: |common, text| parse_word(text).map(|delivery| common.delivery = delivery),
            get: |common| one(common.delivery),
        },
        OptionSpec {
            name: "fan-out",
            syntax: Syntax::Value("N"),
            about: "Peers to which each node passes a checkpoint on, with epidemic delivery [default: the fastest]",
            set: |common, text| parse(text).map(|fan_out| common.fan_out = Some(fan_out)),
            get: |common| optional(common.fan_out),
        },
        OptionSpec {
            name: "exchange",
            syntax: Syntax::OneOf(&["star", "swarm"]),
            about: "Whether the aggregator sends a large model to every worker (star), or nodes relay and \
                    average it in parts where that is faster [default: swarm; star on a shared radio channel]",
            set: |common, text| parse_word(text).map(|exchange| common.exchange = exchange),
            get: |common| one(word(common.exchange)),
        },
        OptionSpec {
            name: "compression",
            syntax: Syntax::OneOf(&["off", "auto", "on"]),
            about: "Send checkpoints above 256 KiB as compressed differences; auto does so on slow links",
            set: |common, text| parse_word(text).map(|compression| common.compression = compression),
            get: |common| one(common.compression),
        },
        OptionSpec {
            name: "voter-grace",
            syntax: Syntax::Value("DURATION|never"),
            about: "How long a voter may be unreachable before it loses its vote, or is replaced with \
                    raft-subset [default: 10s, or twice the longest election timeout if longer; 3s with \
                    raft-subset, which waits up to 10s on unsteady links; never with ledger]",
            set: |common, text| {
                if text == NEVER {
                    common.autopilot = None;
                    return Ok(());
                }
                let voter_grace_ns = parse_ns(text, Bare::Seconds)?;
                common.autopilot = common.autopilot.map(|on| Autopilot { voter_grace_ns, ..on });
                Ok(())
            },
            get: |common| {
                one(common.autopilot.map_or_else(|| NEVER.into(), |on| exact_ms(on.voter_grace_ns)))
            },
        },
        OptionSpec {
            name: "min-voters",
            syntax: Syntax::Value("N"),
            about: "Never shrink below this many voters [default: enough for --survive]",
            set: |common, text| {
                let min_voters = parse(text)?;
                common.autopilot = common.autopilot.map(|on| Autopilot { min_voters, ..on });
                Ok(())
            },
            get: |common| optional(common.autopilot.map(|on| on.min_voters)),
        },
        OptionSpec {
            name: "ignore-links",
            syntax: Syntax::Switch,
            about: "Do not move leadership and votes away from nodes with slow links",
            set: |common, text| parse(text).map(|on| common.ignore_links = on),
            get: |common| one(common.ignore_links),
        },
    ],
};

impl Settings {
    /// Returns the validated settings of `backend` with the `given` options: those of [`COMMON_OPTIONS`] and the
    /// backend's flags. The defaults follow from `conditions`. Names that no backend declares are ignored.
    ///
    /// # Errors
    /// Returns the first option that cannot be parsed, does not apply to the backend, or fails
    /// [`check`](Self::check).
    pub fn from_options(
        backend: &Backend,
        conditions: &Conditions,
        given: &OptionValues,
    ) -> Result<Self, InvalidSetting> {
        let common = common_options(backend.description, conditions, given)?;

        let mut options = (backend.defaults)(&common, conditions);
        for flag in backends().iter().flat_map(|any| any.description.flags) {
            if let Some(value) = given.get(flag.name) {
                options = options.with_flag(flag.name, value)?;
            }
        }

        let mut settings = Self { options, common };
        settings.drop_unsupported_autopilot(conditions.nodes, given)?;
        settings.check(conditions.nodes)?;
        for name in ["delivery", "fan-out"] {
            if let Some(value) = given.get(name)
                && let Some(problem) = settings.why_unused(name)
            {
                return Err(InvalidSetting::new(name, value, problem, "leave it out"));
            }
        }
        Ok(settings)
    }

    /// Returns the options from which [`from_options`](Self::from_options) builds these settings.
    #[must_use]
    pub fn to_options(&self) -> Vec<Argument> {
        let mut arguments = COMMON_OPTIONS.print(&self.common);
        arguments.retain(|(name, _)| self.description().elects || !NEED_REPLICATION.contains(name));
        arguments.retain(|(name, _)| self.why_unused(name).is_none());
        arguments.extend(self.options.flags().map(|(name, value)| (name, Some(value))));
        arguments
    }

    /// Returns why the option `name` has no effect on the delivery, if it is about the delivery and has none.
    fn why_unused(&self, name: &str) -> Option<&'static str> {
        match (name, self.delivery()) {
            ("delivery", None) => Some("the store delivers no bytes with this backend and payload"),
            ("fan-out", None | Some(Delivery::Direct | Delivery::Relay)) => {
                Some("only epidemic delivery has a fan-out")
            }
            _ => None,
        }
    }

    /// Turns the autopilot off if it cannot work, and rejects those of its options that have no effect.
    fn drop_unsupported_autopilot(&mut self, nodes: u64, given: &OptionValues) -> Result<(), InvalidSetting> {
        let is_supported = self.supports_autopilot(nodes);
        if !is_supported {
            if let Some(grace) = given.get("voter-grace").filter(|grace| *grace != NEVER) {
                let problem = format!("with these options, {} does not decide by majority", self.name());
                return Err(InvalidSetting::new("voter-grace", grace, problem, "leave it out"));
            }
            self.common.autopilot = None;
        }

        if let Some(count) = given.get("min-voters")
            && self.common.autopilot.is_none()
        {
            let remedy =
                if is_supported { "also set a voter grace, or leave it out" } else { "leave it out" };
            return Err(InvalidSetting::new("min-voters", count, "no voter would lose its vote", remedy));
        }
        Ok(())
    }
}

fn common_options(
    backend: &Description,
    conditions: &Conditions,
    given: &OptionValues,
) -> Result<CommonOptions, InvalidSetting> {
    for name in NEED_REPLICATION {
        if let Some(value) = given.get(name)
            && !backend.elects
        {
            let problem =
                format!("not supported by --backend {}: it does not replicate checkpoints", backend.name);
            return Err(InvalidSetting::new(name, value, problem, "leave it out"));
        }
    }

    // A first pass finds the election timeout, on which the defaults of other options depend.
    let mut defaults = CommonOptions::of(backend, conditions);
    let CommonOptions { election_timeout_lo_ns, election_timeout_hi_ns, .. } =
        COMMON_OPTIONS.apply(defaults, given)?;
    defaults.heartbeat_ns = CommonOptions::default_heartbeat_ns(backend, conditions, election_timeout_lo_ns);
    defaults.adaptive = !given.contains("election-timeout");
    if defaults.autopilot.is_some() || given.contains("voter-grace") {
        defaults.autopilot = Some(Autopilot::of(backend, election_timeout_hi_ns, conditions.losses));
    }

    COMMON_OPTIONS.apply(defaults, given)
}
