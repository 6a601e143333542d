//! The election benchmark. Each trial injects a fault into the aggregator of a running, healthy cluster,
//! waits until every survivor follows a new one, and brings the node back.
//!
//! The nodes run only their stores, without a training job. There is no fixed pause between trials. Instead
//! the next trial starts once all nodes are connected, follow the same aggregator and have stored a write by
//! that aggregator. The fault is then injected at a uniformly random point of a heartbeat interval. The
//! submodules `trial` (which tracks the nodes' events), `floor` and `summary` do no I/O.
//!
//! The stores are kept in files, because a killed node restarts under the same id and must remember its
//! votes. The files are in `/dev/shm` unless a folder is given. Remote hosts keep them on their own disks.

mod floor;
mod memory;
mod summary;
mod trial;

use std::fs::File;
use std::time::{Duration, SystemTime};

use anyhow::bail;
use node::control::{Impair, LinkLoss, ToNode};
use node::{clock, histogram};
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use replication::protocol::majority_of;
use replication::{Epoch, NodeId};
use schema::fault::{Fault, Kind, When, Who};
use schema::plan::Durability;
use schema::plan::elections::{ElectionFault, Elections, Logs};
use schema::rows::{self, Row as _};
use schema::units::{nanoseconds, show_ns};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use self::floor::Bound;
use self::memory::MemoryFolder;
pub use self::summary::{LIMITS_MS, Share, Stages, Summary};
use self::trial::{Cluster, Election, Injection};
use super::nodes_of;
use crate::progress::Progress;
use crate::record::write_row;
use crate::run::{self, Controller, Ending, Setup, Step, Stop, Workload};

/// Time limit for the cluster to become fully healthy, at the start and after each trial.
const WHOLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for an election, on top of ten times the maximum detection time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before a failed write is retried.
const WRITE_AGAIN: Duration = Duration::from_millis(100);
/// Number of heartbeat intervals to wait between the last write and the fault. The wait ensures that the
/// aggregator's last message before the fault is a heartbeat and not the write.
const SETTLED_HEARTBEATS: u64 = 2;

/// The reason for stopping before the last trial.
#[derive(Debug)]
enum Halt {
    Stopped(Stop),
    Failed(anyhow::Error),
}

impl From<anyhow::Error> for Halt {
    fn from(error: anyhow::Error) -> Self {
        Self::Failed(error)
    }
}

/// Runs the election benchmark and writes its results.
///
/// # Errors
/// If the run cannot be started or its results cannot be written.
pub(super) async fn run(
    setup: Setup,
    elections: Elections,
    progress: Progress,
    stops: mpsc::Receiver<Stop>,
) -> anyhow::Result<Summary> {
    // The folder is removed when the run finishes.
    let (setup, _memory) = in_memory(setup)?;
    let progress = progress.without_details();
    let run = nodes_of(setup, progress, stops).await?;
    let elections = Repeated::new(&run, elections)?;
    Box::pin(run::carry_out(run, elections)).await
}

/// Creates an in-memory folder for the stores, unless a folder is given or the nodes are remote.
fn in_memory(mut setup: Setup) -> anyhow::Result<(Setup, Option<MemoryFolder>)> {
    if setup.trial.plan.placement.is_remote() {
        return Ok((setup, None));
    }
    let Durability::Disk { dir: dir @ None } = &mut setup.trial.durability else { return Ok((setup, None)) };
    let memory = MemoryFolder::make()?;
    *dir = Some(memory.path.clone());
    Ok((setup, Some(memory)))
}

/// The state of the election benchmark.
#[derive(Debug)]
struct Repeated {
    elections: Elections,
    cluster: Cluster,
    rng: ChaCha8Rng,
    /// The last round that the aggregator was asked to write.
    round: u64,
    rows: Vec<rows::Election>,
    /// elections.csv. Each row is written as soon as its trial finishes.
    table: csv::Writer<File>,
}

impl Repeated {
    /// Prepares the elections on the nodes of `run`.
    ///
    /// # Errors
    /// If elections.csv cannot be written.
    fn new(run: &Controller, elections: Elections) -> anyhow::Result<Self> {
        Ok(Self {
            elections,
            cluster: Cluster::default(),
            rng: ChaCha8Rng::seed_from_u64(run.trial.plan.seed()),
            round: 0,
            rows: Vec::new(),
            table: run.recorder.growing("elections.csv", rows::Election::header())?,
        })
    }

