//! Tests the controller against fake nodes in this process, which speak the real control protocol over
//! in-memory pipes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};

use node::control::node_end::{self, Command, Outbox};
use node::control::{HeldCheckpoint, Lifecycle, NodeEvent, Start, Status};
use replication::event::StoreEvent;
use replication::{CheckpointId, Digest, Epoch, Guarantee, Phase, Slot};
use schema::plan::Durability;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::Barrier;
use tokio::task::AbortHandle;
use workloads::federated::Event;

use super::*;
use crate::place::{Pipes, PowerCut};
use crate::record::{Outcome, Summary};
use crate::workload::federated::Federated;

/// Number of 10 ms steps in a fake round. A round must be long enough for a kill to arrive in its middle.
const ROUND_STEPS: u32 = 5;

/// Number of rounds for tests that inject a fault in the middle of a round.
const ROUNDS_WITH_A_MIDDLE: u64 = 40;

/// Rounds in the run whose power-off command fails.
const ROUNDS_WITH_A_PLUG: u64 = 3;

/// How a fake node misbehaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Quirk {
    None,
    /// Exits before it is ready.
    FailsToStart,
    NeverReady,
    /// Writes a line that is not a protocol message.
    Garbage,
    /// Never reports the final checkpoint.
    Lags,
    /// Ignores the finish command.
    Lingers,
}

/// State shared by the fake nodes: which nodes are alive and what is acknowledged.
#[derive(Debug, Default)]
struct World {
    alive: BTreeMap<NodeId, AbortHandle>,
    epoch: Epoch,
    held: Option<HeldCheckpoint>,
    rounds: u64,
    trained: Vec<u64>,
    stopped: BTreeSet<NodeId>,
    /// The loss rates per destination that each node received, in order.
    impaired: BTreeMap<NodeId, Vec<Vec<(u64, f64)>>>,
}

#[derive(Debug, Clone)]
struct Fakes {
    world: Arc<Mutex<World>>,
    size: usize,
    min_fit_clients: u32,
    stuck: bool,
    quirks: BTreeMap<NodeId, Quirk>,
    /// Makes the power-off commands wait for each other.
    plugs: Arc<Barrier>,
    /// If set, the power-off command does not cut the power, but fails after the last round.
    plug_fails: bool,
    /// The epoch of a second aggregator, which also completes the job. No node keeps its model.
    rival: Option<Epoch>,
    /// Whether the rival reports before the aggregator whose model the nodes keep.
    rival_is_first: bool,
}

impl Fakes {
    fn new(size: usize) -> Self {
        let plugs = Arc::new(Barrier::new(2));
        let quirks = BTreeMap::new();
        Self {
            world: Arc::default(),
            size,
            min_fit_clients: 1,
            stuck: false,
            quirks,
            plugs,
            plug_fails: false,
            rival: None,
            rival_is_first: false,
        }
    }

    fn with(mut self, node: u64, quirk: Quirk) -> Self {
        self.quirks.insert(NodeId(node), quirk);
        self
    }
}

impl Placement for Fakes {
    fn start(&mut self, node: NodeId, _log: &Path) -> anyhow::Result<Pipes> {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let (stdout, stdin) = tokio::io::split(near);
        let (far_read, mut far_write) = tokio::io::split(far);
        let quirk = self.quirks.get(&node).copied().unwrap_or(Quirk::None);
        let fakes = self.clone();
        let task = tokio::spawn(async move {
            if quirk == Quirk::Garbage {
                far_write.write_all(b"Segmentation fault\n").await?;
            }
            let body = |start, outbox, commands| fakes.live(quirk, start, outbox, commands);
            node_end::serve(tokio::io::BufReader::new(far_read), far_write, body).await
        });
        self.world.lock().unwrap().alive.insert(node, task.abort_handle());
        Ok(Pipes { stdin: Box::new(stdin), stdout: Box::new(stdout) })
    }

    fn kill(&mut self, node: NodeId) -> anyhow::Result<()> {
        if let Some(task) = self.world.lock().unwrap().alive.remove(&node) {
            task.abort();
        }
        Ok(())
    }

    fn stop(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.world.lock().unwrap().stopped.insert(node);
        Ok(())
    }

    fn resume(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.world.lock().unwrap().stopped.remove(&node);
        Ok(())
    }

