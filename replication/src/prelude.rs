//! Everything that a new [`Protocol`] is likely to need: `use replication::prelude::*`.

pub use transport::{Class, Frame, Refusal};

pub use crate::backend::{Options, Rules};
pub use crate::blobs::{PinnedBlob, processing_time};
pub use crate::config::{CommonOptions, Conditions, Config, ConfigError, Description, Flag, InvalidSetting};
pub use crate::net::wire;
pub use crate::protocol::{
    Acknowledged, Archive, Context, Membership, Opening, Protocol, Quorum, QuorumRule, Replicas, Retained,
};
pub use crate::store::refill::{NewestOfMajority, PROMISED, Refill, VERSION, Version};
pub use crate::{
    Checkpoint, Confirmation, Digest, Epoch, Guarantee, Guarantees, NodeId, Query, Receipt, Record, Status,
    StoreError,
};
