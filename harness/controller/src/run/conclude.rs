//! The end of a run: queries the survivors, shuts the nodes down, totals their usage and traffic, and writes
//! the results.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use node::control::ToNode;
use node::meter::Usage;
use node::simulation::Simulation;
use replication::NodeId;
use schema::plan::{Durability, PlacementKind, Trial};
use schema::rows;
use schema::units::nanoseconds;
use serde::Serialize;
use tokio::time::{Instant, sleep_until};

use super::{Controller, Ending, Step, Stop, Workload};
use crate::cluster::{NodeView, list};
use crate::record::{
    ControllerEvent, FailoverSummary, Last, Outcome, Ports, RunSummary, TrafficSummary,
    UNCERTAIN_SHARE_PERCENT, node_of, traffic_of,
};

impl Controller {
    /// Shuts the run down and writes its results. A write error fails the run, but the summary is still
    /// returned.
    pub(super) async fn conclude<W: Workload>(
        mut self,
        mut workload: W,
        ending: Ending,
    ) -> anyhow::Result<W::Summary> {
        // Treat the answers to all later status requests as the nodes' final statuses.
        self.cluster.over(self.requests.last_id() + 1);
        // Wait for pending power cuts and end the active faults. Do the second step even if the first fails.
        let cut = self.end_power_cuts().await;
        let repaired = self.repair();

        // Query the survivors while they can still answer. Defer errors, so that they cannot leave nodes
        // running.
        let surveyed = match ending {
            Ending::Stopped(_) => Ok(()),
            // Ask for the statuses even if the run has completed. If a node then fails to shut down cleanly,
            // this answer serves as its final status.
            _ => self.survey().await,
        };

        let mut summary = workload.summary(&self, &ending);
        if let Err(error) = cut.and(repaired) {
            summary.as_mut().record_missed_fault(&error);
        }

        let outcome = summary.as_mut().outcome;
        let noted = self.recorder.controller_event(&ControllerEvent::Ending { outcome });
        let finished = self.finish().await;
        self.placement.end_all().await;
        self.placement.end_captures();
        summary.as_mut().disk_bytes = crate::store::disk::occupied_bytes(&self.trial.plan);
        self.remove_temporary_stores();
        let captured = self.take_captures();

        self.progress.clear();
        self.report_remaining_faults();

        match workload.afterwards(&mut self, &ending).await {
            Ok(Some(stop)) if ending == Ending::Completed => summary.as_mut().mark_stopped(stop.outcome()),
            Ok(_) => {}
            Err(error) => summary.as_mut().mark_incomplete(&error),
        }

        let tables = self.write_tables(summary.as_mut());
        let written = workload.finish(&self, &mut summary).and(tables);
        let written = written.and_then(|()| self.write_summary(&mut summary));
        let summarised = summary.as_mut();
        if let Err(error) = surveyed.and(noted).and(finished).and(captured).and(written) {
            summarised.mark_incomplete(&error);
        }

        self.manifest.ended(summarised.outcome, summarised.message.clone(), summarised.exit_code);
        self.recorder.manifest(&self.manifest)?;
        Ok(summary)
    }

    /// Returns a signal that has arrived while this thread was busy.
    pub(crate) async fn pending_stop(&mut self) -> Option<Stop> {
        // The signal passes through the runtime and another task.
        tokio::time::timeout(Duration::from_millis(1), self.stops.recv()).await.ok()?
    }

    /// Tells the user which faults and changes of members did not happen before the run ended.
    fn report_remaining_faults(&self) {
        for node in self.roster.leaving() {
            self.progress.warn(&format!("node {node} did not leave: the run ended first"));
        }
        match &self.timeline.remaining()[..] {
            // With four or more faults and joins left, report only their number. A run that replays an
            // availability trace can end with very many left.
            many @ [_, _, _, _, ..] => {
                self.progress.note(&format!("{} later faults and joins did not happen", many.len()))
            }
            few => {
                for planned in few {
                    self.progress.warn(&format!("{planned} did not happen: the run ended before it was due"));
                }
            }
        }
    }

