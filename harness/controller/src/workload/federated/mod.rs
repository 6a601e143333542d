//! The controller side of federated learning: tracks the job's progress, decides when it is over, and
//! summarizes it.

mod curve;
mod evaluation;
mod history;
mod steps;

use std::collections::BTreeMap;
use std::time::Duration;

use node::control::{HeldCheckpoint, Lifecycle, NodeEvent};
use node::flower_memory::FlowerMemory;
use node::meter::Usage;
use replication::config::StorageMedium;
use replication::event::{AdmissionState, StoreEvent};
use replication::protocol::{Replicas, Shortfall};
use replication::{CheckpointId, Digest, Epoch, NodeId, Phase};
use schema::fault::Kind;
use schema::plan::WorkloadPlan;
use schema::plan::workload::flower::Flower;
use schema::rows::Round;
use schema::units::{nanoseconds, show_ns};
use stats::median;
use tokio::sync::mpsc;
use tokio::time::Instant;
use workloads::federated::{Config, EngineKind, Event, MISSED_DEADLINE};

use self::curve::{Curve, FinalModel, discard_undone_rounds};
use self::evaluation::Evaluation;
use self::history::History;
use self::steps::Steps;
use super::nodes_of;
use crate::cluster::{AcknowledgedPut, is_same, list};
use crate::progress::Progress;
use crate::record::cost::Totals;
use crate::record::{FinalCheckpoint, Sent, Summary};
use crate::run::{self, Awake, Controller, Ending, Setup, Step, Stop, Workload};

/// Runs the job of a trial to completion.
///
/// # Errors
/// If the run cannot be started or its results cannot be written.
pub(super) async fn run(
    setup: Setup,
    job: Config,
    progress: Progress,
    stops: mpsc::Receiver<Stop>,
) -> anyhow::Result<Summary> {
    let clients = setup.clients.clone();
    let mut run = nodes_of(setup, progress, stops).await?;
    let trains = job.engine != EngineKind::None;
    let evaluation = trains.then(|| Evaluation::prepare(&mut run, clients)).transpose()?;
    Box::pin(run::carry_out(run, Federated { evaluation, ..Federated::new(job) })).await
}

/// A job fails after this many failovers within one round. Each failover restarts the round, so without this
/// limit the job could run for ever.
const MAX_FAILOVERS_PER_ROUND: u32 = 30;

/// An aggregator's report that it has completed the job. After a failover or a partition there can be several.
#[derive(Debug, Clone, Copy)]
struct Completion {
    epoch: Epoch,
    checkpoint: Option<HeldCheckpoint>,
    /// The digest of the model, which in some profiles is not that of the checkpoint.
    model: Digest,
    at: Instant,
}

/// The progress of a job. Times count from the start of the run and exclude time spent suspended.
#[derive(Debug)]
pub(crate) struct Federated {
    job: Config,
    awake: Option<Awake>,
    steps: Steps,
    /// When the job last made progress.
    last_progress: Duration,
    /// When the job last made progress other than by a transfer.
    last_step: Duration,
    /// Number of attempts since the job last made progress. An attempt is the start of a round, or a try to
    /// rebuild a node's lost store that fails because too few other stores are intact.
    attempts: u32,
    /// The highest finished round.
    newest_round: u64,
    /// Number of aggregators that have taken over since `newest_round` was first finished.
    aggregators: u32,
    /// When the job completed or, if later, when a checkpoint was last in transfer or a later aggregator at work.
    completed: Option<Duration>,
    /// When all nodes were ready.
    started: Option<Instant>,
    /// When the first aggregator took up the job.
    first_led: Option<Instant>,
    completions: Vec<Completion>,
    /// The model of the final checkpoint. Set with the summary, while the nodes still say what they hold.
    final_model: Option<FinalModel>,
    /// The traffic totals after each round that finished before the first fault.
    round_ends: Vec<Totals>,
    /// The status request whose answers will give the next entry of `round_ends`, and the number of checkpoints
    /// when it was sent.
    awaited_totals: Option<(u64, u64)>,
    /// The traffic totals at the first fault.
    before_fault: Option<Totals>,
    /// For each round, the time from its averaging until its checkpoint was acknowledged.
    unsafe_ns: Vec<u64>,
    /// Number of updates that rounds went without, because of their deadline.
    late_updates: u64,
    history: History,
    curve: Curve,
    /// `None` if nothing is trained, or a Flower app evaluates its model itself.
    evaluation: Option<Evaluation>,
    /// The digest of the model after each finished round.
    models: BTreeMap<u64, Digest>,
}

