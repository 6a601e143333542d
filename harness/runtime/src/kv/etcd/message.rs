//! The messages of etcd's gRPC API that the client needs, with only the fields that it uses. The field
//! numbers come from `rpc.proto` and `kv.proto` in etcd's repository.

use bytes::Bytes;
use prost::Message;

/// `RangeRequest` and `DeleteRangeRequest` for a single key.
#[derive(Message)]
pub(super) struct KeyRequest {
    #[prost(string, tag = "1")]
    pub key: String,
}

#[derive(Message)]
pub(super) struct PutRequest {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

#[derive(Message)]
struct ResponseHeader {
    #[prost(uint64, optional, tag = "2")]
    member_id: Option<u64>,
}

#[derive(Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(string, optional, tag = "2")]
    version: Option<String>,
    #[prost(uint64, tag = "4")]
    leader: u64,
    #[prost(uint64, tag = "6")]
    raft_term: u64,
}

/// Returns the value of the first entry of a `RangeResponse`, or `None` if it has no entry or is malformed.
#[must_use]
pub fn value_of(answer: &[u8]) -> Option<Bytes> {
    Some(RangeResponse::decode(answer).ok()?.kvs.into_iter().next()?.value)
}

/// An etcd member's view of its cluster. The ids are etcd's member ids, not node ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberStatus {
    /// Id of the member that reported this status.
    pub member: u64,
    /// Id of the leader that this member follows, or 0 if there is none.
    pub leader: u64,
    /// The Raft term of the newest entry that this member has applied.
    pub term: u64,
}

/// Decodes `header.member_id`, `leader` and `raftTerm` from a `StatusResponse`. Returns `None` if the
/// response is malformed or has no member id.
#[must_use]
pub fn status_of(answer: &[u8]) -> Option<MemberStatus> {
    let status = StatusResponse::decode(answer).ok()?;
    Some(MemberStatus { member: status.header?.member_id?, leader: status.leader, term: status.raft_term })
}

/// Returns the etcd version in a `StatusResponse`, or `None` if the response is malformed or has no version.
#[must_use]
pub fn version_of(answer: &[u8]) -> Option<String> {
    StatusResponse::decode(answer).ok()?.version
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_have_the_field_numbers_of_etcd() {
        assert_eq!(KeyRequest { key: "k".into() }.encode_to_vec(), b"\x0a\x01k");
        assert_eq!(PutRequest { key: "k".into(), value: "v".into() }.encode_to_vec(), b"\x0a\x01k\x12\x01v");
    }

    #[test]
    fn a_range_response_has_a_value_unless_it_is_truncated() {
        // A header, and an entry with a key, a revision and a value.
        let response = b"\x0a\x02\x08\x07\x12\x08\x0a\x01k\x10\x02\x2a\x01v";
        assert_eq!(value_of(response), Some("v".into()));
        for end in 0..response.len() {
            assert_eq!(value_of(&response[..end]), None, "truncated at {end}");
        }
    }

    #[test]
    fn a_status_response_needs_a_member_id() {
        let response = b"\x0a\x04\x08\x07\x10\x03\x12\x063.4.23\x20\x05\x28\x09\x30\x02";
        assert_eq!(status_of(response), Some(MemberStatus { member: 3, leader: 5, term: 2 }));
        assert_eq!(version_of(response).as_deref(), Some("3.4.23"));
        assert_eq!(status_of(&response[..6]), Some(MemberStatus { member: 3, leader: 0, term: 0 }));
        assert_eq!(status_of(&response[6..]), None);
    }
}
