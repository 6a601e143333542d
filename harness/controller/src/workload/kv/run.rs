//! The controller side of the workloads that serve clients: a key-value store or a leaderboard. The clients
//! write the initial entries, run a load while faults are injected, and then verify the results.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use node::control::{Lifecycle, NodeEvent};
use node::kv::cluster::{AddressFile, ClusterAddress};
use node::kv::load::{ClientCommand, ClientEvent, Clients};
use node::kv::voters;
use replication::NodeId;
use schema::exit::Usage;
use schema::plan::Plan;
use schema::plan::kv::KvPlan;
use tokio::sync::mpsc;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep_until};

use super::leaderboard::LoadBalancer;
use super::outcome::Observations;
use super::record::Summary;
use crate::progress::Progress;
use crate::run::{self, Controller, Ending, Setup, Step, Stop, Workload};
use crate::workload::nodes_of;

/// How long the cluster may recover after the last fault has ended, before its contents are verified.
const RECOVERY: Duration = Duration::from_secs(2);
/// How often the clients' operations are saved.
const SAVE_EVERY: Duration = Duration::from_millis(100);

/// Runs the service of a trial and its clients to completion. Writes the connection details for external
/// clients to the file `cluster`.
///
/// # Errors
/// If the run cannot be started or its results cannot be written.
pub(crate) async fn run(
    setup: Setup,
    kv: KvPlan,
    cluster: Option<PathBuf>,
    progress: Progress,
    stops: mpsc::Receiver<Stop>,
) -> anyhow::Result<Summary> {
    let run = nodes_of(setup, progress, stops).await?;
    let service = Service::new(&run, kv, cluster)?;
    Box::pin(run::carry_out(run, service)).await
}

/// A service and its clients.
pub(crate) struct Service {
    kv: KvPlan,
    /// The addresses and credentials with which clients reach the nodes.
    address: ClusterAddress,
    /// The cluster file for external clients; removed at the end.
    file: Option<AddressFile>,
    observations: Observations,
    saves: Interval,
}

impl Service {
    /// Prepares the service of `run`. Writes the connection details for external clients to the file
    /// `cluster`.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub(crate) fn new(run: &Controller, kv: KvPlan, cluster: Option<PathBuf>) -> anyhow::Result<Self> {
        let plan = &run.trial.plan;
        let address = ClusterAddress::new(plan, run.identity(transport::identity::CLIENT)?);
        let mut saves = interval(SAVE_EVERY);
        saves.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Self {
            kv,
            file: cluster.map(|file| AddressFile::write(&file, &address)).transpose()?,
            address,
            observations: Observations::empty(&run.recorder)?,
            saves,
        })
    }

    /// Processes the next event. Returns why the run has ended, or `None` if the run continues.
    async fn step(&mut self, run: &mut Controller) -> anyhow::Result<Option<Ending>> {
        let heard = tokio::select! {
            biased;
            _ = self.saves.tick() => {
                self.observations.save()?;
                return Ok(None);
            }
            heard = run.step() => heard?,
        };
        match heard {
            Step::Stop(stop) => return Ok(Some(Ending::Stopped(stop))),
            Step::Event { node, event, .. } => match *event {
                NodeEvent::Node(Lifecycle::NodeWanted) => {
                    run.admit(node)?;
                    self.members_change(run)?;
                }
                NodeEvent::Node(Lifecycle::Left) => self.members_change(run)?,
                _ => {}
            },
            Step::Nothing => {}
        }
        Ok(None)
    }

    /// Updates the cluster file after a membership change.
    fn members_change(&mut self, run: &Controller) -> anyhow::Result<()> {
        self.address.set_nodes(&run.trial.plan, &run.peers());
        self.file.as_ref().map_or(Ok(()), |file| file.replace(&self.address))
    }

    /// Runs `work` while handling node events, faults and stop requests.
    async fn step_during<T>(
        &mut self,
        run: &mut Controller,
        balancer: &mut LoadBalancer,
        work: impl Future<Output = T>,
    ) -> anyhow::Result<Result<T, Ending>> {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return Ok(Ok(done)),
                reason = balancer.ended() => return Ok(Err(Ending::Failed(reason))),
                ending = self.step(run) => if let Some(ending) = ending? {
                    return Ok(Err(ending));
                },
            }
        }
    }

    /// Starts the clients of the load.
    fn clients(
        &self,
        run: &Controller,
        nodes: BTreeMap<NodeId, SocketAddr>,
        targets: Vec<SocketAddr>,
    ) -> anyhow::Result<Clients> {
        let load = self.kv.load;
        let log = self.observations.history.log.clone();
        let network = run.placement.clients_network()?;
        if self.kv.board.is_some() {
            return voters::start(load, targets, nodes, log, network);
        }
        Clients::of_nodes(load, self.address.clone(), log, network)
    }

    /// Drives the clients through the fill, load and verify stages.
    async fn drive_clients(
        &mut self,
        run: &mut Controller,
        balancer: &mut LoadBalancer,
        clients: &mut Clients,
    ) -> anyhow::Result<Ending> {
        loop {
            let event = match self.step_during(run, balancer, clients.thread.events.recv()).await? {
                Ok(events) => events,
                Err(ending) => return Ok(ending),
            };
            let command = match event {
                Some(ClientEvent::Connected) => ClientCommand::Fill,
                Some(ClientEvent::Filled) => {
                    if self.kv.board.is_none() {
                        run.progress.note(&format!("{} entries are written", self.kv.load.entries));
                    }
                    ClientCommand::Load
                }
                Some(ClientEvent::Begins { at_ns }) => {
                    self.observations.begin_ns = Some(at_ns);
                    run.timeline.begin_load(at_ns);
                    continue;
                }
                Some(ClientEvent::Ended { not_begun }) => {
                    self.observations.not_begun = not_begun;
                    if let Some(ending) = self.recover(run).await? {
                        return Ok(ending);
                    }
                    ClientCommand::Verify(run.cluster.membership().alive)
                }
                Some(ClientEvent::Verified(verified)) => {
                    self.observations.verified = Some(verified);
                    return Ok(Ending::Completed);
                }
                Some(ClientEvent::Failed { reason }) => return Ok(Ending::Failed(reason)),
                None => return Ok(Ending::Failed("the clients stopped unexpectedly".into())),
            };
            // Ignore a send error. If the clients have stopped, the next iteration reports that.
            let _ = clients.commands.send(command);
        }
    }

    /// Repairs all faults, waits until restarted nodes are back, and gives the cluster time to recover.
    async fn recover(&mut self, run: &mut Controller) -> anyhow::Result<Option<Ending>> {
        run.repair()?;
        run.expedite_restarts();
        let deadline = Instant::now() + run.timeouts.start;
        while !(run.cluster.restarting().is_empty() && run.cluster.starting().is_empty()) {
            if let Some(ending) = self.step(run).await? {
                return Ok(Some(ending));
            }
            if Instant::now() > deadline {
                return Ok(Some(Ending::Failed("a restarted node was not ready in time".into())));
            }
        }

        let recovered = Instant::now() + if run.has_injected() { RECOVERY } else { Duration::ZERO };
        while Instant::now() < recovered {
            tokio::select! {
                biased;
                ending = self.step(run) => if let Some(ending) = ending? {
                    return Ok(Some(ending));
                },
                () = sleep_until(recovered) => {}
            }
        }
        Ok(None)
    }

    /// Serves external clients until the user stops the run or, for a leaderboard, for the duration of the
    /// load.
    async fn serve(&mut self, run: &mut Controller, balancer: &mut LoadBalancer) -> anyhow::Result<Ending> {
        run.timeline.begin_load(node::clock::monotonic_ns());
        if self.kv.board.is_none() {
            run.progress.note("serving; press Ctrl-C to stop");
        }
        let end = self.kv.board.map(|_| Instant::now() + Duration::from_nanos(self.kv.load.duration_ns));
        let over = async {
            match end {
                Some(end) => sleep_until(end).await,
                None => std::future::pending().await,
            }
        };
        Ok(self.step_during(run, balancer, over).await?.err().unwrap_or(Ending::Completed))
    }
}

