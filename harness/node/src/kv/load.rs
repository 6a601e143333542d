//! Runs the clients of a service on a dedicated thread, in the controller or in `harness kv load`. The
//! clients go through four stages: connect, write the initial entries (fill), run the measured load, and
//! verify. This module also implements these stages for the key-value store.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use replication::NodeId;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use transport::Transport as _;
use transport::quic::QuicTransport;
use workloads::keyvalue::Client;
use workloads::keyvalue::client::Settings;
use workloads::keyvalue::history::Log;
use workloads::keyvalue::load::{Clock, Load, Runner, runners};
use workloads::keyvalue::message::{Freshness, Request, Response};

use super::cluster::ClusterAddress;
use super::thread::ClientThread;
use crate::clock;

/// Time limit for all clients to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The load starts this long after the command to start it, so that all clients can begin at the same moment.
const LEAD: Duration = Duration::from_millis(100);
/// Time limit for the nodes to converge after the load.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Polling interval while waiting for convergence.
const PAUSE: Duration = Duration::from_millis(100);

/// A command to the client thread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientCommand {
    /// Write the initial entries.
    Fill,
    /// Run the measured load.
    Load,
    /// Check that these nodes converged, and read back the entries.
    Verify(Vec<NodeId>),
}

/// A progress report from the client thread.
#[derive(Debug)]
pub enum ClientEvent {
    /// All clients are connected.
    Connected,
    /// The clients have finished writing the initial entries, even if some writes failed.
    Filled,
    /// The load starts at this time of CLOCK_MONOTONIC_RAW.
    Begins {
        at_ns: u64,
    },
    /// Every client is done.
    Ended {
        /// Number of operations that were due but could not be started in time.
        not_begun: u64,
    },
    Verified(Verified),
    Failed {
        reason: String,
    },
}

/// The result of the verification after the load.
#[derive(Debug, Clone, Default)]
pub struct Verified {
    /// Nodes that did not converge to the entries of the first node.
    pub differing: Vec<NodeId>,
    /// The result of checking the votes, for a leaderboard.
    pub tally: Option<Tally>,
}

/// The result of verifying a leaderboard's votes.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    /// Votes that were sent again after they were acknowledged.
    pub repeated: u64,
    /// Votes of unknown outcome that were acknowledged when retried after the load.
    pub settled: u64,
    /// Why the check failed, for example because a node's leaderboard does not match the votes that were
    /// cast. `None` if the check passed.
    pub failure: Option<String>,
}

/// The stages that the clients of a service go through in a run: connect, fill, load and verify.
pub trait Stages: Send + 'static {
    /// Number of threads that the clients share.
    const THREADS: usize;

    /// Waits until the service answers.
    fn connect(&mut self) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Writes the initial entries.
    fn fill(&mut self) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Runs the load. Returns the number of operations that were due but could not be started in time.
    fn load(&mut self, begin: Instant) -> impl Future<Output = anyhow::Result<u64>> + Send;

    /// Verifies `nodes` after the load.
    fn verify(&mut self, nodes: &[NodeId]) -> impl Future<Output = anyhow::Result<Verified>> + Send;

    fn close(&mut self) -> impl Future<Output = ()> + Send;
}

/// A handle to clients that run on their own thread.
#[derive(Debug)]
pub struct Clients {
    /// Sends commands, which are executed one at a time.
    pub commands: mpsc::UnboundedSender<ClientCommand>,
    /// Receives progress reports.
    pub thread: ClientThread<ClientEvent>,
}

impl Clients {
    /// Starts the clients on their own thread. They run in the network namespace `network`, or in this
    /// process's namespace if that is `None`.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub(super) fn start<S: Stages>(stages: S, network: Option<OwnedFd>) -> anyhow::Result<Self> {
        let (commands, taken) = mpsc::unbounded_channel();
        let thread = ClientThread::start(S::THREADS, network, move |sender| async move {
            if let Err(error) = drive(stages, taken, &sender).await {
                let _ = sender.send(ClientEvent::Failed { reason: format!("{error:#}") });
            }
        })?;
        Ok(Self { commands, thread })
    }

    /// Starts clients for the nodes at `address`, and records their operations in `log`. They
    /// run in the network namespace `network`, if one is given.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn of_nodes(
        load: Load,
        address: ClusterAddress,
        log: Log,
        network: Option<OwnedFd>,
    ) -> anyhow::Result<Self> {
        Self::start(StoreClients::new(load, address, log), network)
    }
}

async fn drive(
    mut stages: impl Stages,
    mut commands: mpsc::UnboundedReceiver<ClientCommand>,
    events: &mpsc::UnboundedSender<ClientEvent>,
) -> anyhow::Result<()> {
    let connected = timeout(CONNECT_TIMEOUT, stages.connect()).await;
    connected.context("not every client reached a node in time")??;
    let _ = events.send(ClientEvent::Connected);
    while let Some(command) = commands.recv().await {
        let done = match command {
            ClientCommand::Fill => {
                stages.fill().await?;
                ClientEvent::Filled
            }
            ClientCommand::Load => {
                let at_ns = clock::monotonic_ns() + LEAD.as_nanos() as u64;
                let _ = events.send(ClientEvent::Begins { at_ns });
                ClientEvent::Ended { not_begun: stages.load(Instant::now() + LEAD).await? }
            }
            ClientCommand::Verify(nodes) => ClientEvent::Verified(stages.verify(&nodes).await?),
        };
        let _ = events.send(done);
    }
    stages.close().await;
    Ok(())
}

