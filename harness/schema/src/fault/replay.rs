//! Turns an availability trace, which records when machines appear and disappear, into faults and joins at
//! fixed times. docs/NETWORKS.md has the formats.
//!
//! A machine that the trace removes loses its disk. The next machine that arrives takes over its node id with
//! an empty store, as a replaced spot instance would. A machine that has an outage returns with its store.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use replication::NodeId;

use super::availability::{self, Event, Step};
use super::{Change, Fault, Kind, MAX_TIME, When, Who};
use crate::exit::Usage;
use crate::input;
use crate::units::nanoseconds;

/// The name of the built-in example trace, which is synthetic.
pub const BUILT_IN: &str = "spot";
/// Unless the number of nodes is given, a run starts when this many machines are present: the smallest cluster
/// whose majority survives a failure.
const ENOUGH_MACHINES: usize = 3;

/// The initial cluster size, faults and joins that reproduce an availability trace in a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replay {
    /// The number of nodes at the start.
    pub nodes: u64,
    pub faults: Vec<Fault>,
    pub joins: Vec<Change>,
    /// The length of the trace's beginning that is not replayed, because it has too few machines.
    pub skipped_ns: u64,
}

impl Replay {
    /// Reads a trace, to be replayed `speed` times as fast as it was recorded. If `nodes` is given, only that
    /// many of the trace's machines take part at a time. The replay starts when enough machines have arrived.
    ///
    /// # Errors
    /// If the input is invalid. The error gives the line number and the problem.
    pub fn load(source: &str, nodes: Option<u64>, speed: f64) -> Result<Self, Usage> {
        if !(speed.is_finite() && speed > 0.0) {
            return Err(Usage::option(
                "--availability-speed",
                speed,
                "must be above 0",
                "use for example 60",
            ));
        }
        let replay = match source {
            BUILT_IN => Self::parse(include_str!("../../profiles/spot.csv"), nodes, speed),
            _ => input::read(Path::new(source)).and_then(|text| Self::parse(&text, nodes, speed)),
        };
        replay.map_err(|problem| {
            Usage::option("--availability", source, problem, "see `harness docs networks`")
        })
    }

    /// Like [`load`](Self::load), from the text of a trace.
    ///
    /// # Errors
    /// If the input is invalid. The error gives the line number and the problem.
    pub fn parse(text: &str, nodes: Option<u64>, speed: f64) -> Result<Self, String> {
        let events = availability::parse(text)?;
        let start = match nodes {
            Some(nodes) => Start::find(&events, nodes.max(2) as usize),
            None => Start::find(&events, ENOUGH_MACHINES).or_else(|_| Start::find(&events, 2)),
        };
        let Start { machines, at_s: start_s, later } = start?;
        let wanted = nodes.unwrap_or(machines.len() as u64);
        let skipped_ms = ((start_s - events[0].at_s) * 1e3).round() as u64;

        let mut replayer = Replayer {
            replay: Self {
                nodes: wanted,
                skipped_ns: skipped_ms.saturating_mul(1_000_000),
                ..Self::default()
            },
            running: machines.into_iter().zip((1..=wanted).map(NodeId)).collect(),
            may_grow: nodes.is_none(),
            ..Replayer::default()
        };
        for event in later {
            let at_s = (event.at_s - start_s) / speed;
            if at_s > MAX_TIME.as_secs_f64() {
                return Err("its replay takes more than two years; raise --availability-speed".into());
            }
            replayer.apply(event, nanoseconds(std::time::Duration::from_millis((at_s * 1e3) as u64)));
        }
        Ok(replayer.replay)
    }
}

/// The moment of a trace at which a run starts.
struct Start<'a> {
    /// The machines that are present, in the order of their arrival.
    machines: Vec<&'a str>,
    at_s: f64,
    later: &'a [Event],
}

impl<'a> Start<'a> {
    /// Finds the first moment with at least `needed` machines. Machines that arrive together start together.
    fn find(events: &'a [Event], needed: usize) -> Result<Self, String> {
        let mut machines = Vec::new();
        let mut most = 0;
        for (index, event) in events.iter().enumerate() {
            match event.step {
                Step::Arrives => machines.push(event.machine.as_str()),
                Step::Departs => machines.retain(|machine| *machine != event.machine),
                Step::Fails | Step::Recovers => {}
            }
            most = most.max(machines.len());
            let later = &events[index + 1..];
            let more_arrive =
                later.first().is_some_and(|next| next.step == Step::Arrives && next.at_s <= event.at_s);
            if machines.len() >= needed && !more_arrive {
                return Ok(Self { machines, at_s: event.at_s, later });
            }
        }
        Err(format!("it has at most {most} machines at a time, but the run needs {needed}"))
    }
}

/// Converts the events of a trace into faults and joins. When a machine goes down, its node gets a `kill`
/// fault. If the node returns later, that fault is changed into one that restarts the node.
#[derive(Default)]
struct Replayer<'a> {
    replay: Replay,
    running: BTreeMap<&'a str, NodeId>,
    /// Nodes whose machine was removed and not yet replaced, each with the index of the fault that killed the
    /// node.
    vacant: VecDeque<(NodeId, usize)>,
    /// Machines that have an outage, each with its number of overlapping outages and the index of the fault
    /// that killed its node.
    down: BTreeMap<&'a str, (u32, usize)>,
    /// Whether an arriving machine joins as a new member when there is no removed machine for it to replace.
    may_grow: bool,
}

