//! Faults and their syntax. The controller schedules their injection and repair (`run/timeline.rs`).
//!
//! A fault is written `KIND@WHO,WHEN[,for:DURATION|,after:DURATION]`, for example `kill@aggregator,round:2`
//! or `restart@all,round:2,after:3s`. WHEN is the trigger:
//!
//! - `round:N`: during round N, as soon as a worker has started to train. If round N does not run, the next
//!   round that does is used.
//! - `random:N`: a random time in round N, derived from the seed.
//! - `put:N`: halfway through the put of round N, judging by the previous put, and at the latest when it is
//!   acknowledged.
//! - `ack:N`: as soon as the put of round N is acknowledged.
//! - `time:T`: the duration T after the clients started or, in federated learning, after all nodes were
//!   ready.
//! - `every:T`: repeatedly, at random times, while no other fault is active.
//! - `poisson:T`: repeatedly, at independent random times that are T apart on average, so that faults overlap.
//!
//! Faults that do not repeat are injected in the order given. A fault that leaves its nodes
//! alive, such as a partition, is repaired after its `for:` duration, or at the latest when the job finishes.
//! A [`Change`] adds or removes a member and uses the same triggers.

mod availability;
mod change;
mod cut;
pub mod replay;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

pub use change::Change;
pub use cut::CutLinks;
use replication::NodeId;
use serde::{Deserialize, Serialize};
use support::duration::parse_duration_up_to;

use crate::units::{Bare, exact_ms, nanoseconds, parse_duration};

/// The type of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// SIGKILL.
    Kill,
    /// SIGKILL, followed by a restart of the same node.
    Restart {
        /// Delay between the kill and the restart.
        after_ns: u64,
    },
    /// Like a restart, but the node's store is deleted before it starts again under the same id.
    Wipe {
        /// Delay between the kill and the restart.
        after_ns: u64,
    },
    /// Like a restart, but the node loses what it has not flushed to disk or sent yet.
    PowerCycle {
        /// Delay between the power cut and the restart.
        after_ns: u64,
    },
    /// The power of the host is cut.
    PowerOff,
    /// Suspends the node's process with SIGSTOP. SIGCONT ends the fault.
    Stop,
    /// No datagram passes between the affected nodes and the others.
    Partition,
    /// Blocks all datagrams between the listed pairs of nodes. Written `cut:1-3+1-4,WHEN`, without `@WHO`.
    Cut(CutLinks),
    /// A percentage of the datagrams to and from the affected nodes is lost.
    Loss { percent: u8 },
    /// All datagrams from the affected nodes are lost.
    OmitSend,
    /// All datagrams to the affected nodes are lost.
    OmitReceive,
    /// One bit is flipped in a percentage of the messages that the affected nodes send. This happens before
    /// QUIC encrypts the message, so QUIC's integrity check does not catch it.
    Corrupt { percent: u8 },
    /// The affected nodes are Byzantine: they sign two votes, send conflicting messages to different nodes
    /// and serve wrong bytes.
    Byzantine {
        /// Percentage of the messages that are affected.
        percent: u8,
    },
    /// Datagrams from the affected nodes are delayed.
    Delay { by_ns: u64 },
}

/// The longest delay that a `delay` fault may add. With a longer delay, the other nodes would consider the
/// node dead.
const MAX_DELAY: Duration = Duration::from_secs(5);

/// The latest `time:` and the longest `after:`. Availability traces can span more than a year.
const MAX_TIME: Duration = Duration::from_secs(730 * 24 * 3600);

/// Default delay between a kill and the restart.
const DEFAULT_AFTER_NS: u64 = 1_000_000_000;

impl Kind {
    /// Returns whether the fault terminates the affected processes.
    #[must_use]
    pub const fn ends_processes(self) -> bool {
        matches!(
            self,
            Self::Kill | Self::Restart { .. } | Self::Wipe { .. } | Self::PowerCycle { .. } | Self::PowerOff
        )
    }