impl Workload for Federated {
    type Summary = Summary;

    async fn follow(&mut self, run: &mut Controller) -> anyhow::Result<Ending> {
        run.start_nodes()?;
        loop {
            let was_ready = run.start_ns.is_some();
            match run.step().await? {
                Step::Stop(stop) => return Ok(Ending::Stopped(stop)),
                Step::Event { event, .. } => {
                    if let Some(ending) = self.observe(run, &event)? {
                        return Ok(ending);
                    }
                }
                Step::Nothing => {}
            }
            if run.start_ns.is_some() && !was_ready {
                self.last_progress = self.now();
                self.started = Some(Instant::now());
            }
            self.record_round_end(run);
            if self.before_fault.is_none() && run.has_injected() {
                self.before_fault = Some(totals(run));
            }
            if let Some(ending) = self.judge(run) {
                return Ok(ending);
            }
        }
    }

    async fn afterwards(&mut self, run: &mut Controller, ending: &Ending) -> anyhow::Result<Option<Stop>> {
        let Some(evaluation) = &mut self.evaluation else { return Ok(None) };
        // SIGKILL may follow soon.
        if *ending == Ending::Stopped(Stop::Terminate) {
            evaluation.hurry();
        }
        evaluation.catch_up(run).await
    }

    fn summary(&mut self, run: &Controller, ending: &Ending) -> Summary {
        let plan = &run.trial.plan;
        let cluster = &run.cluster;
        let leadership_transfers = run.leaderless.leadership_transfers_ns();
        let crash_failovers = run.leaderless.crash_failovers_ns();
        let mut message = describe_ending(run, &self.job, ending);
        if let lost @ 1.. = self.history.reported_losses() {
            message += &format!("; the job lost {lost} of its checkpoints with all their holders");
        }
        if let late @ 1.. = self.late_updates {
            message += &format!("; {late} of the updates missed --round-deadline");
        }

        let completion = self.final_completion(run);
        self.final_model =
            completion.and_then(|it| Some(FinalModel { epoch: it.checkpoint?.id.epoch, digest: it.model }));
        Summary {
            run: run.summary(ending, message),
            level: plan.level(),
            rounds: self.job.rounds,
            rounds_before: cluster.rounds_before,
            rounds_finished: cluster.own_rounds().len() as u64,
            checkpoint: final_checkpoint(run),
            target_accuracy: self.job.target_accuracy,
            checkpoint_bytes: cluster.puts.last().map(|put| put.bytes),
            put_ns_median: median(&cluster.puts.iter().map(|put| put.put_ns).collect::<Vec<_>>()),
            unsafe_ns_median: median(&self.unsafe_ns),
            round_ns_median: median(
                &cluster.own_rounds().iter().map(|round| round.round_ns).collect::<Vec<_>>(),
            ),
            leadership_transfers: leadership_transfers.len() as u64,
            leadership_transfer_ns_median: median(&leadership_transfers),
            crash_failovers: crash_failovers.len() as u64,
            crash_failover_ns_median: median(&crash_failovers),
            job_ns: completion.and_then(|completion| self.job_ns_at(completion.at)),
            repeated_ns: run.failovers.repeated_ns(),
            retrained_ns: run.failovers.retrained_ns(),
            checkpoints_lost: self.history.lost(cluster.last().map(|last| last.id)),
            quorum_loss: run.quorum_loss.clone().filter(|_| !cluster.completed),
            ..Summary::default()
        }
    }

