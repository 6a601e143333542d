//! The conformance suite for every store: one test per property, backend, payload mode and network.

#![allow(clippy::unwrap_used, reason = "clippy allows unwrap in tests, but not in their helpers")]

mod configs;

use std::collections::BTreeSet;

use async_trait::async_trait;
use replication::config::Payload;
use replication::testkit::cluster::for_conformance;
use replication::testkit::conformance::Cluster;
use replication::testkit::memory::MemoryCluster;
use replication::{AnyStore, NodeId, StoreConfig};

use self::configs::{chitchat, gossip, ledger, local, raft, raft_subset};

fn five() -> Vec<NodeId> {
    (1..=5).map(NodeId).collect()
}

struct Reference(MemoryCluster);

#[async_trait]
impl Cluster for Reference {
    fn nodes(&self) -> Vec<NodeId> {
        five()
    }

    fn store(&self, node: NodeId) -> AnyStore {
        self.0.store(node)
    }

    async fn crash(&mut self, node: NodeId) {
        self.0.crash(node);
    }

    fn isolate(&mut self, _side: &BTreeSet<NodeId>) -> bool {
        false
    }

    fn repair(&mut self) {}
}

mod memory {
    use super::*;

    replication::conformance_suite!(
        #[tokio::test]
        Reference(MemoryCluster::new(five()))
    );
}

/// Runs the suite on a cluster in one process, on the seeded network and in virtual time.
macro_rules! on_channel {
    ($name:ident, $cluster:expr) => {
        mod $name {
            use super::*;

            replication::conformance_suite!(
                #[tokio::test(start_paused = true)]
                $cluster.start().await
            );
        }
    };
}

/// Runs the suite on a cluster over QUIC on loopback.
macro_rules! on_quic {
    ($name:ident, $cluster:expr) => {
        mod $name {
            use super::*;

            replication::conformance_suite!(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                $cluster.over_quic().start().await
            );
        }
    };
}

on_channel!(raft_inline_channel, for_conformance(raft(Payload::Inline)));
on_channel!(raft_digest_channel, for_conformance(raft(Payload::Digest)));
on_quic!(raft_inline_quic, for_conformance(raft(Payload::Inline)));
on_quic!(raft_digest_quic, for_conformance(raft(Payload::Digest)));

on_channel!(raft_inline_disk_channel, for_conformance(raft(Payload::Inline)).with_disks());
on_channel!(raft_digest_disk_channel, for_conformance(raft(Payload::Digest)).with_disks());
on_quic!(raft_inline_disk_quic, for_conformance(raft(Payload::Inline)).with_disks());
on_quic!(raft_digest_disk_quic, for_conformance(raft(Payload::Digest)).with_disks());

on_channel!(raft_subset_inline_channel, for_conformance(raft_subset(Payload::Inline)));
on_channel!(raft_subset_digest_channel, for_conformance(raft_subset(Payload::Digest)));
on_quic!(raft_subset_inline_quic, for_conformance(raft_subset(Payload::Inline)));
on_quic!(raft_subset_digest_quic, for_conformance(raft_subset(Payload::Digest)));

on_channel!(local_channel, for_conformance(local()));
on_quic!(local_quic, for_conformance(local()));
on_channel!(local_disk_channel, for_conformance(local()).with_disks());

// Gossip runs with three replicas of each checkpoint (a majority of the five nodes).
on_channel!(gossip_channel, for_conformance(gossip(3, 200)));
on_quic!(gossip_quic, for_conformance(gossip(3, 400)));
on_channel!(gossip_disk_channel, for_conformance(gossip(3, 200)).with_disks());
on_quic!(gossip_disk_quic, for_conformance(gossip(3, 400)).with_disks());

on_channel!(chitchat_channel, for_conformance(chitchat(3)));
on_channel!(chitchat_disk_channel, for_conformance(chitchat(3)).with_disks());
on_quic!(chitchat_disk_quic, for_conformance(chitchat(3)).with_disks());
on_channel!(chitchat_one_replica_channel, for_conformance(chitchat(1)));

on_channel!(ledger_channel, for_conformance(ledger()));
on_quic!(ledger_quic, for_conformance(ledger()));
on_channel!(ledger_disk_channel, for_conformance(ledger()).with_disks());
on_quic!(ledger_disk_quic, for_conformance(ledger()).with_disks());

fn two_holders(config: StoreConfig) -> StoreConfig {
    StoreConfig { settings: config.settings.with_replicas(2), ..config }
}

on_channel!(raft_holders_channel, for_conformance(two_holders(raft(Payload::Digest))).with_disks());
on_channel!(raft_subset_holders_channel, for_conformance(two_holders(raft_subset(Payload::Digest))));
on_channel!(gossip_holders_channel, for_conformance(two_holders(gossip(3, 200))));
on_channel!(chitchat_holders_channel, for_conformance(two_holders(chitchat(3))));
