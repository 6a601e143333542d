//! What a node needs to take part in a job.

use std::sync::Arc;

use bytes::Bytes;
use replication::AnyStore;
use replication::Blob;
use replication::config::Exchange;
use transport::Transport;

use super::config::Config;
use super::event::Events;
use super::learner::Learner;

/// Receives the model of each round that this node finishes as the aggregator, before that round's event.
pub type Models = Arc<dyn Fn(&Blob) + Send + Sync>;

/// The argument of [`run`](super::run).
pub struct Participant {
    /// The job, the same on every node.
    pub config: Config,
    pub store: AnyStore,
    /// This node's transport on the learning plane.
    pub learning: Arc<dyn Transport>,
    /// How the aggregator distributes large parameters: directly to each worker, or with workers relaying
    /// them to each other.
    pub exchange: Exchange,
    /// Trains the model on this node's data.
    pub learner: Arc<dyn Learner>,
    /// The initial model, encoded; the same on every node.
    pub initial: Bytes,
    /// How suitable this node is as the aggregator; higher is better. [`Policy::Suitability`](super::Policy::Suitability) compares these
    /// scores.
    pub score: u32,
    pub events: Events,
    pub models: Models,
}

impl std::fmt::Debug for Participant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Participant").field("learning", &self.learning).finish_non_exhaustive()
    }
}