    fn finish(&mut self, run: &Controller, summary: &mut Summary) -> anyhow::Result<()> {
        let cluster = &run.cluster;
        let incarnations = cluster.incarnations();
        let sent: Sent = incarnations
            .iter()
            .map(|(_, view)| Sent::during_job(view.begin.as_ref(), view.status.as_ref()))
            .sum();
        let size = summary.checkpoint_bytes.unwrap_or(0);
        let rounds = cluster.own_rounds().len() as u64;
        let checkpoints = cluster.puts.len() as u64;
        let duration = Duration::from_nanos(summary.run.elapsed_ns.saturating_sub(run.start_ns.unwrap_or(0)));
        summary.learning_sent_bytes = sent.learning_bytes;
        summary.replication_sent_bytes = sent.replication_bytes;
        if nodes_count_the_traffic(run) {
            let mut cost = totals(run).cost(duration, self.undisturbed(), summary.run.faults_injected);
            cost.idle_bytes_per_s.take_if(|_| run.trial.plan.system().is_some());
            summary.cost = Some(cost);
            summary.learning_ws_per_round =
                per(sent.learning_bytes, rounds * (run.trial.plan.initial_members - 1) * size);
            summary.busiest_node_bytes_per_round = totals(run).busiest_sender_bytes.checked_div(rounds);
            summary.replication_s_per_checkpoint = per(sent.replication_bytes, checkpoints * size);
        }
        let usages =
            || incarnations.iter().filter_map(|(_, view)| view.status.as_ref()).map(|status| status.usage);
        let per_checkpoint = |of: fn(Usage) -> u64| usages().map(of).sum::<u64>().checked_div(checkpoints);
        summary.hash_ns_per_checkpoint = per_checkpoint(|usage| usage.work.hash_ns);
        summary.encode_ns_per_checkpoint = per_checkpoint(|usage| usage.work.encode_ns);
        summary.decode_ns_per_checkpoint = per_checkpoint(|usage| usage.work.decode_ns);
        if matches!(run.trial.plan.workload, WorkloadPlan::Flower(_)) {
            let statuses = incarnations.iter().filter_map(|(_, view)| view.status.as_ref());
            summary.flower = statuses.map(|status| status.flower_memory).reduce(FlowerMemory::max);
        }
        self.write_curve(run, summary)
    }
}

impl Federated {
    pub(crate) fn new(job: Config) -> Self {
        Self {
            job,
            awake: None,
            last_progress: Duration::ZERO,
            last_step: Duration::ZERO,
            attempts: 0,
            newest_round: 0,
            aggregators: 0,
            completed: None,
            started: None,
            first_led: None,
            completions: Vec::new(),
            steps: Steps::default(),
            final_model: None,
            round_ends: Vec::new(),
            awaited_totals: None,
            before_fault: None,
            unsafe_ns: Vec::new(),
            late_updates: 0,
            history: History::default(),
            curve: Curve::default(),
            evaluation: None,
            models: BTreeMap::new(),
        }
    }

    fn job_ns_at(&self, moment: Instant) -> Option<u64> {
        Some(nanoseconds(moment.saturating_duration_since(self.started.max(self.first_led)?)))
    }

    /// Returns the first report that the job has completed with its final checkpoint.
    fn final_completion(&self, run: &Controller) -> Option<Completion> {
        let last = run.cluster.last();
        let is_final = |it: &Completion| it.checkpoint.zip(last).is_none_or(|(own, last)| is_same(own, last));
        self.completions.iter().copied().find(is_final)
    }

