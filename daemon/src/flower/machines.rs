//! What the machines of a session are doing, for operators.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use replication::NodeId;

use super::delivery::Contacts;
use super::name_of;
use super::protocol::{DECLINES, Presence};
use crate::jobs::{Machine, MachineState};

/// For each node, whether its ClientApp is ready, or the error if the node did not answer. A node has no
/// entry until the first request to it completes.
pub(super) type Presences = BTreeMap<NodeId, Result<Presence, String>>;

/// What a session knows about its nodes besides their presence.
#[derive(Debug, Default)]
pub(super) struct Training {
    /// The nodes that have been asked to train, and have not replied yet.
    requests: Mutex<BTreeMap<NodeId, Arc<()>>>,
    warnings: Mutex<BTreeMap<NodeId, Option<String>>>,
}

impl Training {
    /// Counts `node` as training until the result is dropped.
    pub(super) fn begin(&self, node: NodeId) -> Arc<()> {
        self.requests.lock().entry(node).or_default().clone()
    }

    /// Sets the escaped warning of `node`, and returns whether it has changed.
    pub(super) fn set_warning(&self, node: NodeId, warning: Option<&str>) -> bool {
        let before = self.warnings.lock().insert(node, warning.map(String::from));
        before.flatten().as_deref() != warning
    }

    /// Describes the nodes in `presences` that are meant to train.
    pub(super) fn describe(&self, presences: &Presences, contacts: &Contacts) -> Vec<Machine> {
        let requests = self.requests.lock();
        let describe = |(node, presence): (&NodeId, &Result<Presence, String>)| {
            let is_training = requests.get(node).is_some_and(|count| Arc::strong_count(count) > 1);
            let (state, reason) = match presence {
                Ok(Presence::ServesOnly) => return None,
                Ok(Presence::Ready) if contacts.is_awaited(*node) => {
                    (MachineState::Unreachable, Some("the server is waiting for it to reconnect".into()))
                }
                Ok(Presence::Loading) => (MachineState::Loading, None),
                Ok(Presence::Ready) if is_training => (MachineState::Training, None),
                Ok(Presence::Ready | Presence::ReadyWithWarning(_)) => (MachineState::Ready, None),
                Ok(Presence::Differs(what)) => {
                    (MachineState::Rejected, Some(format!("its {what} differs from the server's")))
                }
                Ok(Presence::Declines) => (MachineState::Rejected, Some(DECLINES.into())),
                Ok(Presence::Broken(reason)) => (MachineState::Broken, Some(reason.clone())),
                Err(reason) => (MachineState::Unreachable, Some(reason.clone())),
            };
            let warning = self.warnings.lock().get(node).cloned().flatten();
            Some(Machine { warning, ..Machine::new(name_of(*node), state, reason.as_deref()) })
        };
        presences.iter().filter_map(describe).collect()
    }
}
