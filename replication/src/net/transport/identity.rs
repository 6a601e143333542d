//! Node identities: certificates issued for one run, and the TLS configurations that verify them.
//!
//! The process that starts a run creates one [`Authority`], issues one [`Identity`] per node, and passes it
//! to the node over standard input. The key of the authority never leaves that process. Nodes that are
//! started independently share a secret instead ([`Authority::shared`]).
//!
//! Both ends of a connection authenticate with TLS 1.3, using the `ring` library. The dialling node checks
//! that the certificate names the node that it dialled. The accepting node learns from the certificate which
//! node is calling.
//!
//! Secrets that must stay the same across a restart are derived from the node's private key
//! ([`Identity::derive_key`]), so they need not be stored. One example is the key for QUIC's stateless
//! resets.
//!
//! Certificates do not expire, because single-board computers boot with the clock set to 1970. That is safe
//! for a run, because every run has a new authority and accepts no certificate of an earlier one.

use std::fmt;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use serde::{Deserialize, Serialize};

use super::signer::{self, Keyring, PublicKeys};
use super::{Lane, frame};
use crate::checkpoint::NodeId;

/// The node id in the certificate of every client. A client is a process that uses a cluster without being
/// one of its nodes. All clients can share this id, because the application protocol tells them apart. No
/// node has this id.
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
    /// Returns the application protocol name (ALPN) of a connection on `lane`. It consists of the plane, the
    /// version of the wire format and the lane, for example `checkpoint-replication/5/bulk`.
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
        format!("checkpoint-{plane}/{}/{lane}", frame::VERSION).into_bytes()
    }
}

