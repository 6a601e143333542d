//! Federated learning as a workload: whether the job gets on, when it is over, and what came of it.

pub(super) mod node;

use std::time::Duration;

use replication::NodeId;
use replication::settings::{Holders, Shortfall};
use schema::rows::STAGES;
use schema::stats::median;
use schema::units::{nanoseconds, show_ns};
use tokio::sync::mpsc;
use tokio::time::Instant;
use workloads::federated::{Config, EngineKind, Event};

use super::nodes_of;
use crate::cluster::{AcknowledgedPut, list};
use crate::control::{Lifecycle, NodeEvent};
use crate::meter::Usage;
use crate::progress::Progress;
use crate::record::{FailoverSummary, FinalCheckpoint, RunSummary, Sent, Summary, is_progress};
use crate::run::{self, Awake, Controller, Ending, Heard, Setup, Stop, Workload};

/// Runs the job of a trial, to its end.
///
/// # Errors
/// If it cannot be begun, or its results cannot be written.
pub(super) async fn run(
    setup: Setup,
    job: Config,
    progress: Progress,
    stops: mpsc::Receiver<Stop>,
) -> anyhow::Result<Summary> {
    let run = nodes_of(setup, progress, stops).await?;
    Box::pin(run::carry_out(run, Federated::new(job))).await
}

/// A summary with every part that one can have.
pub(super) fn full_summary() -> Summary {
    let median_ns = STAGES.iter().map(|stage| ((*stage).to_owned(), 0)).collect();
    let failovers = FailoverSummary { median_ns, ..FailoverSummary::default() };
    let run = RunSummary { failovers, ..RunSummary::default() };
    Summary { run, checkpoint: Some(FinalCheckpoint::default()), ..Summary::default() }
}

/// How far a job has come. Times are spent awake, since the run began.
#[derive(Debug)]
pub(crate) struct Federated {
    job: Config,
    awake: Option<Awake>,
    /// When something was last heard of the job.
    heard: Duration,
    /// Rounds that were started since then.
    attempts: u32,
    /// When the job completed, or bytes last moved after that.
    completed: Option<Duration>,
}

impl Workload for Federated {
    type Summary = Summary;

    async fn follow(&mut self, run: &mut Controller) -> anyhow::Result<Ending> {
        run.start_nodes()?;
        loop {
            let was_ready = run.start_ns.is_some();
            match run.step().await? {
                Heard::Stop(stop) => return Ok(Ending::Stopped(stop)),
                Heard::Event { event, .. } => {
                    if let Some(ending) = self.observe(run, &event)? {
                        return Ok(ending);
                    }
                }
                Heard::Nothing => {}
            }
            if run.start_ns.is_some() && !was_ready {
                self.heard = self.now();
            }
            if let Some(ending) = self.judge(run) {
                return Ok(ending);
            }
        }
    }

    fn summary(&mut self, run: &Controller, ending: &Ending) -> Summary {
        let (plan, cluster) = (&run.trial.plan, &run.cluster);
        let last = cluster.finished.values().next_back();
        let (hand_overs, take_overs) = (run.leaderless.hand_overs_ns(), run.leaderless.take_overs_ns());
        let message = in_words(run, &self.job, ending);
        Summary {
            run: run.summary(ending, message),
            level: plan.level(),
            rounds: self.job.rounds,
            rounds_before: cluster.rounds_before,
            rounds_finished: cluster.own_rounds().len() as u64,
            checkpoint: final_checkpoint(run),
            loss: last.and_then(|round| round.loss),
            accuracy: last.and_then(|round| round.accuracy),
            checkpoint_bytes: cluster.puts.last().map(|put| put.bytes),
            put_ns_median: median(&cluster.puts.iter().map(|put| put.put_ns).collect::<Vec<_>>()),
            round_ns_median: median(
                &cluster.own_rounds().iter().map(|round| round.round_ns).collect::<Vec<_>>(),
            ),
            hand_overs: hand_overs.len() as u64,
            hand_over_ns_median: median(&hand_overs),
            take_overs: take_overs.len() as u64,
            take_over_ns_median: median(&take_overs),
            synthetic_data: self.job.data.is_none() && self.job.engine != EngineKind::None,
            ..Summary::default()
        }
    }

