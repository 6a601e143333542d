//! Ed25519 keys (RFC 8032). Their text form is Base64, as in WireGuard.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustls::pki_types::{PrivatePkcs8KeyDer, SubjectPublicKeyInfoDer};
use serde::{Deserialize, Serialize};
use support::NodeId;

/// The prefix of a private key in PKCS #8 version 1 (RFC 8410, section 7).
const PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];
/// The prefix of a public key in a `SubjectPublicKeyInfo` (RFC 8410, section 4).
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// The public key of each node. No two nodes may have the same key.
pub type PublicKeys = BTreeMap<NodeId, PublicKey>;

/// A text is not a key. The message does not quote the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a key must be 32 bytes in Base64")]
pub struct InvalidKey;

fn decode(text: &str) -> Result<[u8; 32], InvalidKey> {
    let bytes = STANDARD.decode(text).map_err(|_| InvalidKey)?;
    bytes.try_into().map_err(|_| InvalidKey)
}

/// The key with which a node proves who it is. Its `Debug` output is redacted, but its serialised form is not.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PrivateKey(pub(super) [u8; 32]);

impl PrivateKey {
    /// Creates a key from 32 secret random bytes, such as those of [`secret`](super::identity::secret).
    #[must_use]
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self(seed)
    }

    /// Returns the key by which others recognise this key's owner.
    #[must_use]
    pub fn public_key(&self) -> PublicKey {
        let mut key = [0; 32];
        key.copy_from_slice(self.pair().public_key().as_ref());
        PublicKey(key)
    }

    pub(super) fn pair(&self) -> Ed25519KeyPair {
        let Ok(pair) = Ed25519KeyPair::from_seed_unchecked(&self.0) else {
            unreachable!("any 32 bytes are a seed")
        };
        pair
    }

    pub(super) fn to_der(&self) -> PrivatePkcs8KeyDer<'static> {
        [&PKCS8_PREFIX[..], &self.0].concat().into()
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey(redacted)")
    }
}

impl TryFrom<String> for PrivateKey {
    type Error = InvalidKey;

    fn try_from(text: String) -> Result<Self, InvalidKey> {
        decode(&text).map(Self)
    }
}

impl From<PrivateKey> for String {
    fn from(key: PrivateKey) -> Self {
        STANDARD.encode(key.0)
    }
}

/// The key by which others recognise a node. It is not secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicKey(pub(super) [u8; 32]);

impl PublicKey {
    /// Parses the key that a TLS peer presents. Returns `None` for anything but a raw Ed25519 key.
    pub(crate) fn from_der(der: &[u8]) -> Option<Self> {
        der.strip_prefix(&SPKI_PREFIX)?.try_into().ok().map(Self)
    }

    pub(super) fn to_der(self) -> SubjectPublicKeyInfoDer<'static> {
        [&SPKI_PREFIX[..], &self.0].concat().into()
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(self.0))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PublicKey({self})")
    }
}

impl TryFrom<String> for PublicKey {
    type Error = InvalidKey;

    fn try_from(text: String) -> Result<Self, InvalidKey> {
        decode(&text).map(Self)
    }
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> Self {
        key.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The key pair is the example of RFC 8410, sections 10.1 and 10.3.
    #[test]
    fn keys_are_encoded_as_in_the_standard() {
        let private =
            STANDARD.decode("MC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC").unwrap();
        let public = STANDARD.decode("MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=").unwrap();

        let key = PrivateKey::from_seed(*private.last_chunk().unwrap());

        assert_eq!(key.to_der().secret_pkcs8_der(), private);
        assert_eq!(key.public_key().to_der().as_ref(), public);
        assert_eq!(PublicKey::from_der(&public), Some(key.public_key()));
        assert_eq!(PublicKey::from_der(&public[..43]), None);
    }
}