    /// Completes rounds.csv, and adds to `summary` what the model has learned.
    fn write_curve(&mut self, run: &Controller, summary: &mut Summary) -> anyhow::Result<()> {
        self.curve.record_traffic(|_| true, || totals(run).all_bytes());
        let mut rows = run.recorder.round_rows.clone();
        if let Some(evaluation) = &self.evaluation {
            rows.iter_mut().for_each(|row| evaluation.fill_in(row));
        }
        summary.synthetic_data = match &run.trial.plan.workload {
            WorkloadPlan::Flower(flower) => flower.app.is_built_in(),
            _ => self.evaluation.as_ref().is_some_and(Evaluation::is_synthetic),
        };

        let invalid_accuracy = self.curve.invalid_accuracy(&rows);
        let mut rows = self.curve.complete(rows, self.final_model);
        if self.completed.is_none() {
            discard_undone_rounds(&mut rows);
        }
        if !nodes_count_the_traffic(run) {
            rows.iter_mut().for_each(|row| row.job_bytes = None);
        }
        let counting = rows.iter().filter(|row| row.counts == Some(true) && row.round <= self.job.rounds);

        if let Some(last) = counting.clone().max_by_key(|row| row.round) {
            summary.loss = last.loss;
            summary.accuracy = last.accuracy;
            summary.model_digest = (self.job.engine != EngineKind::None).then(|| last.digest.clone());
        }
        // A resumed run does not know what the earlier rounds have cost. A model that was lost before its
        // evaluation may have been the first to reach the target.
        let is_unknown = |row: &Round| self.evaluation.is_some() && row.accuracy.is_none();
        if let Some(target) = self.job.target_accuracy
            && summary.rounds_before == 0
            && let Some(first) = counting
                .filter(|row| row.accuracy >= Some(target) || is_unknown(row))
                .min_by_key(|row| row.round)
            && !is_unknown(first)
        {
            summary.to_target_ns = first.job_ns;
            summary.to_target_bytes = first.job_bytes;
        }
        if let Some(value) = invalid_accuracy {
            run.progress.warn(&format!(
                "the accuracy of {value} is left out; report a share from 0 to 1, or choose another --metric"
            ));
        } else if let WorkloadPlan::Flower(flower) = &run.trial.plan.workload
            && let Some(metric) = flower.metric.as_ref().filter(|_| summary.accuracy.is_none())
        {
            run.progress.warn(&format!("--metric {metric}: no evaluation of the last round has reported it"));
        }
        run.recorder.table("rounds.csv", &rows)
    }

    /// Returns the traffic from which the normal cost of a checkpoint is computed, or `None` if there was no
    /// fault. Round 1 is left out if possible, because a checkpoint reaches the last replicas during the next
    /// round, so round 1 carries less than one checkpoint's traffic.
    fn undisturbed(&self) -> Option<Totals> {
        let before_fault = self.before_fault?;
        let [first, .., last] = self.round_ends[..] else { return Some(before_fault) };
        Some(last.since(first).unwrap_or(before_fault))
    }

    /// Records the traffic totals of the last finished round, once the nodes have reported them.
    fn record_round_end(&mut self, run: &Controller) {
        let is_answered = |request| {
            run.cluster
                .nodes()
                .all(|(node, _)| run.cluster.has_answered(node, request) || run.timeline.is_disabled(node))
        };
        self.curve.record_traffic(is_answered, || totals(run).all_bytes());

        let Some((request, checkpoints)) = self.awaited_totals else { return };
        if is_answered(request) {
            let totals = Totals::of(&run.cluster.incarnations(), checkpoints);
            self.round_ends.push(totals);
            // A fault at the end of the round strikes before the answers arrive.
            self.before_fault = self.before_fault.and(Some(totals));
            self.awaited_totals = None;
        }
    }

    fn now(&mut self) -> Duration {
        let now = Instant::now();
        self.awake.get_or_insert_with(|| Awake::since(now)).at(now)
    }

