//! The options of transfers.

use std::fmt;

use serde::{Deserialize, Serialize};

/// When the chunks of a checkpoint are sent as compressed deltas against their previous version.
///
/// Compression is lossless and does not affect what is stored. Chunks that the receiver already has are never
/// sent, regardless of this setting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Compression {
    /// Never compress, even for a peer that asks for it.
    #[default]
    Off,
    /// Compress if both ends can keep up with their link on a quarter of one core. Each host measures its own
    /// speed. A simulated one compresses below 200 Mbit/s.
    Auto,
    /// Compress on all links.
    On,
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Auto => "auto",
            Self::On => "on",
        })
    }
}

/// How the bytes of a checkpoint get from their writer to the replicas, under any protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Delivery {
    /// The writer sends every copy itself, those of a quorum first.
    Direct,
    /// The replicas stream the bytes down a tree that the writer plans, the fastest first.
    #[default]
    Relay,
    /// Every node passes the bytes on to a few random peers.
    Epidemic,
}

impl Delivery {
    /// Every kind of delivery.
    pub const ALL: [Self; 3] = [Self::Direct, Self::Relay, Self::Epidemic];
}

impl fmt::Display for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Direct => "direct",
            Self::Relay => "relay",
            Self::Epidemic => "epidemic",
        })
    }
}

/// How a [`Courier`](crate::blobs::Courier) sends an application's blob to several nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exchange {
    /// The sender transfers the whole blob to each receiver.
    #[default]
    Star,
    /// The receivers relay the blob to each other, whenever that is expected to be faster.
    /// This reduces the load on the sender's link.
    Swarm,
    /// Like [`Star`](Self::Star), but the sender serves few receivers at a time, also for direct delivery. Meant for a
    /// shared medium such as Wi-Fi, where more concurrent transfers only cause packet loss.
    Turns,
}
