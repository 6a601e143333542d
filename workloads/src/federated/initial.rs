//! The initial parameters of a job, which are the same on every node.
//!
//! After the first round, they are needed only by an aggregator that finds no checkpoint. A job without a
//! training engine uses random parameters, which can be arbitrarily large. To save memory, such parameters
//! are dropped and regenerated from the seed when needed.

use replication::{Blob, Digest};
use support::pool::Pool;

use super::config::{Config, EngineKind};
use super::sized::SizedLearner;
use super::worker::Worker;

/// Where the initial parameters come from.
pub(crate) enum Initial {
    /// The parameters of the real model, which are small, or those of a simulation, which share their memory.
    Kept(Blob),
    /// Random parameters with this digest, regenerated from the seed on demand.
    Drawn(Digest),
}

impl Initial {
    pub(super) fn new(config: &Config, parameters: Blob) -> Self {
        match config.engine {
            EngineKind::None if Pool::current().is_none() => Self::Drawn(parameters.digest()),
            _ => Self::Kept(parameters),
        }
    }

    /// Returns the parameters, or `None` if the regenerated ones do not match the original digest. `worker`
    /// is this node's worker, which may still have a copy.
    pub(super) fn parameters(&self, config: &Config, worker: &Worker) -> Option<Blob> {
        match self {
            Self::Kept(parameters) => Some(parameters.clone()),
            Self::Drawn(digest) => {
                worker.kept(*digest).or_else(|| Blob::verified(*digest, SizedLearner::initial(config).ok()?))
            }
        }
    }
}