    /// Records an event. Returns the run's outcome if the event ends the run, and `None` otherwise.
    fn observe(&mut self, run: &mut Controller, event: &NodeEvent) -> anyhow::Result<Option<Ending>> {
        if self.steps.is_progress(event) {
            self.last_progress = self.now();
            self.last_step = self.now();
            self.attempts = 0;
        }

        match event {
            NodeEvent::Federated(Event::RoundStarted { round, workers, .. }) => {
                self.attempts += 1;
                // Workers that were not selected for the first round do not report `JobBegun`. Ask for their
                // status now, to get a baseline from which to measure their traffic.
                if *round == 1 && u64::from(*workers) < run.trial.plan.workers() {
                    run.ask_all();
                }
            }
            NodeEvent::Store(StoreEvent::Admission { state: AdmissionState::NoQuorum { .. } }) => {
                self.attempts += 1;
            }
            // An ongoing transfer normally counts as progress. It does not if a round or the rebuilding of a
            // lost store keeps being retried, or if the run has Byzantine nodes, which can prolong a transfer
            // for ever. Nor does it once no real network could have needed so long, or once aggregators keep
            // starting over.
            NodeEvent::Node(Lifecycle::Transferring)
                if self.attempts <= 2
                    && self.aggregators <= MAX_FAILOVERS_PER_ROUND
                    && !has_byzantine_nodes(run)
                    && self.now().saturating_sub(self.last_step) < longest_transfer(run) =>
            {
                self.last_progress = self.now();
                self.completed = self.completed.map(|_| self.last_progress);
            }
            NodeEvent::Node(Lifecycle::Evaluated { round, is_central, accuracy }) => {
                self.curve.evaluated(*round, *is_central, *accuracy);
            }
            NodeEvent::Federated(Event::JobFailed { reason, .. }) => {
                return Ok(Some(Ending::Failed(reason.clone())));
            }
            &NodeEvent::Federated(Event::Completed { epoch, last, digest, .. }) => {
                self.completions.push(Completion {
                    epoch,
                    checkpoint: last,
                    model: digest,
                    at: Instant::now(),
                });
                if self.completed.is_none() {
                    self.completed = Some(self.now());
                    // Restart the killed nodes now, so that the traffic of their recovery is included in the
                    // run's cost.
                    run.expedite_restarts();
                    run.ask_all();
                }
            }
            NodeEvent::Federated(Event::Restored { epoch, from, digest }) => {
                self.first_led.get_or_insert_with(Instant::now);
                // Fail the run if the restored model is really that of another round. Check this only with
                // Byzantine nodes, because otherwise two rounds just happened to produce the same model.
                if let Some(id) = from.filter(|_| has_byzantine_nodes(run))
                    && let Some(round) = other_round_of(&self.models, id, *digest)
                {
                    let reason = format!("the model of round {round} was restored as checkpoint {id}");
                    return Ok(Some(Ending::Failed(format!(
                        "a falsified checkpoint was accepted: {reason}"
                    ))));
                }
                self.history.restored(*epoch, *from);
            }
            NodeEvent::Federated(Event::CheckpointPut { id, .. }) if id.slot.is_state() => {
                self.history.put(*id)
            }
            NodeEvent::Federated(Event::WorkerFailed { reason, .. }) if reason == MISSED_DEADLINE => {
                self.late_updates += 1;
            }
            NodeEvent::Federated(Event::RoundFinished {
                round, fit_workers: 1.., fit_examples: 0, ..
            }) if self.job.client.is_some() => {
                return Ok(Some(Ending::Failed(format!(
                    "round {round}: every fit() returned 0 as its number of examples, so no update has a weight in \
                     the average; return the size of the training set"
                ))));
            }
            NodeEvent::Store(StoreEvent::AcknowledgedLate { id }) => self.history.late_put(*id),
            NodeEvent::Store(StoreEvent::CheckpointLost { id }) => self.history.report_loss(*id),
            // After each round, ask all nodes for their status, so that a worker's traffic is known even if
            // the worker is killed later. The aggregator reports its status by itself.
            NodeEvent::Federated(Event::RoundFinished { round, digest, unsafe_ns, .. }) => {
                self.unsafe_ns.extend(*unsafe_ns);
                self.models.insert(*round, *digest);
                // Only a higher round resets the failover count, because each new aggregator reports the
                // round that it resumed from as finished again.
                if *round > self.newest_round {
                    self.newest_round = *round;
                    self.aggregators = 0;
                }
                run.ask_all();
                self.curve.finished(self.job_ns_at(Instant::now()), run.requests.last_id());
                if self.before_fault.is_none() {
                    self.awaited_totals = Some((run.requests.last_id(), run.cluster.puts.len() as u64));
                }
                if let Some(evaluation) = &mut self.evaluation {
                    evaluation.finished(run, *round, *digest)?;
                }
            }
            NodeEvent::Federated(Event::Serving { .. }) => self.aggregators += 1,
            _ => {}
        }
        if self.completed.is_some() {
            run.repair()?;
        }
        Ok(None)
    }

    /// Fails a job that has reached its last round, if its store has lost checkpoints that it promises to keep.
    /// It does not promise to keep those whose holders have all failed.
    fn judge_losses(&self, run: &Controller) -> Ending {
        let plan = &run.trial.plan;
        let resumes = !matches!(plan.level(), 0 | 2);
        let promises_to_keep = resumes && plan.backend.rules().is_partition_safe(plan.initial_members);
        let lost = self.history.lost(run.cluster.last().map(|last| last.id));
        if lost == self.history.reported_losses() || !promises_to_keep {
            return Ending::Completed;
        }
        Ending::Failed(format!(
            "the job reached its last round, but lost {lost} of its acknowledged checkpoints"
        ))
    }