    /// Returns the delay between the kill and the restart, or `None` if this fault restarts nothing.
    #[must_use]
    pub const fn restart_after_ns(self) -> Option<u64> {
        match self {
            Self::Restart { after_ns } | Self::Wipe { after_ns } | Self::PowerCycle { after_ns } => {
                Some(after_ns)
            }
            _ => None,
        }
    }

    /// Returns whether the stores of the affected nodes are deleted.
    #[must_use]
    pub const fn wipes(self) -> bool {
        matches!(self, Self::Wipe { .. })
    }

    /// Returns whether the affected nodes restart without their unflushed writes.
    #[must_use]
    pub const fn cycles_power(self) -> bool {
        matches!(self, Self::PowerCycle { .. })
    }

    /// Returns whether the fault affects messages rather than processes. The nodes inject such a fault
    /// themselves, by dropping, delaying or altering what they send.
    #[must_use]
    pub const fn affects_links(self) -> bool {
        matches!(
            self,
            Self::Partition
                | Self::Cut(_)
                | Self::Loss { .. }
                | Self::OmitSend
                | Self::OmitReceive
                | Self::Corrupt { .. }
                | Self::Byzantine { .. }
                | Self::Delay { .. }
        )
    }
}

/// The nodes that a fault affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Who {
    /// The node that leads the round.
    Aggregator,
    /// The first worker that starts training in the round.
    Worker,
    /// A random healthy node, chosen with the seed.
    Random,
    /// The aggregator and random other nodes that together form the smallest majority.
    Majority,
    /// The aggregator and random other nodes that together form the largest group below half of all nodes.
    Minority,
    /// A specific node, regardless of its role.
    Node(NodeId),
    /// Every healthy node.
    All,
}

impl Who {
    /// Returns the maximum number of affected nodes in a cluster of `nodes`.
    #[must_use]
    pub fn most_of(self, nodes: usize) -> usize {
        match self {
            Self::Aggregator | Self::Worker | Self::Random | Self::Node(_) => 1,
            Self::Majority => nodes / 2 + 1,
            Self::Minority => (nodes.saturating_sub(1) / 2).max(1),
            Self::All => nodes,
        }
    }
}

/// The trigger of a fault or a membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum When {
    /// In the middle of the round with this number. If the fault cannot be injected in that round, the next
    /// round that runs is used.
    Round(u64),
    /// At a random time in the round with this number, or in the next round that runs if that one is missed.
    /// The time is a seeded random fraction of the previous round's duration, counted from the start of the
    /// round.
    Random(u64),
    /// Halfway through the put of this round's averaged model, or of the next one if that is missed.
    Put(u64),
    /// Right after that put is acknowledged.
    Ack(u64),
    /// In the middle of a round, but only after `raft-subset` has replaced a voter since the previous fault.
    VotersChanged,
    /// This many nanoseconds after the load started or, in federated learning, after all nodes were ready.
    Time(u64),
    /// Repeatedly, once per interval of this many nanoseconds, while no other fault is active.
    Every(u64),
    /// Repeatedly, as a Poisson process with this mean interval in nanoseconds, whatever other faults are active.
    Poisson(u64),
}

/// A fault to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    pub kind: Kind,
    pub who: Who,
    pub when: When,
    /// Duration of the fault; `None` means until the job finishes. A killed node stays dead.
    pub lasts_ns: Option<u64>,
}

impl Fault {
    /// Returns how long the fault disrupts the nodes, or 0 if it is permanent.
    #[must_use]
    pub const fn duration_ns(&self) -> u64 {
        match (self.kind.restart_after_ns(), self.lasts_ns) {
            (Some(after_ns), _) => after_ns,
            (_, Some(lasts_ns)) => lasts_ns,
            (_, None) => 0,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill => f.write_str("kill"),
            Self::Restart { .. } => f.write_str("restart"),
            Self::Wipe { .. } => f.write_str("wipe"),
            Self::PowerCycle { .. } => f.write_str("power-cycle"),
            Self::PowerOff => f.write_str("power-off"),
            Self::Stop => f.write_str("stop"),
            Self::Partition => f.write_str("partition"),
            Self::Cut(links) => write!(f, "cut:{links}"),
            Self::Loss { percent } => write!(f, "loss:{percent}"),
            Self::OmitSend => f.write_str("omit-send"),
            Self::OmitReceive => f.write_str("omit-receive"),
            Self::Corrupt { percent } => write!(f, "corrupt:{percent}"),
            Self::Byzantine { percent } => write!(f, "byzantine:{percent}"),
            Self::Delay { by_ns } => write!(f, "delay:{}", exact_ms(*by_ns)),
        }
    }
}

impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Aggregator => f.write_str("aggregator"),
            Self::Worker => f.write_str("worker"),
            Self::Random => f.write_str("random"),
            Self::Majority => f.write_str("majority"),
            Self::Minority => f.write_str("minority"),
            Self::Node(node) => write!(f, "node:{node}"),
            Self::All => f.write_str("all"),
        }
    }
}

impl fmt::Display for When {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Round(round) => write!(f, "round:{round}"),
            Self::Random(round) => write!(f, "random:{round}"),
            Self::Put(round) => write!(f, "put:{round}"),
            Self::Ack(round) => write!(f, "ack:{round}"),
            Self::VotersChanged => f.write_str("voters-changed"),
            Self::Time(ns) => write!(f, "time:{}", exact_ms(*ns)),
            Self::Every(ns) => write!(f, "every:{}", exact_ms(*ns)),
            Self::Poisson(ns) => write!(f, "poisson:{}", exact_ms(*ns)),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            Kind::Cut(_) => write!(f, "{},{}", self.kind, self.when)?,
            _ => write!(f, "{}@{},{}", self.kind, self.who, self.when)?,
        }
        if let Some(after_ns) = self.kind.restart_after_ns() {
            write!(f, ",after:{}", exact_ms(after_ns))?;
        }
        self.lasts_ns.map_or(Ok(()), |lasts_ns| write!(f, ",for:{}", exact_ms(lasts_ns)))
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(links) = text.strip_prefix("cut:") {
            return links.parse().map(Self::Cut);
        }
        if let Some(by) = text.strip_prefix("delay:") {
            let by = parse_duration(by, Bare::Milliseconds)?;
            if by.is_zero() || by > MAX_DELAY {
                return Err(format!(
                    "the delay must be above 0 and at most {MAX_DELAY:?}, for example delay:40ms"
                ));
            }
            return Ok(Self::Delay { by_ns: nanoseconds(by) });
        }

        for kind in ["loss", "corrupt", "byzantine"] {
            if let Some(percent) = text.strip_prefix(kind).and_then(|rest| rest.strip_prefix(':')) {
                let Ok(percent @ 1..=99) = percent.parse() else {
                    return Err(format!("use {kind}:P, P from 1 to 99 percent"));
                };
                return Ok(match kind {
                    "loss" => Self::Loss { percent },
                    "corrupt" => Self::Corrupt { percent },
                    _ => Self::Byzantine { percent },
                });
            }
        }

        match text {
            "kill" => Ok(Self::Kill),
            "restart" => Ok(Self::Restart { after_ns: DEFAULT_AFTER_NS }),
            "wipe" => Ok(Self::Wipe { after_ns: DEFAULT_AFTER_NS }),
            "power-cycle" => Ok(Self::PowerCycle { after_ns: DEFAULT_AFTER_NS }),
            "power-off" => Ok(Self::PowerOff),
            "stop" => Ok(Self::Stop),
            "partition" => Ok(Self::Partition),
            "omit-send" => Ok(Self::OmitSend),
            "omit-receive" => Ok(Self::OmitReceive),
            _ => Err(format!(
                "unknown kind '{text}'; use kill, restart, wipe, power-cycle, power-off, stop, partition, cut:A-B+C-D, omit-send, omit-receive, loss:P, corrupt:P or byzantine:P, P from 1 to 99 percent, or delay:DURATION"
            )),
        }
    }
}

