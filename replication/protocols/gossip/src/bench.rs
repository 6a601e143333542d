//! Benchmark fixture that measures the CPU work of one gossip node in a large cluster. The node applies an
//! anti-entropy update from each peer and plans what to fetch, but sends no messages.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use replication::checkpoint::DEFAULT_RETAINED;
use replication::net::wire;
use replication::protocol::Context;
use replication::{CheckpointId, Digest, Epoch, Metadata, NodeId, Phase, Slot};
use tokio::runtime::Runtime;
use transport::channel::{ChannelNetwork, LinkSpec};

use super::Gossip;
use super::announce::{Announcement, metadata_digest};
use super::config::GossipConfig;
use super::core::{Core, Peer};
use super::messages::Update;
use super::recovery::Recovered;

const LOCAL: NodeId = NodeId(1);
const WRITER: NodeId = NodeId(2);

/// Node 1 of a cluster in which all other nodes are connected and announce the same checkpoints.
pub struct Neighbourhood {
    core: Arc<Core>,
    /// The encoded update from each peer.
    announcements: Vec<(NodeId, Vec<u8>)>,
    _runtime: Runtime,
}

impl fmt::Debug for Neighbourhood {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Neighbourhood").field("others", &self.announcements.len()).finish_non_exhaustive()
    }
}

fn announced(round: u64, digest: Digest, bytes: u64) -> Announcement {
    let epoch = Epoch { counter: 1, node: WRITER };
    let id = CheckpointId { epoch, round, phase: Phase::AggregateFit, slot: Slot::Global };
    Announcement { id, digest, bytes, metadata: metadata_digest(&Metadata::new()) }
}

impl Neighbourhood {
    /// Creates node 1 of a cluster of `nodes` nodes. Each peer announces the default number of retained
    /// checkpoints, each of size `bytes`.
    ///
    /// # Panics
    /// If a Tokio runtime cannot be created.
    #[must_use]
    pub fn new(nodes: u64, bytes: u64) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let Ok(runtime) = runtime else { panic!("no runtime") };
        let all: BTreeSet<NodeId> = (1..=nodes).map(NodeId).collect();
        let gossip = Gossip { write_quorum: nodes as u32 / 2 + 1, suspicion: super::Thousandths(8000) };
        let config = GossipConfig { options: gossip, common: replication::config::Config::example(nodes) };
        let core = runtime.block_on(async {
            let transport = ChannelNetwork::new(1, LinkSpec::default(), [LOCAL, WRITER]).join(LOCAL);
            let context = Context::detached(config.common.clone(), transport);
            let recovered = Recovered::read(&config, &context).await;
            let Ok(recovered) = recovered else { panic!("no storage, no error") };
            Arc::new(Core::new(config, context, recovered, 1))
        });
        for peer in core.state().peers.values_mut() {
            *peer = Peer { connected: true, seen: true, ..Peer::default() };
        }
        let holds = (1..=DEFAULT_RETAINED as u64)
            .map(|round| core.rumour(announced(round, Digest::of(&round.to_le_bytes()), bytes)))
            .collect();
        let leadership = core.state().election.leadership();
        let update = wire::encode(&Update { leadership, profiles: Vec::new(), holds }).to_vec();
        let others = all.into_iter().filter(|node| *node != LOCAL);
        Self { core, announcements: others.map(|node| (node, update.clone())).collect(), _runtime: runtime }
    }

    /// Reads the announcements of all peers. Returns the number of checkpoints that are missing here.
    #[must_use]
    pub fn read_announcements(&self) -> usize {
        for (node, update) in &self.announcements {
            if let Ok(update) = wire::decode(update) {
                self.core.apply(*node, update);
            }
        }
        self.core.missing().len()
    }

    /// Returns the node after it has read all announcements. Use this to set up a benchmark of
    /// [`Self::plan`].
    #[must_use]
    pub fn with_announcements(self) -> Self {
        let _ = self.read_announcements();
        self
    }

    /// Looks up the sources of each missing checkpoint. Returns how many checkpoints have one.
    #[must_use]
    pub fn plan(&self) -> usize {
        let has_source = |announced: &Announcement| !self.core.sources(announced).is_empty();
        self.core.missing().into_iter().filter(has_source).count()
    }
}