    /// Returns whether the job goes on although it has completed, under a later aggregator that still makes
    /// progress. After a partition, that one may have to repeat rounds, which can outlast the settling timeout.
    fn is_continued(&self, run: &Controller, now: Duration) -> bool {
        let newest_epoch = self.completions.iter().map(|completion| completion.epoch).max();
        newest_epoch.is_some_and(|epoch| run.cluster.aggregator > Some(epoch))
            && now.saturating_sub(self.last_progress) <= run.timeouts.stall
            && self.aggregators <= MAX_FAILOVERS_PER_ROUND
    }

    /// Returns why the run has ended, or `None` if it continues.
    fn judge(&mut self, run: &Controller) -> Option<Ending> {
        let now = self.now();
        if self.is_continued(run, now) {
            self.completed = Some(now);
        }
        if let Some(completed) = self.completed {
            let since = now.saturating_sub(completed);
            // A Flower app evaluates a round after it is stored.
            if self.curve.awaits_evaluation(self.job.rounds) && since < run.timeouts.settle {
                return None;
            }
            return match judge_settling(run, since)? {
                Ending::Completed => Some(self.judge_losses(run)),
                ending => Some(ending),
            };
        }
        if let Some(failure) = run.start_failure() {
            return Some(Ending::Failed(failure));
        }
        // Nodes that were killed together exit one by one, and must not be counted as alive.
        if let Some(shortfall) = shortfall(run).filter(|_| !run.awaits_exits()) {
            return Some(Ending::TooFewNodes(shortfall));
        }
        if self.aggregators > MAX_FAILOVERS_PER_ROUND {
            return Some(Ending::Failed(format!(
                "no round finished during {MAX_FAILOVERS_PER_ROUND} failovers{}; use an --election-timeout that outlasts the network's outages",
                fixed_timers(run)
            )));
        }
        if run.start_ns.is_some() && now.saturating_sub(self.last_progress) > run.timeouts.stall {
            if let Some(shortfall) = shortfall_without_newcomers(run) {
                return Some(Ending::TooFewNodes(shortfall));
            }
            let stall = show_ns(nanoseconds(run.timeouts.stall));
            return Some(Ending::Failed(format!(
                "the job made no progress for {stall}{}",
                self.stall_cause(run)
            )));
        }
        None
    }

    /// Returns the end of the message of a stalled run: the cause if it is known, and else the nodes' states.
    fn stall_cause(&self, run: &Controller) -> String {
        if let Some(loss) = &run.quorum_loss {
            let waiting = run.cluster.nodes().filter(|(_, view)| view.awaits_refill).map(|(node, _)| node);
            let refills = match &waiting.collect::<Vec<_>>()[..] {
                [] => String::new(),
                waiting => format!("; too few stores are intact to refill {}", list(waiting)),
            };
            return format!(": the quorum was lost {loss}{refills}");
        }

        let Config { fit_time, seed, round_deadline_ms, min_fit_clients, aggregator_trains, .. } = &self.job;
        let round = run.cluster.round;
        let aggregator = run.cluster.aggregator.map(|epoch| epoch.node);
        let mut workers = run.cluster.running();
        workers.retain(|node| *aggregator_trains || Some(*node) != aggregator);
        let is_late =
            |node: &NodeId| fit_time.sample_ms(*seed, run.device(*node), round, 0) >= *round_deadline_ms;
        let (late, in_time): (Vec<NodeId>, Vec<NodeId>) = workers.into_iter().partition(is_late);
        if !late.is_empty() && in_time.len() < *min_fit_clients as usize {
            return format!(
                ": round {round} needs {min_fit_clients} results (--min-fit-clients), but the --fit-time of {} \
                 exceeds --round-deadline",
                list(&late)
            );
        }
        fixed_timers(run) + &run.cluster.describe()
    }
}

/// Names the timers for an error message if the user has fixed them, because they may not suit the network.
fn fixed_timers(run: &Controller) -> String {
    let settings = &run.trial.plan.backend;
    if settings.common.adaptive_heartbeat || !settings.description().elects {
        return String::new();
    }
    format!(" with fixed timers ({}; leave them out so that they adapt)", settings.common.timers())
}