impl FromStr for Who {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (text, text.strip_prefix("node:").map(str::parse)) {
            ("aggregator", _) => Ok(Self::Aggregator),
            ("worker", _) => Ok(Self::Worker),
            ("random", _) => Ok(Self::Random),
            ("majority", _) => Ok(Self::Majority),
            ("minority", _) => Ok(Self::Minority),
            ("all", _) => Ok(Self::All),
            (_, Some(Ok(node))) => Ok(Self::Node(NodeId(node))),
            _ => Err(format!(
                "unknown node '{text}'; use aggregator, worker, random, majority, minority, node:ID or all"
            )),
        }
    }
}

impl When {
    /// Returns whether this trigger fires more than once.
    #[must_use]
    pub const fn repeats(self) -> bool {
        matches!(self, Self::Every(_) | Self::Poisson(_))
    }
}

impl FromStr for When {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(time) = text.strip_prefix("time:") {
            return Ok(Self::Time(nanoseconds(parse_duration_up_to(time, Bare::Seconds, MAX_TIME)?)));
        }
        if let Some((name @ ("every" | "poisson"), interval)) = text.split_once(':') {
            return match (name, nanoseconds(parse_duration(interval, Bare::Seconds)?)) {
                (_, 0) => Err(format!("the interval must be above 0; use for example {name}:10s")),
                ("every", interval_ns) => Ok(Self::Every(interval_ns)),
                (_, mean_ns) => Ok(Self::Poisson(mean_ns)),
            };
        }

        match text.split_once(':').map(|(name, round)| (name, round.parse())) {
            None if text == "voters-changed" => Ok(Self::VotersChanged),
            Some(("round", Ok(round @ 1..))) => Ok(Self::Round(round)),
            Some(("put", Ok(round @ 1..))) => Ok(Self::Put(round)),
            Some(("ack", Ok(round @ 1..))) => Ok(Self::Ack(round)),
            Some(("random", Ok(round @ 2..))) => Ok(Self::Random(round)),
            _ => Err(format!(
                "unknown trigger '{text}'; use round:N, put:N or ack:N (N from 1), random:N (N from 2), voters-changed, time:T, every:T or poisson:T"
            )),
        }
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let form = "write KIND@WHO,WHEN[,for:DURATION], for example kill@aggregator,round:2";
        let mut parts = text.split(',');
        let (what, when) = parts.next().zip(parts.next()).ok_or(form)?;
        let (kind, who) = match (what.split_once('@'), what.starts_with("cut:")) {
            (Some((kind, who)), false) => (kind.parse()?, who.parse()?),
            (None, true) => (what.parse()?, Who::All),
            (Some(_), true) => {
                return Err("a cut names its nodes itself; use for example cut:1-3+1-4,round:2".into());
            }
            (None, false) => return Err(form.into()),
        };

