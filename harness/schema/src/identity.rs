//! Credentials of a run's nodes. The harness treats them as opaque values.

use std::collections::BTreeMap;
use std::fmt;

use common::flower::TRAINER_BASE;
use replication::NodeId;
use serde::{Deserialize, Serialize};
use transport::identity as transport;

use crate::plan::{Plan, WorkloadPlan};

/// Returns the node ids of the plan's training-only machines, which have credentials but are no members.
pub fn trainers_of(plan: &Plan) -> impl Iterator<Item = NodeId> + use<> {
    let count = if let WorkloadPlan::Flower(flower) = &plan.workload { flower.trainers } else { 0 };
    (1..=count).map(|number| NodeId(TRAINER_BASE + u64::from(number)))
}

const SHARED_SECRET: &str = "shared_secret";

/// One node's credentials, including the private key, as an opaque value. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Identity(pub serde_json::Value);

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Identity(redacted)")
    }
}

impl Identity {
    /// Decodes the credentials for the transport.
    ///
    /// # Errors
    /// If they were not created by [`issue`].
    pub fn decode(&self) -> anyhow::Result<transport::Identity> {
        // Discard the parse error, because it could quote the private key.
        serde_json::from_value(self.0.clone())
            .map_err(|_| anyhow::anyhow!("the node was given no usable credentials"))
    }

    /// Returns 64 random hex digits that all nodes of the run share. An external system authenticates with them.
    #[must_use]
    pub fn shared_secret(&self) -> Option<&str> {
        self.0[SHARED_SECRET].as_str()
    }
}

/// A function that creates the credentials of a run: one identity per node.
pub type Issue = fn(&[NodeId]) -> anyhow::Result<BTreeMap<NodeId, Identity>>;

/// Creates an identity with a new key for each of `nodes`.
///
/// # Errors
/// If the system provides no random numbers.
pub fn issue(nodes: &[NodeId]) -> anyhow::Result<BTreeMap<NodeId, Identity>> {
    let keys = transport::KeySet::generate(nodes.iter().copied())?;
    let secret: String = transport::secret()?.iter().map(|byte| format!("{byte:02x}")).collect();
    let encode = |node: &NodeId| {
        let mut identity = serde_json::to_value(keys.identity(*node))?;
        identity[SHARED_SECRET] = secret.clone().into();
        Ok((*node, Identity(identity)))
    };
    nodes.iter().map(encode).collect()
}

/// Returns empty identities. Simulated nodes need no credentials, because they cannot be reached from outside
/// the process.
///
/// # Errors
/// Never fails.
pub fn none(nodes: &[NodeId]) -> anyhow::Result<BTreeMap<NodeId, Identity>> {
    Ok(nodes.iter().map(|node| (*node, Identity(serde_json::Value::Null))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_holds_no_secret() {
        let identity = Identity(serde_json::json!({"key": "-----BEGIN PRIVATE KEY-----"}));
        assert_eq!(format!("{identity:?}"), "Identity(redacted)");
    }

    #[test]
    fn every_node_gets_an_identity() {
        let nodes = [NodeId(1), NodeId(2)];
        assert_eq!(issue(&nodes).unwrap().keys().copied().collect::<Vec<_>>(), nodes);
    }
}
