//! Lifelines on the simulated network. A crash ends those to the node. A false alarm ends those of a node
//! although the aggregator is alive.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use tokio::sync::oneshot;

use super::Lifeline;
use crate::checkpoint::NodeId;

/// All simulated lifelines, in the order of their creation. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct SimulatedLifelines(Arc<Mutex<Vec<Made>>>);

/// The node that watches, the watched node, and the sender that ends the lifeline.
type Made = (NodeId, NodeId, oneshot::Sender<()>);

impl SimulatedLifelines {
    #[must_use]
    pub fn of(&self, node: NodeId) -> Arc<dyn Lifeline> {
        Arc::new(End { node, all: self.clone() })
    }

    /// Ends the lifelines of and to a crashed node.
    pub fn crash(&self, node: NodeId) {
        self.made().retain(|(by, _, _)| *by != node);
        self.cut(|_, to| to == node);
    }

    /// Ends the lifelines of `node` although no node has crashed.
    pub fn snap(&self, node: NodeId) {
        self.cut(|by, _| by == node);
    }

    fn made(&self) -> MutexGuard<'_, Vec<Made>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn cut(&self, ends: impl Fn(NodeId, NodeId) -> bool) {
        let mut all = self.made();
        for (by, to, end) in std::mem::take(&mut *all) {
            if ends(by, to) {
                // Fails if the lifeline is not watched any more.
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
    all: SimulatedLifelines,
}

#[async_trait]
impl Lifeline for End {
    fn close(&self) {
        self.all.crash(self.node);
    }

    async fn ended(&self, node: NodeId) {
        let (end, ended) = oneshot::channel();
        self.all.made().push((self.node, node, end));
        if ended.await.is_err() {
            // This node itself has crashed.
            std::future::pending::<()>().await;
        }
    }
}