/// Returns a description of the missing nodes if too few are alive for the job to continue, otherwise `None`.
fn shortfall(run: &Controller) -> Option<Shortfall> {
    let plan = &run.trial.plan;
    let membership = run.cluster.membership();
    plan.backend.shortfall(&membership).or_else(|| {
        plan.shortfall_of_workers(&membership)
            .or_else(|| plan.backend.shortfall_of_holders(&membership))
            .filter(|_| !run.awaits_replacements() && !run.timeline.awaits_newcomers())
    })
}

/// Like [`shortfall`], for a job that has stalled: the nodes that have not joined by now never will.
fn shortfall_without_newcomers(run: &Controller) -> Option<Shortfall> {
    let plan = &run.trial.plan;
    let membership = run.cluster.confirmed_membership();
    plan.backend
        .shortfall(&membership)
        .or_else(|| plan.shortfall_of_workers(&membership))
        .or_else(|| plan.backend.shortfall_of_holders(&membership))
}

/// Decides whether the run can end after its last round. Returns the outcome once all required replicas have
/// the final checkpoint or waiting for them has failed, and `None` until then. `since` is the time since the
/// last round.
fn judge_settling(run: &Controller, since: Duration) -> Option<Ending> {
    let settings = &run.trial.plan.backend;
    let membership = run.cluster.membership();
    let lagging = run.cluster.lagging(&settings.replicas(&membership));
    if run.cluster.alive().is_empty()
        && let Some(shortfall) = shortfall(run)
    {
        return Some(Ending::TooFewNodes(shortfall));
    }
    if lagging.is_empty() {
        // The job is complete, but the run continues while the backend is still spreading the checkpoint or
        // restoring its fault tolerance, because that traffic is part of its cost.
        let is_spreading = !run.cluster.lagging(&settings.eventual_replicas(&membership)).is_empty();
        let is_busy = is_spreading || settings.rules().is_repairing(&membership);
        return (!is_busy || since > run.timeouts.settle).then_some(Ending::Completed);
    }
    (since > run.timeouts.settle).then(|| {
        let settle = show_ns(nanoseconds(run.timeouts.settle));
        let states = run.cluster.describe();
        let lagging = list(&lagging);
        Ending::Failed(format!("{lagging} still lacked the final checkpoint after {settle}{states}"))
    })
}

/// Detects a mislabelled checkpoint. If the model with `digest` was produced by another round than checkpoint
/// `id` claims, returns that other round.
fn other_round_of(models: &BTreeMap<u64, Digest>, id: CheckpointId, digest: Digest) -> Option<u64> {
    let claimed = id.round.saturating_sub((id.phase == Phase::ConfigureFit).into());
    let (round, _) = models.iter().find(|(_, model)| **model == digest)?;
    (models.get(&claimed) != Some(&digest)).then_some(*round)
}

/// Returns a generous bound for the transfers between two steps of the job: ten stall timeouts, and the time that
/// one copy of the model for each node takes at 8 kbit/s.
fn longest_transfer(run: &Controller) -> Duration {
    let plan = &run.trial.plan;
    let bytes = plan.job().map_or(0, |job| job.parameter_bytes) * plan.members.len() as u64;
    run.timeouts.stall * 10 + Duration::from_millis(bytes)
}

fn has_byzantine_nodes(run: &Controller) -> bool {
    run.trial.faults.iter().any(|fault| matches!(fault.kind, Kind::Byzantine { .. }))
}

fn totals(run: &Controller) -> Totals {
    Totals::of(&run.cluster.incarnations(), run.cluster.puts.len() as u64)
}

/// Stock Flower sends over connections of its own, which the nodes' counters miss.
fn nodes_count_the_traffic(run: &Controller) -> bool {
    let plan = &run.trial.plan;
    !(matches!(plan.workload, WorkloadPlan::Flower(_)) && Flower::is_stock(plan))
}