/// An error while creating or loading certificates and keys.
#[derive(Debug, Clone, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot create a certificate: {0}")]
    Make(#[from] rcgen::Error),
    #[error("cannot get random bytes from the operating system")]
    NoRandomness,
    #[error("cannot create a signing key: {0}")]
    SigningKey(String),
    #[error("the {part} of node {node}'s identity is not valid PEM: {reason}")]
    Pem { node: NodeId, part: &'static str, reason: String },
    #[error("node {node}'s identity cannot be used: {reason}")]
    Unusable { node: NodeId, reason: String },
}

/// Maximum length of the run name in certificates. Truncating a name is harmless, because runs are told apart
/// by the key of their authority, not by name.
const MAX_RUN_LABEL_BYTES: usize = 40;

/// The prefix of a 32-byte Ed25519 key in PKCS #8 version 1 (RFC 8410, section 7).
const PKCS8_ED25519: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// The certificate authority of one run, or of a cluster whose nodes share a secret.
pub struct Authority {
    domain: String,
    issuer: CertifiedIssuer<'static, KeyPair>,
    /// Seed from which the nodes' signing keys are derived.
    signing_root: [u8; 32],
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("domain", &self.domain).finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates an authority with a fresh key. `run_name` becomes part of the DNS name in each certificate,
    /// with invalid characters replaced by `-`.
    ///
    /// # Errors
    /// [`IdentityError::Make`].
    pub fn new(run_name: &str) -> Result<Self, IdentityError> {
        Self::with_key(run_name, KeyPair::generate()?, secret()?)
    }

    /// Derives an authority from a shared `secret`. Each process of a cluster issues its own identity and
    /// accepts those of all processes with the same `name` and `secret`.
    ///
    /// Anyone who has the secret can impersonate any node and sign for it.
    ///
    /// A node that issues itself a new identity after a restart gets a new private key, so it cannot reset
    /// its old QUIC connections. Its peers notice that those connections are dead only when their idle
    /// timeout expires.
    ///
    /// # Errors
    /// [`IdentityError::Make`].
    pub fn shared(name: &str, secret: &[u8; 32]) -> Result<Self, IdentityError> {
        let seed = blake3::derive_key("checkpoint-replication 2026-12 key of a shared authority", secret);
        let key = [&PKCS8_ED25519[..], &seed].concat();
        let key = PrivatePkcs8KeyDer::from(key);
        let signing_root = blake3::derive_key("checkpoint-replication 2026-12 keys for signatures", secret);
        Self::with_key(name, KeyPair::from_pkcs8_der_and_sign_algo(&key, &rcgen::PKCS_ED25519)?, signing_root)
    }

    fn with_key(name: &str, key: KeyPair, signing_root: [u8; 32]) -> Result<Self, IdentityError> {
        let domain = dns_label(name);
        let mut params = lasting(CertificateParams::default());
        params.distinguished_name.push(DnType::CommonName, format!("authority of {domain}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        Ok(Self { domain, issuer: CertifiedIssuer::self_signed(params, key)?, signing_root })
    }

    /// Returns the keys with which `nodes` verify each other's signatures, for
    /// [`Identity::with_public_keys`].
    ///
    /// # Errors
    /// [`IdentityError::SigningKey`].
    pub fn public_keys(&self, nodes: &[NodeId]) -> Result<PublicKeys, IdentityError> {
        Ok(PublicKeys::derive(&self.signing_root, nodes)?)
    }

    /// Issues a certificate and key for `node`.
    ///
    /// # Errors
    /// [`IdentityError::Make`].
    pub fn issue(&self, node: NodeId) -> Result<Identity, IdentityError> {
        let name = dns_name(node, &self.domain);
        let mut params = lasting(CertificateParams::new(vec![name.clone()])?);
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok(Identity {
            node,
            domain: self.domain.clone(),
            authority_pem: self.issuer.pem(),
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
            signing_seed: signer::key_seed(&self.signing_root, node),
            public_keys: PublicKeys::default(),
        })
    }
}

/// Makes a certificate valid at any time, because a single-board computer without a battery-backed clock may
/// have the wrong date.
fn lasting(mut params: CertificateParams) -> CertificateParams {
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = rcgen::date_time_ymd(2999, 12, 31);
    params
}

fn dns_label(name: &str) -> String {
    let label: String = name
        .chars()
        .take(MAX_RUN_LABEL_BYTES)
        .map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' })
        .collect();
    match label.trim_matches('-') {
        "" => "run".into(),
        label => label.into(),
    }
}

fn dns_name(node: NodeId, domain: &str) -> String {
    format!("node-{node}.{domain}")
}

/// The credentials with which a node authenticates itself and verifies its peers. The serialised form
/// **contains the private key**.
#[derive(Clone, Serialize, Deserialize)]
pub struct Identity {
    node: NodeId,
    domain: String,
    authority_pem: String,
    certificate_pem: String,
    key_pem: String,
    signing_seed: [u8; 32],
    /// The public keys of all nodes; empty unless set with [`Identity::with_public_keys`].
    public_keys: PublicKeys,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("name", &self.name()).finish_non_exhaustive()
    }
}

impl Identity {
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the name in the certificate, for example `node-3.trial-7`.
    #[must_use]
    pub fn name(&self) -> String {
        self.name_of(self.node)
    }

    /// Returns the name in `node`'s certificate.
    #[must_use]
    pub fn name_of(&self, node: NodeId) -> String {
        dns_name(node, &self.domain)
    }

    /// Sets the public keys for verifying the signatures of other nodes. Only a Byzantine fault tolerant
    /// backend needs them.
    #[must_use]
    pub fn with_public_keys(self, public_keys: PublicKeys) -> Self {
        Self { public_keys, ..self }
    }

    /// Additionally trusts certificates issued by `other`, so that the authority can be rotated without
    /// downtime.
    #[must_use]
    pub fn also_trusting(mut self, other: &Authority) -> Self {
        self.authority_pem.push_str(&other.issuer.pem());
        self
    }

    /// Returns the keyring that signs for this node and verifies the signatures of others.
    ///
    /// # Errors
    /// [`IdentityError::SigningKey`].
    pub fn keyring(&self) -> Result<Keyring, IdentityError> {
        Ok(Keyring::new(&self.signing_seed, self.public_keys.clone())?)
    }

    /// Derives a secret that only this identity can compute. It is the same after a restart. Each `purpose`
    /// yields a different secret.
    #[must_use]
    pub fn derive_key(&self, purpose: &str) -> [u8; 32] {
        blake3::derive_key(purpose, self.key_pem.as_bytes())
    }

    /// Returns the node among `candidates` to which a **verified** peer certificate was issued.
    #[must_use]
    pub fn whose(&self, certificate: &CertificateDer<'_>, candidates: &[NodeId]) -> Option<NodeId> {
        let parsed = ParsedCertificate::try_from(certificate).ok()?;
        candidates.iter().copied().find(|node| {
            ServerName::try_from(self.name_of(*node))
                .is_ok_and(|name| rustls::client::verify_server_name(&parsed, &name).is_ok())
        })
    }

    /// Returns the TLS configuration for accepted connections on both lanes of `plane`. The peer must have a
    /// certificate of the same run.
    ///
    /// # Errors
    /// [`IdentityError::Pem`] or [`IdentityError::Unusable`].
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
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots()?.into(), provider.clone())
            .build()
            .map_err(|error| self.unusable(error))?;
        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| self.unusable(error))?
            .with_client_cert_verifier(verifier)
            .with_single_cert(self.certificates()?, self.private_key()?)
            .map_err(|error| self.unusable(error))?;
        config.alpn_protocols = protocols;
        // Send no session tickets: connections are long-lived, so resuming a TLS session would save little.
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Returns the TLS configuration for dialled connections on one lane. The peer must have a certificate of
    /// the same run, with the name that was dialled.
    ///
    /// # Errors
    /// [`IdentityError::Pem`] or [`IdentityError::Unusable`].
    pub fn client_config(&self, plane: Plane, lane: Lane) -> Result<rustls::ClientConfig, IdentityError> {
        self.client(plane.protocol(lane))
    }

    fn client(&self, protocol: Vec<u8>) -> Result<rustls::ClientConfig, IdentityError> {
        let mut config = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| self.unusable(error))?
            .with_root_certificates(self.roots()?)
            .with_client_auth_cert(self.certificates()?, self.private_key()?)
            .map_err(|error| self.unusable(error))?;
        config.alpn_protocols = vec![protocol];
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }

    fn roots(&self) -> Result<rustls::RootCertStore, IdentityError> {
        let mut roots = rustls::RootCertStore::empty();
        for authority in CertificateDer::pem_slice_iter(self.authority_pem.as_bytes()) {
            let authority = authority.map_err(|error| self.bad_pem("authority", error))?;
            roots.add(authority).map_err(|error| self.unusable(error))?;
        }
        if roots.is_empty() {
            return Err(self.bad_pem("authority", rustls::pki_types::pem::Error::NoItemsFound));
        }
        Ok(roots)
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
        CertificateDer::from_pem_slice(self.certificate_pem.as_bytes())
            .map(|certificate| vec![certificate])
            .map_err(|error| self.bad_pem("certificate", error))
    }

    fn private_key(&self) -> Result<PrivateKeyDer<'static>, IdentityError> {
        PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes()).map_err(|error| self.bad_pem("key", error))
    }

    fn bad_pem(&self, part: &'static str, error: rustls::pki_types::pem::Error) -> IdentityError {
        IdentityError::Pem { node: self.node, part, reason: error.to_string() }
    }

    fn unusable(&self, error: impl fmt::Display) -> IdentityError {
        IdentityError::Unusable { node: self.node, reason: error.to_string() }
    }
}