        let mut fault = Self { kind, who, when: when.parse()?, lasts_ns: None };
        for part in parts {
            if let Some(after) = part.strip_prefix("after:") {
                let (Kind::Restart { after_ns } | Kind::Wipe { after_ns } | Kind::PowerCycle { after_ns }) =
                    &mut fault.kind
                else {
                    return Err("'after:' applies only to restart, wipe and power-cycle; remove it".into());
                };
                *after_ns = nanoseconds(parse_duration_up_to(after, Bare::Seconds, MAX_TIME)?);
                continue;
            }
            let lasts = part.strip_prefix("for:").ok_or(form)?;
            if matches!(fault.kind, Kind::Kill | Kind::PowerOff) {
                return Err("a killed node stays dead; remove 'for:'".into());
            }
            if fault.kind.restart_after_ns().is_some() {
                return Err("'for:' does not apply to restart, wipe and power-cycle; use 'after:'".into());
            }
            let lasts = parse_duration(lasts, Bare::Seconds)?;
            if lasts.is_zero() {
                return Err("the duration must be above 0; use for example for:3s".into());
            }
            fault.lasts_ns = Some(nanoseconds(lasts));
        }
        Ok(fault)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_round_trip_through_text() {
        for text in [
            "kill@aggregator,round:2",
            "kill@worker,round:1",
            "kill@node:7,voters-changed",
            "kill@random,random:2",
            "power-off@node:2,round:2",
            "power-cycle@all,ack:2,after:500ms",
            "kill@aggregator,put:1",
            "stop@aggregator,round:2,for:2500ms",
            "stop@majority,round:2",
            "partition@minority,random:3,for:4000ms",
            "loss:30@worker,round:1,for:1.5ms",
            "restart@all,round:3,after:1500ms",
            "wipe@worker,round:3,after:1500ms",
            "delay:40ms@aggregator,round:3,for:4000ms",
            "kill@aggregator,time:3000ms",
            "omit-send@aggregator,round:2,for:4000ms",
            "omit-receive@worker,round:2",
            "corrupt:1@all,round:1",
            "byzantine:20@random,round:1",
            "cut:1-3+12-4,round:2,for:3000ms",
        ] {
            assert_eq!(text.parse::<Fault>().unwrap().to_string(), text);
        }
        let restart: Fault = "restart@worker,round:1".parse().unwrap();
        assert_eq!(restart.to_string(), "restart@worker,round:1,after:1000ms");
        assert_eq!("stop@worker,round:1,for:2".parse::<Fault>().unwrap().lasts_ns, Some(2_000_000_000));
    }

    #[test]
    fn invalid_faults_are_rejected_with_a_reason() {
        for (text, expected) in [
            ("", "write KIND@WHO,WHEN"),
            ("kill", "write KIND@WHO,WHEN"),
            ("kill@aggregator", "write KIND@WHO,WHEN"),
            ("kill@aggregator,round:1,until:3", "write KIND@WHO,WHEN"),
            ("explode@worker,round:1", "unknown kind 'explode'"),
            ("loss@worker,round:1", "loss:P"),
            ("loss:0@worker,round:1", "from 1 to 99"),
            ("loss:100@worker,round:1", "from 1 to 99"),
            ("corrupt:0@worker,round:1", "from 1 to 99"),
            ("corrupt:some@worker,round:1", "from 1 to 99"),
            ("byzantine:100@worker,round:1", "use byzantine:P"),
            ("cut:1-1,round:1", "not a link between two nodes"),
            ("cut:1-2@all,round:1", "names its nodes itself"),
            ("delay:0@worker,round:1", "above 0"),
            ("delay:6s@worker,round:1", "at most 5s"),
            ("delay@worker,round:1", "delay:DURATION"),
            ("kill@node:x,round:1", "unknown node"),
            ("kill@worker,round:0", "unknown trigger"),
            ("kill@worker,random:1", "N from 2"),
            ("kill@worker,time:soon", "not a duration"),
            ("kill@worker,round:1,for:2s", "stays dead"),
            ("power-off@worker,round:1,for:2s", "stays dead"),
            ("kill@worker,round:1,after:2s", "only to restart, wipe and power-cycle"),
            ("restart@worker,round:1,for:2s", "'after:'"),
            ("restart@worker,round:1,after:soon", "not a duration"),
            ("stop@worker,round:1,for:0", "duration must be above 0"),
            ("stop@worker,round:1,for:soon", "not a duration"),
        ] {
            let error = text.parse::<Fault>().unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
    proptest::proptest! {
        #[test]
        fn any_parsed_fault_round_trips(
            text in "(kill|stop|restart|wipe|loss:[0-9]{1,2}|delay:[0-9.]{1,4}(ms)?)@(all|worker|node:[0-9]),(round:[0-9]|random:[0-9]|time:[0-9.]{1,3}s?)(,(for|after):[0-9.]{1,3}(s|ms|m)?)?",
        ) {
            match text.parse::<Fault>() {
                Ok(fault) => proptest::prop_assert_eq!(fault.to_string().parse(), Ok(fault)),
                Err(reason) => proptest::prop_assert!(!reason.is_empty()),
            }
        }
    }
}
