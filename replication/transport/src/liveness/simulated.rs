//! Liveness connections on the simulated network. A crash closes the connections to the crashed node. A false
//! alarm closes a node's outgoing connections although the aggregator is alive.

use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use support::NodeId;
use tokio::sync::oneshot;

use super::Liveness;

/// All simulated liveness connections, in order of creation. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct SimulatedLiveness(Arc<Mutex<Vec<Made>>>);

/// One simulated connection: the node that opened it, the node that it watches, and the channel that reports
/// its closing.
type Made = (NodeId, NodeId, oneshot::Sender<()>);

impl SimulatedLiveness {
    /// Returns the liveness endpoint of `node`.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Arc<dyn Liveness> {
        Arc::new(End { node, all: self.clone() })
    }

    /// Closes the connections from and to a crashed node.
    pub fn crash(&self, node: NodeId) {
        self.made().retain(|(by, _, _)| *by != node);
        self.cut(|_, to| to == node);
    }

    /// Simulates a false alarm: closes the outgoing connections of `node` although no node has crashed.
    pub fn snap(&self, node: NodeId) {
        self.cut(|by, _| by == node);
    }

    fn made(&self) -> MutexGuard<'_, Vec<Made>> {
        self.0.lock()
    }

    fn cut(&self, ends: impl Fn(NodeId, NodeId) -> bool) {
        let mut all = self.made();
        for (by, to, end) in std::mem::take(&mut *all) {
            if ends(by, to) {
                // Sending fails if the watching node has stopped waiting, which is harmless.
                let _ = end.send(());
            } else if !end.is_closed() {
                all.push((by, to, end));
            }
        }
    }
}

#[derive(Debug)]
struct End {
    node: NodeId,
    all: SimulatedLiveness,
}

#[async_trait]
impl Liveness for End {
    fn close(&self) {
        self.all.crash(self.node);
    }

    async fn ended(&self, node: NodeId) {
        let (end, ended) = oneshot::channel();
        self.all.made().push((self.node, node, end));
        if ended.await.is_err() {
            // This node itself has crashed, so it must not report a closed connection.
            std::future::pending::<()>().await;
        }
    }
}