    fn power_off(&mut self, node: NodeId) -> anyhow::Result<PowerCut> {
        let mut fakes = self.clone();
        Ok(Box::pin(async move {
            if fakes.plug_fails {
                while fakes.world.lock().unwrap().rounds < ROUNDS_WITH_A_PLUG {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                // Fail only when the controller has finished everything else and waits for this command.
                tokio::time::sleep(Duration::from_secs(1)).await;
                anyhow::bail!("plug failed (exit code 1)");
            }
            fakes.plugs.wait().await;
            fakes.kill(node)
        }))
    }

    fn ended(&mut self, node: NodeId) -> Option<String> {
        let mut world = self.world.lock().unwrap();
        match world.alive.get(&node) {
            Some(task) if !task.is_finished() => None,
            _ => world.alive.remove(&node).map(|_| "returned".into()).or(Some("killed".into())),
        }
    }

    fn kill_all(&mut self) {
        for task in std::mem::take(&mut self.world.lock().unwrap().alive).into_values() {
            task.abort();
        }
    }
}

impl Fakes {
    async fn live(
        self,
        quirk: Quirk,
        start: Start,
        outbox: Outbox,
        mut commands: mpsc::Receiver<Command>,
    ) -> anyhow::Result<()> {
        anyhow::ensure!(quirk != Quirk::FailsToStart, "cannot bind 127.0.0.12:5000");
        if quirk != Quirk::NeverReady {
            let engine = "fake".into();
            outbox.federated(Event::Ready { train_examples: 1, test_examples: 1, synthetic: true, engine });
        }
        let mut seen = (Epoch::default(), 0, 0);
        let mut step = tokio::time::interval(Duration::from_millis(10));
        loop {
            tokio::select! {
                command = commands.recv() => match command {
                    Some(Command::Status { request_id }) => {
                        let latest = self.world.lock().unwrap().held.filter(|_| quirk != Quirk::Lags);
                        outbox.status(Status { request_id, latest, ..Status::default() });
                    }
                    Some(Command::Impair(impair)) => {
                        let shares = impair.losses.iter().map(|loss| (loss.to.0, loss.share)).collect();
                        self.world.lock().unwrap().impaired.entry(start.node).or_default().push(shares);
                    }
                    Some(Command::Peers { .. } | Command::Put { .. }) => {}
                    Some(Command::Leave) => {
                        outbox.event(NodeEvent::Node(Lifecycle::Left));
                        return Ok(());
                    }
                    Some(Command::Finish) if quirk == Quirk::Lingers => {}
                    Some(Command::Finish) | None => return Ok(()),
                },
                _ = step.tick() => {
                    if !self.stuck {
                        self.step(start.node, start.plan.job().unwrap().rounds, &mut seen, &outbox);
                    }
                }
            }
        }
    }

    /// Advances the job by one step. The live node with the lowest id leads, and a round takes
    /// [`ROUND_STEPS`].
    fn step(&self, node: NodeId, rounds: u64, seen: &mut (Epoch, u64, u32), outbox: &Outbox) {
        let mut world = self.world.lock().unwrap();
        let well: Vec<NodeId> =
            world.alive.keys().copied().filter(|node| !world.stopped.contains(node)).collect();
        let leader = well.first().copied().unwrap_or(node);
        if well.len() * 2 <= self.size || world.rounds >= rounds || world.stopped.contains(&node) {
            return;
        }
        if leader == node && world.epoch.node != node {
            world.epoch = Epoch { counter: world.epoch.counter + 1, node };
            outbox.event(NodeEvent::Store(StoreEvent::AggregatorChanged { epoch: Some(world.epoch) }));
        }
        let epoch = world.epoch;
        let round = world.rounds + 1;
        let steps = if (seen.0, seen.1) == (epoch, round) { seen.2 + 1 } else { 0 };
        *seen = (epoch, round, steps);
        match (leader == node, steps) {
            (true, 0) => outbox.federated(Event::RoundStarted { epoch, round, workers: 1 }),
            (true, ROUND_STEPS) => {
                let digest = Digest::of(&round.to_le_bytes());
                let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global };
                world.rounds = round;
                world.trained.push(round);
                world.held = Some(HeldCheckpoint { id, digest });

                let mut reports = vec![(id, digest)];
                reports.extend(self.rival.map(|epoch| (CheckpointId { epoch, ..id }, Digest::of(b"rival"))));
                if self.rival_is_first {
                    reports.reverse();
                }
                for (id, digest) in reports {
                    outbox.federated(put(id, digest));
                    outbox.federated(finished(id.epoch, round, digest));
                    if round == rounds {
                        let last = Some(HeldCheckpoint { id, digest });
                        outbox.federated(Event::Completed { epoch: id.epoch, rounds, last, digest });
                    }
                }
            }
            (false, 0) => outbox.federated(Event::FitStarted { epoch, round }),
            _ => {}
        }
    }
}

