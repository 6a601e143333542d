//! Everything that a new [`Protocol`] is likely to need: `use replication::prelude::*`.

pub use crate::acknowledged::Acknowledged;
pub use crate::blobs::transfer::processing_time;
pub use crate::net::transport::{Class, Frame, Refusal};
pub use crate::net::wire;
pub use crate::store::archive::Archive;
pub use crate::store::config::{Config, ConfigError, InvalidSetting, Opening};
pub use crate::store::majority::{NewestOfMajority, PROMISED, VERSION, Version};
pub use crate::store::refill::Refill;
pub use crate::store::retained::Retained;
pub use crate::store::settings::{
    CommonOptions, Conditions, Description, Flag, Membership, Quorum, QuorumRule, Replicas, Rules,
};
pub use crate::{
    Checkpoint, Confirmation, Context, Digest, Epoch, Guarantee, Guarantees, NodeId, Options, PinnedBlob,
    Protocol, Query, Receipt, Record, Status, StoreError,
};