    fn finish(&mut self, run: &Controller, summary: &mut Summary) -> anyhow::Result<()> {
        let cluster = &run.cluster;
        let lives = cluster.lives();
        let sent: Sent =
            lives.iter().map(|(_, view)| Sent::during_job(view.begin.as_ref(), view.status.as_ref())).sum();
        let (size, rounds) = (summary.checkpoint_bytes.unwrap_or(0), cluster.own_rounds().len() as u64);
        let checkpoints = cluster.puts.len() as u64;
        summary.learning_sent_bytes = sent.learning_bytes;
        summary.replication_sent_bytes = sent.replication_bytes;
        summary.learning_ws_per_round = per(sent.learning_bytes, rounds * run.trial.plan.workers() * size);
        summary.replication_s_per_checkpoint = per(sent.replication_bytes, checkpoints * size);
        let usages = || lives.iter().filter_map(|(_, view)| view.status.as_ref()).map(|status| status.usage);
        let per_checkpoint = |of: fn(Usage) -> u64| usages().map(of).sum::<u64>().checked_div(checkpoints);
        summary.hash_ns_per_checkpoint = per_checkpoint(|usage| usage.work.hash_ns);
        summary.encode_ns_per_checkpoint = per_checkpoint(|usage| usage.work.encode_ns);
        summary.decode_ns_per_checkpoint = per_checkpoint(|usage| usage.work.decode_ns);
        Ok(())
    }
}

impl Federated {
    pub(crate) fn new(job: Config) -> Self {
        Self { job, awake: None, heard: Duration::ZERO, attempts: 0, completed: None }
    }

    fn now(&mut self) -> Duration {
        let now = Instant::now();
        self.awake.get_or_insert_with(|| Awake::since(now)).at(now)
    }

    /// Takes note of an event; returns how the run ends, if it does.
    fn observe(&mut self, run: &mut Controller, event: &NodeEvent) -> anyhow::Result<Option<Ending>> {
        if is_progress(event) {
            (self.heard, self.attempts) = (self.now(), 0);
        }
        match event {
            NodeEvent::Federated(Event::RoundStarted { .. }) => self.attempts += 1,
            // The transfers of a round that is repeated again and again are no progress.
            NodeEvent::Node(Lifecycle::Transferring) if self.attempts <= 2 => {
                self.heard = self.now();
                self.completed = self.completed.map(|_| self.heard);
            }
            NodeEvent::Federated(Event::JobFailed { reason, .. }) => {
                return Ok(Some(Ending::Failed(reason.clone())));
            }
            NodeEvent::Federated(Event::Completed { .. }) if self.completed.is_none() => {
                self.completed = Some(self.now());
                run.ask_all();
            }
            // The aggregator has told by itself; a worker that is killed later has been asked here.
            NodeEvent::Federated(Event::RoundFinished { .. }) => run.ask_all(),
            _ => {}
        }
        if self.completed.is_some() {
            run.repair()?;
        }
        Ok(None)
    }

    /// Whether the run is over, and why.
    fn judge(&mut self, run: &Controller) -> Option<Ending> {
        let now = self.now();
        if let Some(completed) = self.completed {
            return judge_settling(run, now.saturating_sub(completed));
        }
        if let Some(failure) = run.start_failure() {
            return Some(Ending::Failed(failure));
        }
        if let Some(shortfall) = shortfall(run) {
            return Some(Ending::TooFewNodes(shortfall));
        }
        if run.start_ns.is_some() && now.saturating_sub(self.heard) > run.timeouts.stall {
            let stall = show_ns(nanoseconds(run.timeouts.stall));
            let states = run.cluster.describe();
            return Some(Ending::Failed(format!("nothing was heard of the job for {stall}{states}")));
        }
        None
    }
}

/// What keeps anything more from being acknowledged, if something does.
fn shortfall(run: &Controller) -> Option<Shortfall> {
    let (plan, membership) = (&run.trial.plan, run.cluster.membership());
    plan.backend.shortfall(&membership).or_else(|| {
        plan.shortfall_of_workers(&membership)
            .filter(|_| run.replacing.is_empty() && !run.timeline.awaits_newcomers())
    })
}