fn put(id: CheckpointId, digest: Digest) -> Event {
    let guarantee = Guarantee::Majority { of: 4 };
    Event::CheckpointPut {
        id,
        digest,
        bytes: 248_024,
        put_ns: 1_000_000,
        guarantee,
        replicas: vec![NodeId(1)],
    }
}

fn finished(epoch: Epoch, round: u64, digest: Digest) -> Event {
    Event::RoundFinished {
        epoch,
        round,
        round_ns: 20_000_000,
        fit_ns: 10_000_000,
        unsafe_ns: None,
        fit_workers: 1,
        fit_examples: 1,
        train_loss: Some(2.0),
        evaluate_workers: 1,
        digest,
    }
}

struct Ran {
    summary: Summary,
    _dir: tempfile::TempDir,
    world: Arc<Mutex<World>>,
}

impl Ran {
    fn file(&self, name: &str) -> String {
        std::fs::read_to_string(self.summary.run.results.join(name)).unwrap()
    }

    /// Asserts that no node task is left.
    fn assert_nothing_is_left(&self) {
        assert!(self.world.lock().unwrap().alive.is_empty());
    }
}

fn in_virtual_time<T>(future: impl Future<Output = T>) -> T {
    let future = Box::pin(future);
    node::simulation::block_on(std::env::var("SEEDX").map_or(1, |s| s.parse().unwrap()), async {
        Ok(future.await)
    })
    .unwrap()
}

fn ran(fakes: Fakes, rounds: u64, faults: &[&str], stop: Option<Stop>) -> Ran {
    in_virtual_time(run(fakes, rounds, faults, stop))
}

async fn run(fakes: Fakes, rounds: u64, faults: &[&str], stop: Option<Stop>) -> Ran {
    let dir = tempfile::tempdir().unwrap();
    let mut plan = schema::example::plan(fakes.size as u64);
    let job = schema::example::job(&mut plan);
    job.rounds = rounds;
    job.min_fit_clients = fakes.min_fit_clients;
    let job = job.clone();
    let faults = faults.iter().map(|text| text.parse().unwrap()).collect();
    let within = Duration::from_millis(700);
    let setup = Setup {
        resumed_from: None,
        rounds_before: 0,
        dataset: None,
        clients: None,
        trial: Trial {
            plan,
            durability: Durability::Memory,
            faults,
            changes: Vec::new(),
            inventory: None,
            out: dir.path().into(),
        },
        command: "harness run".into(),
        issue: schema::identity::issue,
        timeouts: Timeouts { start: within, stall: within, settle: within, survey: within, finish: within },
    };
    let (sender, stops) = mpsc::channel(1);
    if let Some(stop) = stop {
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(700)).await;
            let _ = sender.send(stop).await;
        });
    }
    let world = fakes.world.clone();
    let run = Controller::prepare(setup, Box::new(fakes), Progress::silent(), stops).unwrap();
    let summary = Box::pin(carry_out(run, Federated::new(job))).await.unwrap();
    Ran { summary, _dir: dir, world }
}

