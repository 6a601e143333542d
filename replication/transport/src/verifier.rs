//! Tells rustls which raw public keys (RFC 7250) to accept. rustls verifies that a peer owns the key that it presents.

use std::collections::BTreeSet;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use support::NodeId;

use super::keys::{PublicKey, PublicKeys};

/// rustls reports this error to the peer with the alert `unknown_ca`.
const UNKNOWN_KEY: Error = Error::InvalidCertificate(CertificateError::UnknownIssuer);

/// Returns the TLS server name under which `node` is dialled.
#[must_use]
pub fn server_name(node: NodeId) -> String {
    format!("node-{node}")
}

fn node_named(name: &ServerName<'_>) -> Option<NodeId> {
    name.to_str().strip_prefix("node-")?.split('.').next()?.parse().ok().map(NodeId)
}

fn no_tls12() -> Error {
    Error::General("TLS 1.2 is not supported".into())
}

/// Accepts a dialled peer if it has the key of the node that was dialled.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub(super) keys: PublicKeys,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let expected = node_named(name).and_then(|node| self.keys.get(&node));
        match PublicKey::from_der(presented) {
            Some(key) if expected == Some(&key) => Ok(ServerCertVerified::assertion()),
            _ => Err(UNKNOWN_KEY),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &key.as_ref().into(), signature, &self.algorithms)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(no_tls12())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

/// Accepts a dialling peer if it has one of the keys.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) keys: BTreeSet<PublicKey>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ClientCertVerifier for ClientVerifier {
    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match PublicKey::from_der(presented) {
            Some(key) if self.keys.contains(&key) => Ok(ClientCertVerified::assertion()),
            _ => Err(UNKNOWN_KEY),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &key.as_ref().into(), signature, &self.algorithms)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(no_tls12())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