    async fn all(&mut self, run: &mut Controller) -> Result<(), Halt> {
        for node in run.trial.plan.nodes() {
            self.cluster.begin(node);
        }
        run.start_nodes()?;

        let mut epoch = self.become_whole(run, None).await?;
        run.progress.note(&format!("all nodes are connected; the first aggregator is node {}", epoch.node));
        for trial in 1..=self.elections.trials {
            let (row, next) = self.trial(run, trial, epoch).await?;
            write_row(&mut self.table, &row)?;
            let agreed = show_ns(row.agreed_ns);
            let whole = show_ns(row.recovered_ns);
            run.progress.note(&format!(
                "trial {trial}/{}: node {} replaced node {} in {agreed} (fully recovered after {whole})",
                self.elections.trials, row.new_node, row.killed_node
            ));
            self.rows.push(row);
            epoch = next;
        }
        Ok(())
    }

    /// Injects the fault into the aggregator of `epoch`. Returns the trial's row, and the current epoch once
    /// the cluster has recovered.
    async fn trial(
        &mut self,
        run: &mut Controller,
        trial: u64,
        epoch: Epoch,
    ) -> Result<(rows::Election, Epoch), Halt> {
        let killed = epoch.node;
        let plan = run.trial.plan.backend.clone();
        self.cluster.forget();
        let phase = self.settle(run).await?;
        let ahead = match self.elections.logs {
            Logs::Equal => None,
            Logs::Unequal => Some(self.let_some_fall_behind(run, epoch).await?),
        };
        let survivors = run.trial.plan.nodes().into_iter().filter(|node| *node != killed).collect();
        self.pause(run, phase).await?;

        // Take the timestamp first, so that no effect of the fault precedes it.
        let injection = Injection { at_ns: clock::monotonic_ns(), epoch, survivors };
        self.inject_fault(run, killed)?;
        let election = self.await_election(run, &injection).await?;
        let false_suspicions = self.cluster.suspicions_before(injection.at_ns);

        let agreed = Instant::now();
        self.repair_fault(run, killed)?;
        let next = self.become_whole(run, Some(killed)).await?;

        // Use the time at which the fault really took effect. If the node is remote, its host has reported
        // that time by now.
        let injected_at_ns = run.failovers.injected_ns(killed).unwrap_or(injection.at_ns);
        let since = |at_ns: u64| at_ns.saturating_sub(injected_at_ns);
        // The aggregator's last message may have been in flight and arrived after the fault. Its age then
        // counts as 0.
        let heartbeat_age_ns = election.heard_at_ns.map(|at_ns| injected_at_ns.saturating_sub(at_ns));
        let nodes = run.trial.plan.nodes();
        let eligible = floor::eligible(&plan, &nodes, ahead);
        let told_at_once = plan.common.fast_failover && self.elections.fault == ElectionFault::Kill;
        let bound = Bound { eligible, told_at_once };

        let row = rows::Election {
            backend: plan.name().into(),
            nodes: nodes.len() as u64,
            trial,
            seed: run.trial.plan.seed(),
            election_timeout_lo_ns: plan.common.election_timeout.lo_ns(),
            election_timeout_hi_ns: plan.common.election_timeout.hi_ns(),
            heartbeat_ns: plan.common.heartbeat_ns,
            fast_failover: plan.common.fast_failover,
            equal_logs: ahead.is_none(),
            fault: self.elections.fault.to_string(),
            killed_node: killed.0,
            new_node: election.epoch.node.0,
            injected_at_ns,
            heartbeat_age_ns,
            floor_ns: floor::floor_ns(&plan, bound, heartbeat_age_ns, &mut self.rng),
            eligible,
            suspected_ns: election.suspected_at_ns.map(since),
            elected_ns: since(election.elected_at_ns),
            agreed_ns: since(election.agreed_at_ns),
            terms: election.epoch.counter - epoch.counter,
            suspicions: election.suspicions,
            false_suspicions,
            recovered_ns: nanoseconds(agreed.elapsed()),
        };
        Ok((row, next))
    }

    fn inject_fault(&self, run: &mut Controller, node: NodeId) -> anyhow::Result<()> {
        match self.elections.fault {
            ElectionFault::Kill => run.kill_until_restarted(node)?,
            ElectionFault::Stop => run.inject(against(node, Kind::Stop), &[node])?,
            ElectionFault::Partition => {
                run.inject(against(node, Kind::Partition), &[node])?;
                cut_off(run, node);
            }
        }
        Ok(())
    }