#[test]
fn a_run_completes_and_every_file_is_written() {
    let ran = ran(Fakes::new(4), 3, &[], None);
    let summary = &ran.summary;
    assert_eq!(
        (summary.run.outcome, summary.run.exit_code),
        (Outcome::Completed, 0),
        "{}",
        summary.run.message
    );
    assert_eq!((summary.rounds_finished, summary.run.nodes_alive, summary.run.epochs), (3, 4, 1));
    assert_eq!(summary.checkpoint.as_ref().unwrap().replicas, [1, 2, 3, 4]);
    assert_eq!(summary.loss, None, "the fake nodes leave no model to evaluate");
    assert_eq!(ran.file("rounds.csv").lines().count(), 4);
    assert_eq!(ran.file("checkpoints.csv").lines().count(), 4);
    let manifest: Manifest = serde_json::from_str(&ran.file("manifest.json")).unwrap();
    assert_eq!(
        (manifest.outcome, manifest.exit_code, manifest.clocks.len()),
        (Outcome::Completed, Some(0), 4)
    );
    assert!(manifest.ended_ns > Some(manifest.started_ns));
    assert_eq!(serde_json::from_str::<Summary>(&ran.file("summary.json")).unwrap(), *summary);
    let nodes = ran.file("nodes.csv");
    assert_eq!(nodes.lines().count(), 5, "{nodes}");
    let events = ran.file("events.jsonl");
    for event in
        ["node_started", "all_ready", "aggregator_changed", "fit_started", "completed", "ending", "finished"]
    {
        assert!(events.contains(&format!("\"event\":\"{event}\"")), "{event} in {events}");
    }
    ran.assert_nothing_is_left();
}

/// Each of the two fake power-off commands waits for the other, so the test passes only if they run
/// concurrently.
#[test]
fn power_cuts_run_concurrently_while_the_run_continues() {
    let faults = ["power-off@node:4,round:2", "power-off@node:5,round:2"];
    let running =
        async { tokio::time::timeout(Duration::from_secs(60), run(Fakes::new(5), 4, &faults, None)).await };
    let ran = in_virtual_time(running).expect("one waits for the other");
    let summary = &ran.summary;
    assert_eq!(summary.run.outcome, Outcome::Completed, "{}", summary.run.message);
    assert_eq!(
        (summary.run.faults_injected, summary.run.nodes_alive, summary.run.unexpected_deaths),
        (2, 3, 0)
    );
}

#[test]
fn a_run_whose_power_cut_fails_after_the_last_round_is_not_completed() {
    let fakes = Fakes { plug_fails: true, ..Fakes::new(3) };
    let ran = ran(fakes, ROUNDS_WITH_A_PLUG, &["power-off@node:3,round:2"], None);
    let summary = &ran.summary;
    assert_eq!((summary.run.outcome, summary.run.exit_code), (Outcome::Failed, 1), "{}", summary.run.message);
    assert!(summary.run.message.ends_with("plug failed (exit code 1)"), "{}", summary.run.message);
    assert_eq!((summary.rounds_finished, summary.run.nodes_alive), (ROUNDS_WITH_A_PLUG, 3));
    assert_eq!(serde_json::from_str::<Summary>(&ran.file("summary.json")).unwrap(), *summary);
    let manifest: Manifest = serde_json::from_str(&ran.file("manifest.json")).unwrap();
    assert_eq!((manifest.outcome, manifest.exit_code), (Outcome::Failed, Some(1)));
    assert!(ran.file("events.jsonl").contains("\"event\":\"ending\",\"outcome\":\"failed\""));
    ran.assert_nothing_is_left();
}

#[test]
fn the_job_completes_after_two_aggregators_are_killed_in_a_row() {
    let faults = ["kill@aggregator,round:2", "kill@aggregator,round:2"];
    let ran = ran(Fakes::new(5), 4, &faults, None);
    let summary = &ran.summary;
    assert_eq!(summary.run.outcome, Outcome::Completed, "{}", summary.run.message);
    assert_eq!(
        (summary.run.faults_injected, summary.run.nodes_alive, summary.run.unexpected_deaths),
        (2, 3, 0)
    );
    assert_eq!(summary.run.epochs, 3);
    assert_eq!(ran.world.lock().unwrap().trained, [1, 2, 3, 4]);
    let failovers = ran.file("failovers.csv");
    assert_eq!((summary.run.failovers.count, failovers.lines().count()), (2, 3), "{failovers}");
    assert!(
        summary.run.failovers.median_ns["elected"] <= summary.run.failovers.median_ns["resumed"],
        "{failovers}"
    );
    let events = ran.file("events.jsonl");
    assert_eq!(events.matches("fault_injected").count(), 2, "{events}");
    assert!(events.contains("\"target\":1,\"how\":\"killed\",\"expected\":true"), "{events}");
}

