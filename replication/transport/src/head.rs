//! Encodes and decodes the head of a frame, which is its structured part.

use serde::de::DeserializeOwned;
use support::encoding;
pub use support::encoding::encode;

use crate::Refusal;

/// Decodes the output of [`encode`]. Never panics, whatever the input.
///
/// # Errors
/// The head is malformed or has trailing bytes.
pub fn decode<T: DeserializeOwned>(head: &[u8]) -> Result<T, Refusal> {
    encoding::decode(head).map_err(Refusal)
}