    fn repair_fault(&mut self, run: &mut Controller, node: NodeId) -> anyhow::Result<()> {
        match self.elections.fault {
            ElectionFault::Kill => {
                self.cluster.begin(node);
                run.start_again(node);
            }
            ElectionFault::Stop => {
                run.send(node, ToNode::Impair(Impair::default()));
                run.end_fault(against(node, Kind::Stop), &[node])?;
            }
            // Ending the fault also restores the links that `cut_off` has cut.
            ElectionFault::Partition => run.end_fault(against(node, Kind::Partition), &[node])?,
        }
        Ok(())
    }

    /// Returns the delay until the next fault: a few heartbeats plus a uniformly random part of a heartbeat
    /// interval.
    async fn settle(&mut self, run: &mut Controller) -> Result<Duration, Halt> {
        let heartbeat_ns = run.trial.plan.backend.common.heartbeat_ns;
        let phase = Duration::from_nanos(self.rng.random_range(0..heartbeat_ns.max(1)));
        let heartbeats = Duration::from_nanos(SETTLED_HEARTBEATS * heartbeat_ns);
        if self.elections.logs == Logs::Unequal {
            // The followers' logs differ only right after a write, so the fault must follow that write
            // without delay. Therefore pause here, before the write.
            self.pause(run, heartbeats).await?;
            return Ok(Duration::ZERO);
        }
        Ok(heartbeats + phase)
    }

    /// Makes the logs unequal: disconnects the aggregator from as many followers as it can lose while keeping
    /// a majority, then asks it to write. Returns the number of followers that have the write.
    async fn let_some_fall_behind(&mut self, run: &mut Controller, epoch: Epoch) -> Result<u64, Halt> {
        let phase = self.rng.random_range(0..run.trial.plan.backend.common.heartbeat_ns.max(1));
        self.pause(run, Duration::from_nanos(phase)).await?;
        let mut behind: Vec<NodeId> =
            run.trial.plan.nodes().into_iter().filter(|node| *node != epoch.node).collect();
        let survivors = behind.len();
        behind.shuffle(&mut self.rng);
        behind.truncate(survivors + 1 - majority_of(survivors + 1));
        let losses = behind.iter().map(|to| LinkLoss { to: *to, share: 1.0 }).collect();
        run.send(epoch.node, ToNode::Impair(Impair { losses, ..Impair::default() }));
        let round = self.write(run, epoch);
        let written = self.wait(run, WHOLE_TIMEOUT, "a write with some nodes disconnected", |cluster| {
            cluster.holds(round, &[]).then_some(())
        });
        written.await?;
        Ok((survivors - behind.len()) as u64)
    }

    /// Asks the aggregator of `epoch` to write, and returns the round number.
    fn write(&mut self, run: &Controller, epoch: Epoch) -> u64 {
        self.round += 1;
        run.send(epoch.node, ToNode::Put { round: self.round });
        self.round
    }

    async fn await_election(
        &mut self,
        run: &mut Controller,
        injection: &Injection,
    ) -> Result<Election, Halt> {
        let (_, high) = run.trial.plan.backend.detection_ns();
        let timeout = Duration::from_nanos(high) * 10 + ELECTION_TIMEOUT;
        let what = "a new aggregator that every survivor follows";
        self.wait(run, timeout, what, |cluster| cluster.election(injection)).await
    }