    /// Deletes the volumes and, unless the user has named their folder, the stores that may contain secrets. These
    /// include an external system's, whose configuration has the run's secret.
    fn remove_temporary_stores(&mut self) {
        let has_secrets =
            self.trial.plan.system().is_some() || self.trial.plan.workload.settings().stores_secrets();
        let is_temporary = has_secrets || self.stores.has_volumes();
        self.stores.discard_volumes();

        let Trial { plan, durability, .. } = &self.trial;
        if let Some(disk) = &plan.disk
            && is_temporary
            && *durability == (Durability::Disk { dir: None })
            && !plan.placement.is_remote()
            && let Err(error) = fs::remove_dir_all(&disk.dir)
        {
            self.progress.warn(&format!("cannot delete {}: {error}", disk.dir.display()));
        }
    }

    /// Writes summary.json. For a simulation it omits the results path, so that the same plan produces
    /// identical files everywhere.
    fn write_summary<S: Serialize + AsMut<RunSummary>>(&mut self, summary: &mut S) -> anyhow::Result<()> {
        let simulated = self.trial.plan.placement == PlacementKind::Simulated;
        let shown = if simulated { PathBuf::from(".") } else { summary.as_mut().results.clone() };
        let results = std::mem::replace(&mut summary.as_mut().results, shown);
        let written = self.recorder.whole("summary.json", summary);
        summary.as_mut().results = results;
        written
    }

    /// Builds the common summary, without the fields that depend on the nodes' final statuses.
    pub(crate) fn summary(&self, ending: &Ending, message: String) -> RunSummary {
        let plan = &self.trial.plan;
        let cluster = &self.cluster;
        let turnover = self.roster.turnover();
        let outcome = match ending {
            Ending::Completed => Outcome::Completed,
            Ending::TooFewNodes(_) => Outcome::NoMajority,
            Ending::Failed(_) => Outcome::Failed,
            Ending::Stopped(stop) => stop.outcome(),
        };
        RunSummary {
            outcome,
            message,
            exit_code: outcome.exit().code(),
            results: self.recorder.dir().to_path_buf(),
            workload: plan.workload.settings().name().into(),
            backend: plan.server(),
            delivery: plan.backend.delivery(),
            payload: (plan.system().is_none() && plan.backend.description().elects)
                .then_some(plan.backend.common.payload),
            seed: plan.seed(),
            nodes: cluster.size() as u64,
            nodes_alive: cluster.membership().alive.len() as u64,
            epochs: cluster.epochs.len() as u64,
            nodes_joined: turnover.joined,
            nodes_left: turnover.left,
            nodes_replaced: turnover.replaced,
            faults_injected: self.faults_injected,
            unexpected_deaths: cluster.unexpectedly_gone().len() as u64,
            events_lost: cluster.incidents.events_lost,
            voters_replaced: cluster.incidents.voters_replaced,
            false_suspicions: self.failovers.false_suspicions(),
            rival_aggregators: cluster.incidents.rivals.len() as u64,
            corrupt_blobs: cluster.incidents.corrupt_blobs,
            false_claims: cluster.incidents.false_claims,
            start_ns: self.start_ns,
            elapsed_ns: nanoseconds(self.started.elapsed()),
            repeat: self.manifest.repeat.clone(),
            ..RunSummary::default()
        }
    }

    /// Writes the tables common to all runs, and adds the figures derived from them to `summary`.
    fn write_tables(&mut self, summary: &mut RunSummary) -> anyhow::Result<()> {
        let incarnations = self.cluster.incarnations();
        let nodes: Vec<rows::Node> = incarnations.iter().map(|(node, view)| node_row(*node, view)).collect();
        let traffic: Vec<rows::Traffic> = incarnations
            .iter()
            .flat_map(|(node, view)| traffic_of(*node, view.begin.as_ref(), view.status.as_ref()))
            .collect();

        let usages: Vec<Usage> = incarnations.iter().filter_map(|(_, view)| view.usage()).collect();
        let failovers = self.failovers.rows(&self.clocks.uncertainties_ns());
        let totals = self.traffic_totals();

        if let Some(simulation) = Simulation::current() {
            summary.written_bytes = simulation.written_bytes();
        } else {
            summary.rss_peak_bytes =
                usages.iter().map(|usage| usage.rss_peak_bytes.max(usage.rss_bytes)).max();
            summary.cpu_ns = (!usages.is_empty()).then(|| usages.iter().map(|usage| usage.cpu_ns).sum());
            summary.written_bytes = usages.iter().map(|usage| usage.written_bytes).sum();
        }
        summary.failovers = FailoverSummary::of(&failovers);
        summary.traffic = TrafficSummary::of(&totals);
        summary.throttled_nodes = self.manifest.hosts.iter().filter(|host| host.throttled).count() as u64;
        self.warn_if_unreliable(summary);

        self.recorder.capture_totals(&totals)?;
        self.recorder.finish(&Last { nodes: &nodes, traffic: &traffic, failovers: &failovers })
    }

