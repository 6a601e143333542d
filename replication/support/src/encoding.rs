//! The binary encoding of messages and database rows, which is postcard.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::work;

/// Initial capacity of an encoded value, in bytes. Most fit.
const USUAL_BYTES: usize = 256;

/// Encodes `value`. Panics if postcard cannot serialise it.
#[must_use]
pub fn encode<T: Serialize>(value: &T) -> Bytes {
    prepend(value, &[])
}

/// Like [`encode`], followed by `rest`.
pub fn prepend<T: Serialize>(value: &T, rest: &[u8]) -> Bytes {
    let mut buffer = Vec::with_capacity(USUAL_BYTES + rest.len());
    if let Err(error) = work::timed(work::WorkKind::Encode, || postcard::to_extend(value, &mut buffer)) {
        unreachable!("heads are plain data and always encode: {error}");
    }
    buffer.extend_from_slice(rest);
    buffer.into()
}

/// Decodes the output of [`encode`]. Never panics, whatever the input.
///
/// # Errors
/// The head is malformed or has trailing bytes.
pub fn decode<T: DeserializeOwned>(head: &[u8]) -> Result<T, String> {
    match work::timed(work::WorkKind::Decode, || postcard::take_from_bytes(head)) {
        Ok((value, [])) => Ok(value),
        Ok((_, rest)) => Err(format!("{} bytes after the end of a message head", rest.len())),
        Err(error) => Err(format!("malformed message head: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::{Epoch, NodeId};

    type Head = (Epoch, Option<[u8; 32]>, BTreeMap<String, u64>, Vec<Bytes>);

    proptest! {
        #[test]
        fn a_head_round_trips_and_truncated_or_extended_input_is_rejected(
            counter: u64, node: u64, map in prop::collection::btree_map(".{0,8}", any::<u64>(), 0..4),
            bytes in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 0..3),
        ) {
            let bytes: Vec<Bytes> = bytes.into_iter().map(Bytes::from).collect();
            let head: Head = (Epoch { counter, node: NodeId(node) }, Some([7; 32]), map, bytes);
            let encoded = encode(&head);
            prop_assert_eq!(&decode::<Head>(&encoded).unwrap(), &head);
            for end in 0..encoded.len() {
                prop_assert!(decode::<Head>(&encoded[..end]).is_err());
            }
            prop_assert!(decode::<Head>(&[&encoded[..], &[0]].concat()).is_err());
        }

        #[test]
        fn arbitrary_bytes_decode_to_a_head_or_an_error(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(head) = decode::<Head>(&bytes) {
                prop_assert!(encode(&head).len() <= bytes.len());
            }
        }
    }
}
