//! Tracks whether a node has opened its store and can serve requests for jobs.

use std::sync::Arc;

use tokio::sync::watch;

use super::Jobs;
use crate::Error;

const STARTING: &str = "the node is starting";

/// Holds a node's `Jobs` once its store is open, and until then the reason why the node is not ready. Clones
/// share the state.
#[derive(Debug, Clone)]
pub struct Readiness(watch::Sender<Result<Arc<Jobs>, String>>);

impl Default for Readiness {
    fn default() -> Self {
        Self(watch::Sender::new(Err(STARTING.into())))
    }
}

impl Readiness {
    /// Marks the node as ready, so that requests are passed to `jobs` from now on.
    pub fn open(&self, jobs: Arc<Jobs>) {
        self.0.send_modify(|state| *state = Ok(jobs));
    }

    /// Sets the reason with which requests are refused. Has no effect once the store is open.
    pub fn wait_for(&self, reason: String) {
        self.0.send_if_modified(|state| state.as_mut().map_err(|old| *old = reason).is_err());
    }

    /// Returns whether the node has neither opened its store nor found a reason to wait.
    pub(crate) fn is_starting(&self) -> bool {
        self.0.borrow().as_ref().is_err_and(|reason| reason == STARTING)
    }

    pub(crate) fn notify(&self) {
        self.0.send_modify(|_| ());
    }

    pub(crate) fn get(&self) -> Result<Arc<Jobs>, Error> {
        self.0.borrow().clone().map_err(Error::NotReady)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Result<Arc<Jobs>, String>> {
        self.0.subscribe()
    }
}