/// Returns the application protocol (ALPN) of a liveness connection.
fn liveness_protocol() -> Vec<u8> {
    format!("checkpoint-replication/{}/liveness", frame::VERSION).into_bytes()
}

/// Returns the cryptography provider for all connections. It is passed to rustls explicitly, because a
/// library should leave the process-wide default to the application.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Generates a secret for [`Authority::shared`].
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

impl From<ring::error::KeyRejected> for IdentityError {
    fn from(error: ring::error::KeyRejected) -> Self {
        Self::SigningKey(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_names_its_node_and_no_other() {
        let authority = Authority::new("Trial 7/x").unwrap();
        let identity = authority.issue(NodeId(3)).unwrap();
        assert_eq!(identity.name(), "node-3.trial-7-x");
        let certificate = identity.certificates().unwrap().remove(0);
        let nodes = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect::<Vec<_>>();
        assert_eq!(identity.whose(&certificate, &nodes(&[1, 2, 3, 30])), Some(NodeId(3)));
        assert_eq!(identity.whose(&certificate, &nodes(&[1, 2, 30, 33])), None);
    }

    /// A node accepts a certificate only if its issuer was derived from the same shared secret as the node's
    /// own.
    #[test]
    fn nodes_with_the_same_secret_trust_each_other() {
        let issue =
            |secret, node| Authority::shared("cluster", &secret).unwrap().issue(NodeId(node)).unwrap();
        let one = issue([1; 32], 1);
        let two = issue([1; 32], 2);
        let foreign = issue([2; 32], 2);
        let accepts = |server: &Identity, client: &Identity| {
            let verifier =
                WebPkiClientVerifier::builder_with_provider(server.roots().unwrap().into(), provider());
            let certificate = client.certificates().unwrap().remove(0);
            let now = rustls::pki_types::UnixTime::now();
            verifier.build().unwrap().verify_client_cert(&certificate, &[], now).is_ok()
        };
        assert!(accepts(&one, &two) && accepts(&two, &one));
        assert!(!accepts(&one, &foreign) && !accepts(&foreign, &one));
    }

    #[test]
    fn an_identity_survives_serialization() {
        let identity = Authority::new("run").unwrap().issue(NodeId(1)).unwrap();
        let text = postcard::to_allocvec(&identity).unwrap();
        let copy: Identity = postcard::from_bytes(&text).unwrap();
        assert!(copy.server_config(Plane::Replication).is_ok());
        assert!(copy.client_config(Plane::Learning, Lane::Bulk).is_ok());
        assert_eq!(copy.derive_key("a"), identity.derive_key("a"));
        assert_ne!(copy.derive_key("a"), identity.derive_key("b"));
    }

    #[test]
    fn debug_output_has_no_key() {
        let identity = Authority::new("run").unwrap().issue(NodeId(1)).unwrap();
        let text = format!("{identity:?}");
        assert!(text.contains("node-1.run") && !text.contains("KEY") && text.len() < 80, "{text}");
    }

    #[test]
    fn garbage_is_an_error() {
        let mut identity = Authority::new("run").unwrap().issue(NodeId(1)).unwrap();
        identity.key_pem = "no key".into();
        assert!(matches!(
            identity.server_config(Plane::Learning),
            Err(IdentityError::Pem { part: "key", .. })
        ));
    }
}
