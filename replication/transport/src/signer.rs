//! Signatures that prove which node wrote a message. Forwarded messages need them, because a connection
//! authenticates only the node that forwards a message, not its author.
//!
//! The public keys come from the configuration, never from the nodes: a node that announced its own
//! key could give each peer a different one.

use std::fmt;

use ring::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use support::NodeId;

use super::keys::{PrivateKey, PublicKeys};

/// Precedes every signed message. The same key signs TLS handshakes, whose messages start with spaces (RFC 8446,
/// section 4.4.3), so neither kind of signature is valid as the other.
const CONTEXT: &[u8] = b"checkpoint-replication message\0";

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

/// A node's own key pair and the public keys of all nodes.
#[derive(Debug)]
pub struct Keyring {
    own: Ed25519KeyPair,
    known: PublicKeys,
}

impl Keyring {
    pub(super) fn new(own: &PrivateKey, known: PublicKeys) -> Self {
        Self { own: own.pair(), known }
    }
}

impl Signer for Keyring {
    fn sign(&self, message: &[u8]) -> Signature {
        let signed = self.own.sign(&[CONTEXT, message].concat());
        let mut halves = [[0; 32]; 2];
        halves.as_flattened_mut().copy_from_slice(signed.as_ref());
        Signature(halves)
    }

    fn verifies(&self, node: NodeId, message: &[u8], signature: &Signature) -> bool {
        let Some(key) = self.known.get(&node) else { return false };
        UnparsedPublicKey::new(&ED25519, key.0)
            .verify(&[CONTEXT, message].concat(), signature.0.as_flattened())
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_node_itself_signs_for_it() {
        let keys = [1, 2].map(|seed| PrivateKey::from_seed([seed; 32]));
        let known: PublicKeys = (1..).map(NodeId).zip(keys.iter().map(PrivateKey::public_key)).collect();
        let [one, two] = keys.map(|key| Keyring::new(&key, known.clone()));
        let signature = one.sign(b"vote");
        assert!(two.verifies(NodeId(1), b"vote", &signature));
        for (node, message) in [(1, &b"other"[..]), (2, b"vote"), (3, b"vote")] {
            assert!(!two.verifies(NodeId(node), message, &signature), "{node}");
        }
    }
}
