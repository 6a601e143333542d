//! Node identities, and the TLS configurations that verify them.
//!
//! Each node has its own private key, and a list of the public keys of the others, as in WireGuard. There is no
//! certificate authority, so removing a key from the lists revokes it. Nothing expires, which suits
//! single-board computers that boot with the clock set to 1970.
//!
//! Both ends of a connection authenticate with TLS 1.3 and raw public keys (RFC 7250). The dialling node checks
//! that the key is that of the node that it dialled. The accepting node learns from the key which node is calling.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::crypto::CryptoProvider;
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use support::NodeId;

pub use super::keys::{InvalidKey, PrivateKey, PublicKey, PublicKeys};
use super::signer::Keyring;
pub use super::verifier::server_name;
use super::verifier::{ClientVerifier, ServerVerifier};
use super::{Lane, frame};

/// The node id of every client. A client is a process that uses a cluster without being one of its nodes. All
/// clients can share this id and its key, because the application protocol tells them apart.
pub const CLIENT: NodeId = NodeId(u64::MAX);

/// The kind of traffic of an endpoint. Endpoints of different planes refuse each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Plane {
    Learning,
    /// Election and replication.
    Replication,
}

impl Plane {
    /// Returns the application protocol name (ALPN) of a connection on `lane`, for example
    /// `checkpoint-replication/bulk`. It has no version, because TLS would refuse another one without naming it.
    #[must_use]
    pub fn protocol(self, lane: Lane) -> Vec<u8> {
        let plane = match self {
            Self::Learning => "learning",
            Self::Replication => "replication",
        };
        let lane = match lane {
            Lane::Control => "control",
            Lane::Bulk => "bulk",
        };
        format!("checkpoint-{plane}/{lane}").into_bytes()
    }
}

/// An error while creating or using keys.
#[derive(Debug, Clone, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot get random bytes from the operating system")]
    NoRandomness,
    #[error("cannot set up TLS: {0}")]
    Tls(#[from] rustls::Error),
}

/// New keys for a group of nodes that one process sets up, such as those of a benchmark run.
#[derive(Debug)]
pub struct KeySet {
    private_keys: BTreeMap<NodeId, PrivateKey>,
    public_keys: PublicKeys,
}

impl KeySet {
    /// Generates a key for each of `nodes`.
    ///
    /// # Errors
    /// [`IdentityError::NoRandomness`].
    pub fn generate(nodes: impl IntoIterator<Item = NodeId>) -> Result<Self, IdentityError> {
        let mut private_keys = BTreeMap::new();
        for node in nodes {
            private_keys.insert(node, generate_key()?);
        }

        let public_keys = private_keys.iter().map(|(node, key)| (*node, key.public_key())).collect();
        Ok(Self { private_keys, public_keys })
    }

    /// Returns the identity of `node`, which accepts all nodes of the group, or `None` if it is not one of them.
    #[must_use]
    pub fn identity(&self, node: NodeId) -> Option<Identity> {
        Some(Identity::new(node, self.private_keys.get(&node)?.clone(), self.public_keys.clone()))
    }
}

/// Keys whose owners are told that they were removed. They are refused like any unknown key, but only after the
/// handshake, so that they can trust the reason.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Revoked {
    pub keys: BTreeSet<PublicKey>,
    /// A number that the owners are also told, such as how often the cluster was rebuilt.
    pub generation: u32,
}

