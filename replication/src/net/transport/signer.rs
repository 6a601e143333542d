//! Signatures that prove which node wrote a message. Forwarded messages need them, because a connection
//! authenticates only the node that forwards a message, not its author.
//!
//! The public keys come from the certificate authority, never from the nodes: a node that announced its own
//! key could give each peer a different one.

use std::collections::BTreeMap;
use std::fmt;

use ring::error::KeyRejected;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

use crate::checkpoint::NodeId;

/// A signature: 64 bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Signature(pub(crate) [[u8; 32]; 2]);

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Signature({:02x}{:02x}..)", self.0[0][0], self.0[0][1])
    }
}

/// Signs for this node and verifies the signatures of other nodes.
pub trait Signer: fmt::Debug + Send + Sync + 'static {
    fn sign(&self, message: &[u8]) -> Signature;

    /// Returns whether `node` has signed `message`. False if its key is unknown.
    fn verifies(&self, node: NodeId, message: &[u8], signature: &Signature) -> bool;
}

/// The keys with which the nodes of a cluster check each other's signatures (Ed25519).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PublicKeys(BTreeMap<NodeId, [u8; 32]>);

/// Derives the seed of `node`'s signing key from `root`, the secret seed of the certificate authority.
pub(super) fn key_seed(root: &[u8; 32], node: NodeId) -> [u8; 32] {
    *blake3::keyed_hash(root, &node.0.to_be_bytes()).as_bytes()
}

fn pair(seed: &[u8; 32]) -> Result<Ed25519KeyPair, KeyRejected> {
    Ed25519KeyPair::from_seed_unchecked(seed)
}

impl PublicKeys {
    /// Derives the public keys of `nodes` from the authority's seed `root`.
    pub(super) fn derive(root: &[u8; 32], nodes: &[NodeId]) -> Result<Self, KeyRejected> {
        let key = |node: &NodeId| {
            let mut key = [0; 32];
            key.copy_from_slice(pair(&key_seed(root, *node))?.public_key().as_ref());
            Ok((*node, key))
        };
        nodes.iter().map(key).collect::<Result<_, _>>().map(Self)
    }
}

/// A node's own key pair and the public keys of all nodes.
#[derive(Debug)]
pub struct Keyring {
    own: Ed25519KeyPair,
    known: PublicKeys,
}

impl Keyring {
    /// Creates a keyring from this node's `seed` and the `known` public keys.
    pub(super) fn new(seed: &[u8; 32], known: PublicKeys) -> Result<Self, KeyRejected> {
        Ok(Self { own: pair(seed)?, known })
    }
}

impl Signer for Keyring {
    fn sign(&self, message: &[u8]) -> Signature {
        let signed = self.own.sign(message);
        let mut halves = [[0; 32]; 2];
        for (half, bytes) in halves.iter_mut().zip(signed.as_ref().chunks_exact(32)) {
            half.copy_from_slice(bytes);
        }
        Signature(halves)
    }

    fn verifies(&self, node: NodeId, message: &[u8], signature: &Signature) -> bool {
        let Some(key) = self.known.0.get(&node) else { return false };
        UnparsedPublicKey::new(&ED25519, key).verify(message, signature.0.as_flattened()).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_node_itself_signs_for_it() {
        let root = [7; 32];
        let nodes = [1, 2].map(NodeId);
        let keys = PublicKeys::derive(&root, &nodes).unwrap();
        let [one, two] = nodes.map(|node| Keyring::new(&key_seed(&root, node), keys.clone()).unwrap());
        let signature = one.sign(b"vote");
        assert!(two.verifies(NodeId(1), b"vote", &signature));
        for (node, message) in [(1, &b"other"[..]), (2, b"vote"), (3, b"vote")] {
            assert!(!two.verifies(NodeId(node), message, &signature), "{node}");
        }
    }
}