    /// Warns about anything that makes the figures unreliable.
    fn warn_if_unreliable(&self, summary: &RunSummary) {
        if summary.events_lost > 0 {
            let lost = summary.events_lost;
            self.progress.warn(&format!(
                "the tables lack rows: nodes dropped {lost} events that this program did not read in time"
            ));
        }
        if let Some(reason) = summary.traffic.problem() {
            self.progress.warn(&format!("the byte counts of this trial are not valid: {reason}"));
        }
        if summary.traffic.source == rows::Source::Capture && !summary.traffic.exact {
            self.progress
                .warn("the captures have seen merged packets, and so lack headers; `doctor` has the remedy");
        }
        if summary.failovers.uncertain > 0 {
            let uncertain = summary.failovers.uncertain;
            let share = UNCERTAIN_SHARE_PERCENT;
            self.progress.warn(&format!(
                "{uncertain} failovers have a timing uncertainty above {share} %; see failovers.csv"
            ));
        }
    }

    /// Returns each node's traffic as counted by the capture, the interface and the transport.
    fn traffic_totals(&self) -> Vec<rows::CaptureTotal> {
        let plan = &self.trial.plan;
        let ports = Ports {
            learning: plan.learning_port,
            replication: plan.system().is_none().then_some(plan.replication_port),
        };
        let nodes = self.cluster.nodes();
        nodes.flat_map(|(node, view)| self.captures.rows(node, ports, view.status.as_ref())).collect()
    }

    /// Requests the status of all running nodes and waits for the responses.
    async fn survey(&mut self) -> anyhow::Result<()> {
        self.ask_all();
        let request = self.requests.last_id();
        let deadline = Instant::now() + self.timeouts.survey;
        while self.cluster.running().into_iter().any(|node| !self.cluster.has_answered(node, request)) {
            tokio::select! {
                biased;
                () = sleep_until(deadline) => return Ok(()),
                heard = self.step() => if let Step::Stop(_) = heard? {
                    return Ok(());
                },
            }
        }
        Ok(())
    }

    /// Asks live nodes to finish and waits for them to exit. SIGINT or SIGTERM cancels the wait.
    async fn finish(&mut self) -> anyhow::Result<()> {
        self.incarnations.finish();
        self.cancel_restarts();
        for node in self.cluster.alive() {
            // Keep the node's stream open, because a node takes a closed stream to mean that the controller
            // is gone. Close the stream only if the node is not reading commands.
            if !self.links.send(node, ToNode::Finish) {
                self.links.close(node);
            }
        }

        let deadline = Instant::now() + self.timeouts.finish;
        while !self.cluster.alive().is_empty() {
            tokio::select! {
                biased;
                () = sleep_until(deadline) => {
                    self.progress.warn(&format!("{} did not finish in time: killed", list(&self.cluster.alive())));
                    break;
                }
                heard = self.step() => if let Step::Stop(_) = heard? {
                    break;
                },
            }
        }

        for node in self.cluster.alive() {
            self.cluster.gone(node, "did not finish in time: killed".into(), true);
        }
        Ok(())
    }
}

/// Returns the row of nodes.csv for one incarnation of `node`.
fn node_row(node: NodeId, view: &NodeView) -> rows::Node {
    let usage = view.usage();
    rows::Node {
        rss_bytes: usage.map(|usage| usage.rss_bytes),
        rss_peak_bytes: usage.map(|usage| usage.rss_peak_bytes),
        cpu_ns: usage.map(|usage| usage.cpu_ns),
        job_cpu_ns: view
            .begin
            .as_ref()
            .zip(usage)
            .map(|(begin, last)| last.cpu_ns.saturating_sub(begin.cpu_ns)),
        ..node_of(node, view.count, &view.state(), view.as_of, view.status.as_ref(), view.resources)
    }
}