    /// Waits until the cluster is fully healthy: all nodes are connected and follow the same aggregator, and
    /// a new write by that aggregator is acknowledged.
    ///
    /// Backends with a log must also apply the write on every node. The exception is a backend that stores
    /// data on only some nodes. There, only `back` must apply it: the node that has just recovered from the
    /// fault.
    async fn become_whole(&mut self, run: &mut Controller, back: Option<NodeId>) -> Result<Epoch, Halt> {
        let deadline = Instant::now() + WHOLE_TIMEOUT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let what = "every node to be connected and to follow the same aggregator";
            let epoch = self.wait(run, left, what, |cluster| cluster.recovered_epoch()).await?;
            let round = self.write(run, epoch);
            let backend = &run.trial.plan.backend;
            let replicas = match backend.description().has_log {
                true if backend.rules().stores_everywhere() => run.trial.plan.nodes(),
                true => back.into_iter().collect(),
                false => Vec::new(),
            };
            let written = self.wait(run, left, "the aggregator's write", |cluster| {
                let held = cluster.holds(round, &replicas).then_some(true);
                held.or_else(|| cluster.take_failure().map(|_| false))
            });
            if written.await? && self.cluster.recovered_epoch() == Some(epoch) {
                return Ok(epoch);
            }
            // The write failed or the aggregator changed in the meantime, so try again.
            self.pause(run, WRITE_AGAIN).await?;
        }
    }

    /// Processes events until `look` returns a value. `what` describes the condition for the timeout error.
    async fn wait<T>(
        &mut self,
        run: &mut Controller,
        timeout: Duration,
        what: &str,
        mut look: impl FnMut(&mut Cluster) -> Option<T>,
    ) -> Result<T, Halt> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(seen) = look(&mut self.cluster) {
                return Ok(seen);
            }
            if !self.next(run, deadline).await? {
                let state = self.cluster.describe();
                let timeout = show_ns(nanoseconds(timeout));
                return Err(anyhow::anyhow!("waited {timeout} for {what}: {state}").into());
            }
        }
    }

    /// Processes events for `time`.
    async fn pause(&mut self, run: &mut Controller, time: Duration) -> Result<(), Halt> {
        let deadline = Instant::now() + time;
        while self.next(run, deadline).await? {}
        Ok(())
    }

    /// Processes the next event. Returns `false` if `deadline` passes first.
    async fn next(&mut self, run: &mut Controller, deadline: Instant) -> Result<bool, Halt> {
        let heard = tokio::select! {
            biased;
            () = sleep_until(deadline) => return Ok(false),
            heard = run.step() => heard?,
        };
        match heard {
            Step::Stop(stop) => return Err(Halt::Stopped(stop)),
            Step::Event { node, at_ns, event } => self.cluster.observe(node, at_ns, &event),
            Step::Nothing => {}
        }
        if let Some((node, view)) = run.cluster.unexpectedly_gone().first() {
            let why = view.failure.clone().unwrap_or_else(|| view.state());
            bail_out(*node, &why, run)?;
        }
        Ok(true)
    }
}

fn bail_out(node: NodeId, why: &str, run: &Controller) -> anyhow::Result<()> {
    bail!("node {node} failed: {why}; see {}", run.recorder.node_log(node).display())
}

const fn against(node: NodeId, kind: Kind) -> Fault {
    Fault { kind, who: Who::Node(node), when: When::Time(0), lasts_ns: None }
}

/// Drops all traffic between `node` and the others, in both directions.
fn cut_off(run: &Controller, node: NodeId) {
    let nodes = run.trial.plan.nodes();
    for from in &nodes {
        let cut = |to: &&NodeId| **to != *from && (*from == node || **to == node);
        let losses = nodes.iter().filter(cut).map(|to| LinkLoss { to: *to, share: 1.0 }).collect();
        run.send(*from, ToNode::Impair(Impair { losses, ..Impair::default() }));
    }
}

impl Workload for Repeated {
    type Summary = Summary;

    async fn follow(&mut self, run: &mut Controller) -> anyhow::Result<Ending> {
        match self.all(run).await {
            Ok(()) => Ok(Ending::Completed),
            Err(Halt::Stopped(stop)) => Ok(Ending::Stopped(stop)),
            Err(Halt::Failed(error)) => Err(error),
        }
    }

    fn summary(&mut self, run: &Controller, ending: &Ending) -> Summary {
        let done = self.rows.len();
        let of = self.elections.trials;
        let message = match ending {
            Ending::Completed => format!("{of} elections"),
            Ending::TooFewNodes(shortfall) => format!("after {done} of {of} elections: {shortfall}"),
            Ending::Failed(error) => format!("after {done} of {of} elections: {error}"),
            Ending::Stopped(stop) => format!("ended by {stop} after {done} of {of} elections"),
        };
        Summary::of(run.summary(ending, message), of, &self.rows)
    }

    fn finish(&mut self, run: &Controller, summary: &mut Summary) -> anyhow::Result<()> {
        let rows = &self.rows;
        let stages: [(&str, Vec<u64>); 4] = [
            ("suspected", rows.iter().filter_map(|row| row.suspected_ns).collect()),
            ("elected", rows.iter().map(|row| row.elected_ns).collect()),
            ("agreed", rows.iter().map(|row| row.agreed_ns).collect()),
            ("floor", rows.iter().map(|row| row.floor_ns).collect()),
        ];
        let lasted = Duration::from_nanos(summary.run.elapsed_ns);
        let tags = "the stage, as a column of elections.csv";
        histogram::write(run.recorder.dir(), "elections", tags, &stages, SystemTime::now() - lasted, lasted)
    }
}