/// Clients of a key-value store. They log each operation as soon as it finishes.
#[derive(Debug)]
struct StoreClients {
    load: Load,
    address: ClusterAddress,
    transports: Vec<Arc<QuicTransport>>,
    log: Log,
    runners: Vec<Runner<Client>>,
}

impl StoreClients {
    /// Creates the clients of `load` without connecting them.
    fn new(load: Load, address: ClusterAddress, log: Log) -> Self {
        Self { load, address, transports: Vec::new(), log, runners: Vec::new() }
    }

    /// Runs `work` for all clients concurrently.
    async fn all<F: Future<Output = Runner<Client>> + Send + 'static>(
        &mut self,
        work: impl Fn(Runner<Client>) -> F,
    ) -> anyhow::Result<()> {
        let mut tasks = JoinSet::new();
        for (number, client) in self.runners.drain(..).enumerate() {
            let work = work(client);
            tasks.spawn(async move { (number, work.await) });
        }
        let mut done: BTreeMap<usize, Runner<Client>> = BTreeMap::new();
        while let Some(ended) = tasks.join_next().await {
            let (number, client) = ended.context("a client failed")?;
            done.insert(number, client);
        }
        self.runners = done.into_values().collect();
        Ok(())
    }
}

impl Stages for StoreClients {
    /// One thread is enough, because clients mostly wait. On a shared machine, more threads would take CPU
    /// time from the nodes.
    const THREADS: usize = 1;

    async fn connect(&mut self) -> anyhow::Result<()> {
        self.transports = self.address.connect_many(self.load.clients as usize)?;
        let mut clients = Vec::new();
        for (number, transport) in self.transports.iter().enumerate() {
            transport.any_ready().await;
            clients.push(Client::new(transport.clone(), self.address.ids(), number, self.load.settings()));
        }

        let clock: Clock = Arc::new(clock::monotonic_ns);
        self.runners = runners(self.load, clients, &clock, &self.log);
        Ok(())
    }

    async fn fill(&mut self) -> anyhow::Result<()> {
        self.all(|mut client| async move {
            client.fill().await;
            client
        })
        .await
    }

    async fn load(&mut self, begin: Instant) -> anyhow::Result<u64> {
        self.all(|mut client| async move {
            client.run(begin).await;
            client
        })
        .await?;
        Ok(self.runners.iter().map(Runner::not_begun).sum())
    }

    async fn verify(&mut self, nodes: &[NodeId]) -> anyhow::Result<Verified> {
        let differing = converged(&self.address, nodes).await?;
        self.all(|mut client| async move {
            client.verify().await;
            client
        })
        .await?;
        Ok(Verified { differing, tally: None })
    }

    async fn close(&mut self) {
        for transport in self.transports.drain(..) {
            transport.close().await;
        }
    }
}

/// Waits until all `nodes` have the same entries. Returns the nodes that differ from the first at the
/// timeout.
async fn converged(cluster: &ClusterAddress, nodes: &[NodeId]) -> anyhow::Result<Vec<NodeId>> {
    let transport = cluster.reach().await?;
    let settings = Settings { timeout: Duration::from_secs(5), ..Settings::default() };
    let client = Client::new(transport.clone(), cluster.ids(), 0, settings);
    let until = Instant::now() + CONVERGE_TIMEOUT;
    let differing = loop {
        let mut states = Vec::new();
        for node in nodes {
            states.push((*node, entries(&client, *node).await));
        }
        let first = states.first().and_then(|(_, state)| state.clone());
        let differs =
            |(node, state): (NodeId, Option<_>)| (state.is_none() || state != first).then_some(node);
        let differing: Vec<NodeId> = states.into_iter().filter_map(differs).collect();
        if differing.is_empty() || Instant::now() >= until {
            break differing;
        }
        sleep(PAUSE).await;
    };
    transport.close().await;
    Ok(differing)
}

/// Returns the local entries of `node`, or `None` if a request fails.
async fn entries(client: &Client, node: NodeId) -> Option<Vec<(String, Vec<u8>)>> {
    let mut all: Vec<(String, Vec<u8>)> = Vec::new();
    loop {
        let after = all.last().map(|(key, _)| key.clone());
        match client.ask(node, &Request::Page { after, freshness: Freshness::Local }).await {
            Ok(Response::Page { entries, more, .. }) => {
                all.extend(entries.into_iter().map(|(key, value)| (key, value.to_vec())));
                if !more {
                    return Some(all);
                }
            }
            _ => return None,
        }
    }
}
