//! `harness serve`: a node without a controller, which serves its store to the jobs of its host.

use std::sync::Arc;
use std::time::Duration;

use replication::node::{Disk, Network, QuicNetwork};
use replication::transport::identity::Authority;
use replication::{Bootstrap, Node, NodeConfig, NodeId, Observer, Settings, StoreConfig, StoreEvent};
use schema::cluster_file::ClusterFile;
use schema::plan::DiskStore;
use schema::plan::workload::flower::{FlowerApp, LEARNING_PLANE, ROUND_DEADLINE_MS};
use schema::resources::Override;
use tokio::sync::mpsc;

use crate::resources;
use crate::run::Stop;
use crate::workload::flower::service::{Host, Service};
use crate::workload::flower::with_remedy;

/// The name of the authority in certificates. Clusters are told apart by their secrets.
const AUTHORITY: &str = "cluster";
/// The size of a job's checkpoints is not known in advance, so as few are retained as of large ones.
const ASSUMED_CHECKPOINT_BYTES: u64 = 16_000_000;

/// The configuration of one host of a cluster.
#[derive(Debug, Clone)]
pub struct Daemon {
    /// The hosts and their shared secret.
    pub cluster: ClusterFile,
    /// Which of them this host is.
    pub node: NodeId,
    /// The backend, the same on every host.
    pub settings: Settings,
    /// Where the store is. The directory must exist.
    pub disk: DiskStore,
    /// When this host may form a new cluster.
    pub bootstrap: Bootstrap,
    /// Replaces measured resources of this host.
    pub suitability: Option<Override>,
    /// TCP port of the HTTP interface for jobs, on loopback.
    pub http_port: u16,
    /// The Flower app to keep running, if any.
    pub app: Option<FlowerApp>,
}

impl Daemon {
    /// Runs the node until a stop arrives. `tell` receives the lines for the operator.
    ///
    /// # Errors
    /// The node cannot start, its store fails, or its Flower app was refused.
    pub async fn serve(&self, stops: mpsc::Receiver<Stop>, tell: impl Fn(String)) -> anyhow::Result<()> {
        // A queue, so that a blocked standard output does not block the tasks of the store.
        let (lines, mut queued) = mpsc::unbounded_channel();
        let mut running = Box::pin(self.run(stops, lines));
        loop {
            tokio::select! {
                biased;
                Some(line) = queued.recv() => tell(line),
                ended = &mut running => {
                    std::iter::from_fn(|| queued.try_recv().ok()).for_each(&tell);
                    return ended;
                }
            }
        }
    }

    async fn run(
        &self,
        mut stops: mpsc::Receiver<Stop>,
        lines: mpsc::UnboundedSender<String>,
    ) -> anyhow::Result<()> {
        let members = self.cluster.members();
        let host = Host {
            node: self.node,
            partitions: members.len() as u64,
            members,
            http_port: self.http_port,
            app: self.app.clone(),
            plain_port: (!self.settings.description().elects).then_some(self.cluster.learning_port),
        };
        let log = Arc::new(Log { node: self.node, lines });
        log.tell(format!("node {} of {}: {}", self.node, host.members.len(), self.settings.describe()));
        log.tell(format!("jobs of this host use http://{}", host.address(self.http_port)));
        if let Some(app) = &self.app {
            let fleet = host.address(app.fleet_port);
            log.tell(format!("SuperNodes of this host: flower-supernode --insecure --superlink {fleet}"));
        }

        let mut service = Service::listen(host).await?;
        let starting = Node::bind(self.node_config(service.observing(log.clone())).await?).await?;
        let stop = Box::pin(async {
            stops.recv().await;
        });
        let Some(node) = starting.open_unless(stop).await? else { return Ok(()) };
        service.attach(&node, None).await?;
        log.tell("ready for jobs".into());

        let mut ended = tokio::select! {
            biased;
            reason = node.failure() => Err(anyhow::Error::msg(reason)),
            ended = service.run() => ended,
            _ = stops.recv() => Ok(()),
        };
        if ended.is_err()
            && let Err(cause) = node.check_disk().await
        {
            ended = Err(cause.into());
        }
        node.close().await;
        ended.and(service.outcome())
    }

    async fn node_config(&self, observer: Arc<dyn Observer>) -> anyhow::Result<NodeConfig> {
        let (cluster, members) = (&self.cluster, self.cluster.members());
        let nodes: Vec<NodeId> = members.iter().map(|member| member.node).collect();
        let authority = Authority::shared(AUTHORITY, &cluster.secret.0)?;
        let identity = authority.issue(self.node)?.with_public_keys(authority.public_keys(&nodes)?);
        let hosts = members.iter().map(|member| (member.node, member.ip.into())).collect();
        let network = QuicNetwork {
            learning: LEARNING_PLANE,
            bulk_unused_after: Some(Duration::from_millis(ROUND_DEADLINE_MS)),
            ..QuicNetwork::new(identity, hosts, cluster.learning_port, cluster.replication_port)
        };
        let store = StoreConfig::new(self.settings.clone(), nodes)
            .retaining(self.settings.retained(ASSUMED_CHECKPOINT_BYTES, true));
        let own = members.iter().find(|member| member.node == self.node);
        let ip = own.ok_or(replication::NodeError::NoAddress(self.node))?.ip;
        let measured = tokio::task::spawn_blocking(move || resources::measure(ip)).await?;
        Ok(NodeConfig {
            disk: Some(Disk::File(self.disk.file(self.node))),
            cluster: self.disk.cluster.clone(),
            bootstrap: self.bootstrap,
            resources: self.suitability.map_or(measured, |given| given.apply(measured)),
            observer,
            ..NodeConfig::new(store, Network::Quic(Box::new(network)))
        })
    }
}

/// Turns the events that matter to an operator into lines.
struct Log {
    node: NodeId,
    lines: mpsc::UnboundedSender<String>,
}

impl Log {
    fn tell(&self, line: String) {
        // Tasks of the store may outlive the receiver.
        let _ = self.lines.send(line);
    }
}

impl Observer for Log {
    fn observe(&self, event: StoreEvent) {
        self.tell(match event {
            StoreEvent::AggregatorChanged { epoch: Some(epoch) } if epoch.node == self.node => {
                format!("this node leads (epoch {epoch})")
            }
            StoreEvent::AggregatorChanged { epoch: Some(epoch) } => {
                format!("node {} leads (epoch {epoch})", epoch.node)
            }
            StoreEvent::AggregatorChanged { epoch: None } => "no node leads".into(),
            StoreEvent::Admission { state } => with_remedy(&state),
            _ => return,
        });
    }
}