fn describe_ending(run: &Controller, job: &Config, ending: &Ending) -> String {
    let cluster = &run.cluster;
    match ending {
        Ending::Completed => {
            let rounds = job.rounds;
            let plan = &run.trial.plan.backend;
            if cluster.last().is_none() {
                return format!("{rounds} rounds are finished; nothing is stored");
            }
            let alive = cluster.alive();
            let held_by = match plan.replicas(&cluster.membership()) {
                _ if plan.description().is_external => {
                    format!("{} has acknowledged", run.trial.plan.server())
                }
                Replicas::Nodes(_) if !plan.description().elects => "the aggregator has".into(),
                Replicas::Nodes(nodes) if nodes == alive => format!("all {} living nodes have", alive.len()),
                Replicas::Nodes(nodes) => format!("all {} living voters have", nodes.len()),
                Replicas::AnyOf(count) => format!("at least {count} living nodes have"),
            };
            format!("{rounds} rounds are acknowledged; {held_by} the final checkpoint")
        }
        Ending::TooFewNodes(shortfall) => {
            let mut words = format!("{shortfall}; {}; {}", acknowledged(run), holdings(run));
            words.extend(run.quorum_loss.as_ref().map(|loss| format!("; the quorum was lost {loss}")));
            let could_have_disks = run.trial.plan.backend.description().medium != StorageMedium::Memory;
            if run.awaits_replacements() && could_have_disks {
                words.push_str("; a node without a disk needs a quorum to rejoin, so use --durability disk");
            }
            let failed = cluster.unexpectedly_gone().into_iter();
            let mut failed = failed.filter_map(|(node, view)| Some((node, view.failure.as_ref()?)));
            match failed.next() {
                Some((node, reason)) => format!("{words}; node {node} exited unexpectedly: {reason}"),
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
            format!("last acknowledged checkpoint: {}, digest {}", held.id, held.digest)
        }
        None => "no checkpoint was acknowledged".into(),
    }
}

fn holdings(run: &Controller) -> String {
    let holdings = run.cluster.holdings();
    if holdings.is_empty() {
        return "no survivor reported a checkpoint".into();
    }
    let words = holdings.iter().map(|(held, nodes)| {
        let verb = if nodes.len() == 1 { "has" } else { "have" };
        format!("{} {verb} {} (digest {})", list(nodes), held.id, held.digest)
    });
    format!("surviving replicas: {}", words.collect::<Vec<_>>().join(", "))
}

/// Returns the final checkpoint, or else the newest one that was acknowledged or that a survivor has.
fn final_checkpoint(run: &Controller) -> Option<FinalCheckpoint> {
    let cluster = &run.cluster;
    let holdings = cluster.holdings();
    let acknowledged = cluster.acknowledged().map(|put| put.held);
    let survivors = holdings.first().map(|(held, _)| *held);
    let newest = acknowledged.into_iter().chain(survivors).max_by_key(|held| (held.id.round, held.id.phase));
    let held = cluster.last().or(newest)?;
    let replicas = holdings.into_iter().find(|(other, _)| is_same(*other, held)).map(|(_, nodes)| nodes);
    Some(FinalCheckpoint {
        round: held.id.round,
        phase: held.id.phase.to_string(),
        epoch_counter: held.id.epoch.counter,
        epoch_node: held.id.epoch.node.0,
        digest: held.digest.to_hex(),
        replicas: replicas.unwrap_or_default().iter().map(|node: &NodeId| node.0).collect(),
    })
}

/// Returns `bytes / unit`, or `None` if `unit` is 0.
fn per(bytes: u64, unit: u64) -> Option<f64> {
    (unit > 0).then(|| bytes as f64 / unit as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_that_is_restored_under_another_round_is_detected() {
        let [first, second, unseen] = [b"1", b"2", b"3"].map(|bytes| Digest::of(bytes));
        let models = BTreeMap::from([(1, first), (2, second)]);
        let id = |round| CheckpointId::of_round(round, Epoch { counter: 1, node: NodeId(1) });
        assert_eq!(other_round_of(&models, id(2), second), None);
        assert_eq!(other_round_of(&models, id(3), unseen), None, "averaged, but not yet evaluated");
        assert_eq!(
            other_round_of(&models, CheckpointId { phase: Phase::ConfigureFit, ..id(3) }, second),
            None
        );
        assert_eq!(other_round_of(&models, id(10), second), Some(2));
    }
}