/// Whether the nodes that have to show the final checkpoint do, so long `since` the last round.
fn judge_settling(run: &Controller, since: Duration) -> Option<Ending> {
    let lagging = run.cluster.lagging(&run.trial.plan.backend.rules().holders(&run.cluster.membership()));
    if run.cluster.alive().is_empty()
        && let Some(shortfall) = shortfall(run)
    {
        return Some(Ending::TooFewNodes(shortfall));
    }
    if lagging.is_empty() {
        return Some(Ending::Completed);
    }
    (since > run.timeouts.settle).then(|| {
        let (settle, states) = (show_ns(nanoseconds(run.timeouts.settle)), run.cluster.describe());
        let lagging = list(&lagging);
        Ending::Failed(format!("{settle} after the last round {lagging} did not show its checkpoint{states}"))
    })
}

fn in_words(run: &Controller, job: &Config, ending: &Ending) -> String {
    let cluster = &run.cluster;
    match ending {
        Ending::Completed => {
            let rounds = job.rounds;
            let plan = &run.trial.plan.backend;
            if cluster.last.is_none() {
                return format!("{rounds} rounds are finished; nothing is stored");
            }
            let alive = cluster.alive();
            let held_by = match plan.rules().holders(&cluster.membership()) {
                Holders::Nodes(_) if !plan.description().elects => "the aggregator has".into(),
                Holders::Nodes(nodes) if nodes == alive => format!("all {} living nodes have", alive.len()),
                Holders::Nodes(nodes) => format!("all {} living voters have", nodes.len()),
                Holders::AnyOf(count) => format!("at least {count} living nodes have"),
            };
            format!("{rounds} rounds are acknowledged; {held_by} the final checkpoint")
        }
        Ending::TooFewNodes(shortfall) => {
            let words = format!("{shortfall}; {}; {}", acknowledged(run), holdings(run));
            let failed = cluster.unexpectedly_gone().into_iter();
            let mut failed = failed.filter_map(|(node, view)| Some((node, view.failure.as_ref()?)));
            match failed.next() {
                Some((node, reason)) => format!("{words}; node {node} ended by itself: {reason}"),
                None => words,
            }
        }
        Ending::Failed(reason) => reason.clone(),
        Ending::Stopped(stop) => {
            let rounds = cluster.own_rounds().len();
            format!("ended by {stop} after {rounds} finished rounds; {}", acknowledged(run))
        }
    }
}

fn acknowledged(run: &Controller) -> String {
    match run.cluster.acknowledged() {
        Some(AcknowledgedPut { held, .. }) => {
            format!("acknowledged last: {}, digest {}", held.id, held.digest)
        }
        None => "no checkpoint was acknowledged".into(),
    }
}

fn holdings(run: &Controller) -> String {
    let holdings = run.cluster.holdings();
    if holdings.is_empty() {
        return "no survivor told of a checkpoint".into();
    }
    let words = holdings
        .iter()
        .map(|(held, nodes)| format!("{} (digest {}) is on {}", held.id, held.digest, list(nodes)));
    format!("among the survivors {}", words.collect::<Vec<_>>().join(", "))
}

/// The final checkpoint; else the newest that was acknowledged or that a survivor holds.
fn final_checkpoint(run: &Controller) -> Option<FinalCheckpoint> {
    let cluster = &run.cluster;
    let holdings = cluster.holdings();
    let acknowledged = cluster.acknowledged().map(|put| put.held);
    let survivors = holdings.first().map(|(held, _)| *held);
    let newest = acknowledged.into_iter().chain(survivors).max_by_key(|held| (held.id.round, held.id.phase));
    let held = cluster.last.or(newest)?;
    let holders = holdings.into_iter().find(|(other, _)| *other == held).map(|(_, nodes)| nodes);
    Some(FinalCheckpoint {
        round: held.id.round,
        phase: held.id.phase.to_string(),
        epoch_counter: held.id.epoch.counter,
        epoch_node: held.id.epoch.node.0,
        digest: held.digest.to_hex(),
        holders: holders.unwrap_or_default().iter().map(|node: &NodeId| node.0).collect(),
    })
}

/// How often `unit` is in `bytes`; none where there is no unit.
fn per(bytes: u64, unit: u64) -> Option<f64> {
    (unit > 0).then(|| bytes as f64 / unit as f64)
}