impl Workload for Service {
    type Summary = Summary;

    async fn follow(&mut self, run: &mut Controller) -> anyhow::Result<Ending> {
        run.start_nodes()?;
        while run.start_ns.is_none() {
            if let Some(ending) = self.step(run).await? {
                return Ok(ending);
            }
            if let Some(failure) = run.start_failure() {
                return Ok(Ending::Failed(failure));
            }
        }

        let nodes = addresses(run);
        let mut balancer = LoadBalancer::start(run, &self.kv, &nodes)?;
        for target in &balancer.targets {
            run.progress.note(&format!("leaderboard: http://{target}/"));
        }
        if self.kv.load.clients == 0 {
            return self.serve(run, &mut balancer).await;
        }

        let mut clients = self.clients(run, nodes, balancer.targets.clone())?;
        let ended = self.drive_clients(run, &mut balancer, &mut clients).await;
        if !matches!(ended, Ok(Ending::Completed)) {
            clients.thread.stop().await;
        }
        self.observations.balancer = balancer.version;
        ended
    }

    fn summary(&mut self, run: &Controller, ending: &Ending) -> Summary {
        let message = match ending {
            Ending::Completed if self.kv.load.clients == 0 => "served".into(),
            Ending::Completed => "completed".into(),
            Ending::TooFewNodes(shortfall) => shortfall.to_string(),
            Ending::Failed(reason) => reason.clone(),
            Ending::Stopped(stop) => format!("ended by {stop}"),
        };
        let mut summary = self.observations.summary(&self.kv, run.summary(ending, message));
        let unexpected = run.cluster.unexpectedly_gone();
        if *ending == Ending::Completed
            && let Some((node, view)) = unexpected.first()
        {
            let how = view.failure.clone().unwrap_or_else(|| view.state());
            summary.mark_failed(format!("node {node} exited: {how}"));
        }
        summary
    }

    fn finish(&mut self, run: &Controller, summary: &mut Summary) -> anyhow::Result<()> {
        self.observations.write(&run.recorder, summary)
    }
}

/// Returns the client-facing addresses of the nodes of `run`.
fn addresses(run: &Controller) -> BTreeMap<NodeId, SocketAddr> {
    let plan = &run.trial.plan;
    let address = |node: NodeId| plan.learning_address(node).map(|at| (node, SocketAddr::from(at)));
    run.peers().into_iter().filter_map(address).collect()
}

/// Checks that this machine has the programs and addresses that the service of `plan` needs.
///
/// # Errors
/// If a program is missing or an address is unavailable.
pub fn check(plan: &Plan) -> Result<(), Usage> {
    let Some(kv) = plan.service() else { return Ok(()) };
    super::leaderboard::check(plan, kv)
}

#[cfg(test)]
mod tests;