/// The keys with which a node authenticates itself and verifies its peers. The serialised form **contains the
/// private key**.
#[derive(Clone, Serialize, Deserialize)]
pub struct Identity {
    node: NodeId,
    pub private_key: PrivateKey,
    /// The nodes that this node recognises.
    pub public_keys: PublicKeys,
    pub revoked: Revoked,
    /// A DNS label for each of some peers, which that peer sees even if it refuses this node's key. It is not encrypted.
    #[serde(default)]
    pub labels: BTreeMap<NodeId, String>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Identity {
    /// Creates the identity of `node`, which recognises the owners of `public_keys`.
    #[must_use]
    pub fn new(node: NodeId, private_key: PrivateKey, public_keys: PublicKeys) -> Self {
        Self { node, private_key, public_keys, revoked: Revoked::default(), labels: BTreeMap::new() }
    }

    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the keyring that signs for this node and verifies the signatures of others.
    #[must_use]
    pub fn keyring(&self) -> Keyring {
        Keyring::new(&self.private_key, self.public_keys.clone())
    }

    /// Derives a secret that only this identity can compute, such as the key of QUIC's stateless resets. It is the
    /// same after a restart. Each `purpose` yields a different secret.
    pub(crate) fn derive_key(&self, purpose: &str) -> [u8; 32] {
        blake3::derive_key(purpose, &self.private_key.0)
    }

    /// Returns the node that owns `key`.
    pub(crate) fn owner_of(&self, key: PublicKey) -> Option<NodeId> {
        self.public_keys.iter().find(|(_, known)| **known == key).map(|(node, _)| *node)
    }

    /// Returns the TLS configuration for accepted connections on both lanes of `plane`. The peer must have a
    /// known or a revoked key, so the caller must still look up its owner.
    ///
    /// # Errors
    /// [`IdentityError::Tls`].
    pub fn server_config(&self, plane: Plane) -> Result<rustls::ServerConfig, IdentityError> {
        self.server(vec![plane.protocol(Lane::Control), plane.protocol(Lane::Bulk)])
    }

    pub(crate) fn liveness_server(&self) -> Result<rustls::ServerConfig, IdentityError> {
        self.server(vec![liveness_protocol()])
    }

    pub(crate) fn liveness_client(&self) -> Result<rustls::ClientConfig, IdentityError> {
        self.client(liveness_protocol())
    }

    fn server(&self, protocols: Vec<Vec<u8>>) -> Result<rustls::ServerConfig, IdentityError> {
        let provider = provider();
        let verifier = ClientVerifier {
            keys: self.public_keys.values().chain(&self.revoked.keys).copied().collect(),
            algorithms: provider.signature_verification_algorithms,
        };

        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(self.tls_key()?)));
        config.alpn_protocols = protocols;
        // A peer with AES instructions loses far less with ChaCha20 than this host would with AES.
        config.ignore_client_order = !has_aes_instructions();
        // Send no session tickets: connections are long-lived, so resuming a TLS session would save little.
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Returns the TLS configuration for dialled connections on one lane. The peer must have the key of
    /// the node whose [`server_name`] was dialled.
    ///
    /// # Errors
    /// [`IdentityError::Tls`].
    pub fn client_config(&self, plane: Plane, lane: Lane) -> Result<rustls::ClientConfig, IdentityError> {
        self.client(plane.protocol(lane))
    }

    fn client(&self, protocol: Vec<u8>) -> Result<rustls::ClientConfig, IdentityError> {
        let provider = provider();
        let verifier = ServerVerifier {
            keys: self.public_keys.clone(),
            algorithms: provider.signature_verification_algorithms,
        };

        // `dangerous` is how rustls installs any verifier other than that of the web's certificate authorities.
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(self.tls_key()?)));
        config.alpn_protocols = vec![protocol];
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }

    fn tls_key(&self) -> Result<Arc<CertifiedKey>, IdentityError> {
        let signing_key = rustls::crypto::ring::sign::any_eddsa_type(&self.private_key.to_der())?;
        let presented = self.private_key.public_key().to_der().to_vec();
        Ok(Arc::new(CertifiedKey::new(vec![presented.into()], signing_key)))
    }
}

/// Returns the application protocol (ALPN) of a liveness connection.
fn liveness_protocol() -> Vec<u8> {
    format!("checkpoint-replication/{}/liveness", frame::VERSION).into_bytes()
}

/// Returns the cryptography provider for all connections. It is passed to rustls explicitly, because a
/// library should leave the process-wide default to the application.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "post-quantum keys would add 2 kB to every handshake on a slow link, and AWS-LC to every build"
    )]
    let mut provider = rustls::crypto::ring::default_provider();
    if !has_aes_instructions() {
        provider
            .cipher_suites
            .sort_by_key(|suite| suite.suite() != rustls::CipherSuite::TLS13_CHACHA20_POLY1305_SHA256);
    }
    Arc::new(provider)
}

/// Without them, as on a Raspberry Pi 3 or 4, ChaCha20 is several times as fast as AES.
fn has_aes_instructions() -> bool {
    cfg_select! {
        any(target_arch = "x86", target_arch = "x86_64") => { std::arch::is_x86_feature_detected!("aes") }
        target_arch = "aarch64" => { std::arch::is_aarch64_feature_detected!("aes") }
        _ => { false }
    }
}

/// Generates a private key.
///
/// # Errors
/// [`IdentityError::NoRandomness`].
pub fn generate_key() -> Result<PrivateKey, IdentityError> {
    secret().map(PrivateKey::from_seed)
}

/// Returns 32 random bytes from the operating system.
///
/// # Errors
/// [`IdentityError::NoRandomness`].
pub fn secret() -> Result<[u8; 32], IdentityError> {
    let mut secret = [0; 32];
    random(&mut secret).map(|()| secret)
}

/// Fills `bytes` with randomness from the operating system.
pub(crate) fn random(bytes: &mut [u8]) -> Result<(), IdentityError> {
    provider().secure_random.fill(bytes).map_err(|_| IdentityError::NoRandomness)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_serialised_with_its_key_but_never_printed_with_it() {
        let identity = KeySet::generate([NodeId(1)]).unwrap().identity(NodeId(1)).unwrap();
        let copy: Identity = serde_json::from_str(&serde_json::to_string(&identity).unwrap()).unwrap();

        assert_eq!(copy.derive_key("a"), identity.derive_key("a"));
        assert_ne!(copy.derive_key("a"), identity.derive_key("b"));
        assert_eq!(
            format!("{identity:?} {:?}", identity.private_key),
            "Identity { node: NodeId(1), .. } PrivateKey(redacted)"
        );
    }
}