#[test]
fn without_a_majority_the_run_ends_and_reports_surviving_checkpoints() {
    let ran = ran(Fakes::new(4), 9, &["kill@worker,round:2", "kill@aggregator,round:3"], None);
    let summary = &ran.summary;
    assert_eq!(
        (summary.run.outcome, summary.run.exit_code),
        (Outcome::NoMajority, 3),
        "{}",
        summary.run.message
    );
    assert_eq!(summary.run.nodes_alive, 2);
    // Read the last checkpoint from the fake nodes instead of hard-coding it, because on a busy machine the
    // second kill may come a round late.
    let held = ran.world.lock().unwrap().held.unwrap();
    let id = held.id;
    let digest = held.digest;
    let expected = format!(
        "no majority is left: 2 of 4 nodes alive, 3 needed; last acknowledged checkpoint: {id}, \
         digest {digest}; surviving replicas: nodes "
    );
    let replicas = format!(" have {id} (digest {digest})");
    assert!(summary.run.message.contains(&replicas), "{}", summary.run.message);
    assert!(summary.run.message.starts_with(&expected), "{}\n{expected}", summary.run.message);
    let checkpoint = summary.checkpoint.as_ref().unwrap();
    assert_eq!((checkpoint.round, checkpoint.replicas.len()), (id.round, 2));
    ran.assert_nothing_is_left();
}

#[test]
fn with_too_few_workers_for_a_round_the_run_ends() {
    let fakes = Fakes { min_fit_clients: 3, ..Fakes::new(5) };
    let ran = ran(fakes, 9, &["kill@worker,round:2", "kill@worker,round:3"], None);
    let summary = &ran.summary;
    assert_eq!(
        (summary.run.outcome, summary.run.exit_code),
        (Outcome::NoMajority, 3),
        "{}",
        summary.run.message
    );
    let expected =
        "too few workers are left to train a round: 2 of 4 workers alive, 3 needed (--min-fit-clients)";
    assert!(summary.run.message.starts_with(expected), "{}", summary.run.message);
    ran.assert_nothing_is_left();
}

#[test]
fn a_node_that_cannot_start_fails_the_run_with_its_error() {
    let ran = ran(Fakes::new(3).with(2, Quirk::FailsToStart), 2, &[], None);
    let message = &ran.summary.run.message;
    assert_eq!((ran.summary.run.outcome, ran.summary.run.exit_code), (Outcome::Failed, 1));
    assert!(message.contains("node 2 exited during startup: cannot bind 127.0.0.12:5000; see "), "{message}");
    assert!(!ran.file("events.jsonl").contains("all_ready"), "not even when the others are");
    ran.assert_nothing_is_left();
}

#[test]
fn a_node_that_is_never_ready_is_named() {
    let mut fakes = Fakes::new(3).with(3, Quirk::NeverReady);
    fakes.stuck = true;
    let ran = ran(fakes, 2, &[], None);
    assert!(
        ran.summary.run.message.starts_with("node 3 not ready after 700 ms"),
        "{}",
        ran.summary.run.message
    );
}

#[test]
fn a_stalled_run_reports_the_last_state_of_every_node() {
    let mut fakes = Fakes::new(3);
    fakes.stuck = true;
    let ran = ran(fakes, 2, &[], None);
    let message = &ran.summary.run.message;
    assert!(message.starts_with("the job made no progress for 700 ms"), "{message}");
    assert!(message.contains("\n  nodes 1, 2, 3: alive, last event: ready"), "{message}");
}

#[test]
fn a_node_that_does_not_show_the_final_checkpoint_is_named() {
    let ran = ran(Fakes::new(3).with(2, Quirk::Lags), 2, &[], None);
    let message = &ran.summary.run.message;
    assert_eq!(ran.summary.run.outcome, Outcome::Failed);
    assert!(message.starts_with("node 2 still lacked the final checkpoint after 700 ms"), "{message}");
}