impl<'a> Replayer<'a> {
    fn apply(&mut self, event: &'a Event, at_ns: u64) {
        let machine = event.machine.as_str();
        match (event.step, self.running.get(machine).copied(), self.down.get_mut(machine)) {
            (Step::Arrives, ..) => self.arrive(machine, at_ns),
            (Step::Departs, Some(node), _) => {
                self.running.remove(machine);
                let fault = self.kill(node, at_ns);
                self.vacant.push_back((node, fault));
            }
            (Step::Fails, Some(node), None) => {
                let fault = self.kill(node, at_ns);
                self.down.insert(machine, (1, fault));
            }
            (Step::Fails, _, Some((outages, _))) => *outages += 1,
            (Step::Recovers, _, Some((outages @ 2.., _))) => *outages -= 1,
            (Step::Recovers, _, Some(&mut (_, fault))) => {
                self.down.remove(machine);
                self.revive(fault, at_ns, |after_ns| Kind::Restart { after_ns });
            }
            // Ignore machines that are not part of the run, and the end of an outage that began before the
            // trace.
            _ => {}
        }
    }

    fn arrive(&mut self, machine: &'a str, at_ns: u64) {
        if let Some((node, fault)) = self.vacant.pop_front() {
            self.running.insert(machine, node);
            self.revive(fault, at_ns, |after_ns| Kind::Wipe { after_ns });
        } else if self.may_grow {
            self.replay.joins.push(Change::Join { when: When::Time(at_ns) });
            self.running.insert(machine, NodeId(self.replay.nodes + self.replay.joins.len() as u64));
        }
    }

    fn kill(&mut self, node: NodeId, at_ns: u64) -> usize {
        let fault = Fault { kind: Kind::Kill, who: Who::Node(node), when: When::Time(at_ns), lasts_ns: None };
        self.replay.faults.push(fault);
        self.replay.faults.len() - 1
    }

    fn revive(&mut self, fault: usize, at_ns: u64, kind: fn(u64) -> Kind) {
        let fault = &mut self.replay.faults[fault];
        if let When::Time(since_ns) = fault.when {
            fault.kind = kind(at_ns - since_ns);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replayed(text: &str, nodes: Option<u64>, speed: f64) -> (u64, Vec<String>) {
        let Replay { nodes, faults, joins, .. } = Replay::parse(text, nodes, speed).unwrap();
        (nodes, faults.iter().map(Fault::to_string).chain(joins.iter().map(Change::to_string)).collect())
    }

    #[test]
    fn an_arrival_replaces_a_departed_machine_or_joins() {
        let text = "0,add,a\r\n0,add,b\n0,add,c\n1000,remove,b\n4000,add,d\n6000,add,e\n8000,remove,e\n9000,remove,c\n";
        let wipe = "wipe@node:2,time:1000ms,after:3000ms";
        let all = [wipe, "kill@node:4,time:8000ms", "kill@node:3,time:9000ms", "join@time:6000ms"];
        assert_eq!(replayed(text, None, 1.0), (3, all.map(String::from).into()));
        assert_eq!(replayed(text, Some(2), 1.0), (2, vec![wipe.to_owned()]));
        assert!(
            Replay::parse(text, Some(5), 1.0).unwrap_err().contains("it has at most 4 machines at a time")
        );
    }

    #[test]
    fn a_run_starts_when_enough_machines_have_arrived() {
        let text =
            "1000,add,a\n2000,add,b\n3000,remove,a\n4000,add,c\n5000,add,d\n5000,add,e\n7000,remove,c\n";
        assert_eq!(replayed(text, None, 1.0), (4, vec!["kill@node:2,time:2000ms".to_owned()]));
        assert_eq!(Replay::parse(text, None, 2.0).unwrap().skipped_ns, 4_000_000_000);
        assert_eq!(replayed(text, Some(2), 1.0).1[0], "wipe@node:1,time:1000ms,after:1000ms");
        assert_eq!(replayed("0,add,a\n9,add,b\n", None, 1.0), (2, Vec::new()));
    }

    #[test]
    fn overlapping_outages_are_one_restart() {
        let events = [
            (1, 1, "start"),
            (1, 2, "start"),
            (1, 3, "end"),
            (2, 4, "end"),
            (2, 4, "start"),
            (1, 5, "end"),
            (2, 6, "start"),
        ];
        let events = events.map(|(node, day, step)| {
            format!(r#"{{"node_id": "{node}", "event_time": {day}, "event_type": "fault_{step}"}}"#)
        });
        let expected = [
            "restart@node:1,time:1000ms,after:4000ms",
            "restart@node:2,time:4000ms,after:0ms",
            "kill@node:2,time:6000ms",
        ];
        assert_eq!(
            replayed(&format!("[{}]", events.join(",")), None, 86_400.0),
            (2, expected.map(String::from).into())
        );
    }

    #[test]
    fn an_empty_trace_is_refused_and_the_example_has_ten_machines() {
        assert!(Replay::parse("", None, 1.0).unwrap_err().contains("it has at most 0 machines"));
        assert_eq!(Replay::load(BUILT_IN, None, 1.0).unwrap().nodes, 10);
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_a_replay_or_refused(text in "([0-9]{1,2},(add|remove),[a-d]\n){0,12}", nodes in 0..5_u64) {
            let _ = (Replay::parse(&text, None, 1.0), Replay::parse(&text, Some(nodes), 0.5));
        }
    }

    #[test]
    fn events_after_the_first_day_are_replayed_and_can_be_read_back() {
        let trace = "0,add,a\n0,add,b\n0,add,c\n90000000,remove,a\n270000000,add,d\n";
        let faults = Replay::parse(trace, None, 1.0).unwrap().faults;
        assert_eq!(faults, ["wipe@node:1,time:25h,after:50h".parse().unwrap()]);
        assert_eq!(faults[0].to_string().parse(), Ok(faults[0]));
        assert!(Replay::parse(trace, None, 0.001).unwrap_err().contains("--availability-speed"));
    }
}