/// The nodes keep the model of epoch 1@1. A rival with a higher epoch loses if it dies with its model.
#[test]
fn if_two_aggregators_complete_the_job_the_surviving_model_is_reported() {
    let rivals = [(0, 2), (1, 0), (2, 2)].map(|(counter, node)| Epoch { counter, node: NodeId(node) });
    for (rival, rival_is_first) in rivals.into_iter().flat_map(|rival| [(rival, false), (rival, true)]) {
        let fakes = Fakes { rival: Some(rival), rival_is_first, ..Fakes::new(3) };
        let ran = ran(fakes, 2, &[], None);

        let case = format!("rival {rival}, first: {rival_is_first}");
        let summary = &ran.summary;
        assert_eq!(summary.run.outcome, Outcome::Completed, "{case}: {}", summary.run.message);
        let kept = ran.world.lock().unwrap().held.unwrap().digest.to_hex();
        let checkpoint = summary.checkpoint.as_ref().unwrap();
        assert_eq!((&checkpoint.digest, checkpoint.replicas.len()), (&kept, 3), "{case}");
        assert_eq!(summary.model_digest, Some(kept), "{case}");
    }
}

#[test]
fn garbage_and_a_node_that_does_not_finish_are_survived() {
    let ran = ran(Fakes::new(3).with(1, Quirk::Garbage).with(2, Quirk::Lingers), 2, &[], None);
    assert_eq!(ran.summary.run.outcome, Outcome::Completed, "{}", ran.summary.run.message);
    assert!(ran.file("events.jsonl").contains("Segmentation fault"));
    // The killed node's last status still counts.
    let nodes = ran.file("nodes.csv");
    assert!(nodes.contains("\n2,1,did not finish in time: killed,end,2,aggregate_fit,"), "{nodes}");
    ran.assert_nothing_is_left();
}

#[test]
fn a_signal_ends_the_run_and_keeps_the_results_so_far() {
    for (stop, code) in [(Stop::Interrupt, 130), (Stop::Terminate, 143)] {
        let ran = ran(Fakes::new(3), 100_000, &[], Some(stop));
        assert_eq!(ran.summary.run.exit_code, code);
        assert!(ran.file("rounds.csv").lines().count() >= 2);
        assert!(ran.file("manifest.json").contains(&format!("\"exit_code\": {code}")));
        ran.assert_nothing_is_left();
    }
}

#[test]
fn a_node_that_dies_without_a_fault_is_counted_and_the_run_continues() {
    let fakes = Fakes::new(3);
    let mut killer = fakes.clone();
    let killing = async move {
        tokio::time::sleep(Duration::from_millis(150)).await;
        killer.kill(NodeId(3)).unwrap();
    };
    let (ran, ()) = in_virtual_time(async { tokio::join!(run(fakes, 30, &[], None), killing) });
    assert_eq!(ran.summary.run.outcome, Outcome::Completed, "{}", ran.summary.run.message);
    assert_eq!((ran.summary.run.unexpected_deaths, ran.summary.rounds_finished), (1, 30));
}

#[test]
fn a_stopped_aggregator_is_replaced_and_resumes_on_schedule_or_at_the_end() {
    for fault in ["stop@aggregator,round:2,for:100ms", "stop@aggregator,round:2"] {
        let ran = ran(Fakes::new(4), ROUNDS_WITH_A_MIDDLE, &[fault], None);
        let summary = &ran.summary;
        assert_eq!(summary.run.outcome, Outcome::Completed, "{}", summary.run.message);
        assert_eq!(
            (summary.run.faults_injected, summary.run.nodes_alive, summary.run.unexpected_deaths),
            (1, 4, 0)
        );
        assert!(summary.run.epochs > 1, "{summary:?}");
        assert!(ran.world.lock().unwrap().stopped.is_empty());
        let events = ran.file("events.jsonl");
        let count = |event: &str| events.matches(event).count();
        assert_eq!((count("fault_injected"), count("fault_repaired")), (1, 1), "{events}");
    }
}

#[test]
fn every_node_is_told_of_a_partition_and_of_its_end() {
    let ran = ran(Fakes::new(3), ROUNDS_WITH_A_MIDDLE, &["partition@aggregator,round:2"], None);
    assert_eq!(ran.summary.run.outcome, Outcome::Completed, "{}", ran.summary.run.message);
    let told = |node| ran.world.lock().unwrap().impaired[&NodeId(node)].clone();
    assert_eq!(told(1), [vec![(2, 1.0), (3, 1.0)], vec![]]);
    assert_eq!(told(2), [vec![(1, 1.0)], vec![]]);
    assert_eq!(told(3), [vec![(1, 1.0)], vec![]]);
}
