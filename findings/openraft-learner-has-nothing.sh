#!/usr/bin/env bash
# openraft 0.9.25: a blocking `add_learner` returns even though the new node has received nothing.
#
# Expected from the documentation: with `blocking` it returns once the node has the log and may become a voter. If the
# node is down, it waits.
# Observed: it returns `Ok` within milliseconds, while the leader's metrics show that nothing was replicated to the node.
# A node counts as caught up if it is at most `replication_lag_threshold` (default 5,000) entries behind. While the log
# is shorter than that, an empty node qualifies.
# Workaround: wait until `metrics().replication` shows the node's entry before promoting it. With a threshold of 100
# the call does wait, but the threshold also determines which nodes are sent a snapshot.
#
# One node with 1,000 entries adds a second one that is off. Needs Cargo with Rust 1.85 or newer.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"

cat >"$dir/Cargo.toml" <<'TOML'
[package]
name = "seen"
edition = "2024"

[dependencies]
openraft = { version = "=0.9.25", features = ["serde"] }
openraft-memstore = "=0.9.25"
tokio = { version = "1", features = ["macros", "rt-multi-thread", "time"] }
TOML

cat >"$dir/src/main.rs" <<'RUST'
use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use openraft::error::{InstallSnapshotError, RPCError, RaftError, Unreachable};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::storage::Adaptor;
use openraft::{Config, Raft};
use openraft_memstore::{ClientRequest, MemStore, TypeConfig};

/// A network on which every other node is off.
struct Off;

fn off<T, E: Error>() -> Result<T, RPCError<u64, (), E>> {
    Err(Unreachable::new(&std::io::Error::other("it is off")).into())
}

impl RaftNetworkFactory<TypeConfig> for Off {
    type Network = Off;

    async fn new_client(&mut self, _: u64, _: &()) -> Off {
        Off
    }
}

impl RaftNetwork<TypeConfig> for Off {
    async fn append_entries(
        &mut self,
        _: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RPCError<u64, (), RaftError<u64>>> {
        off()
    }

    async fn install_snapshot(
        &mut self,
        _: InstallSnapshotRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RPCError<u64, (), RaftError<u64, InstallSnapshotError>>> {
        off()
    }

    async fn vote(
        &mut self,
        _: VoteRequest<u64>,
        _: RPCOption,
    ) -> Result<VoteResponse<u64>, RPCError<u64, (), RaftError<u64>>> {
        off()
    }
}

#[tokio::main]
async fn main() {
    for threshold in [Config::default().replication_lag_threshold, 100] {
        let config = Config { replication_lag_threshold: threshold, ..Config::default() };
        let (log, machine) = Adaptor::new(Arc::new(MemStore::new()));
        let raft = Raft::new(1, Arc::new(config), Off, log, machine).await.unwrap();
        raft.initialize(BTreeSet::from([1])).await.unwrap();
        raft.wait(Some(Duration::from_secs(30))).current_leader(1, "a leader").await.unwrap();
        for serial in 0..1000 {
            let request = ClientRequest { client: "client".into(), serial, status: "status".into() };
            raft.client_write(request).await.unwrap();
        }
        // Five seconds are a thousand times what the call takes when it does not wait.
        let adding = raft.add_learner(2, (), true);
        let answer = match tokio::time::timeout(Duration::from_secs(5), adding).await {
            Ok(added) => added.map(|_| "ok").unwrap(),
            Err(_) => "waits",
        };
        let replicated = raft.metrics().borrow().replication.as_ref().unwrap()[&2];
        println!("{threshold} {answer} {}", replicated.map_or("nothing".into(), |entry| entry.to_string()));
        raft.shutdown().await.unwrap();
    }
}
RUST

cargo run --quiet --manifest-path "$dir/Cargo.toml" --target-dir "$dir/target" >"$dir/seen"
while read -r threshold answer replicated; do
    echo "openraft 0.9.25, threshold $threshold: add_learner: $answer; replicated to the new node: $replicated"
done <"$dir/seen"
[ "$(cat "$dir/seen")" = $'5000 ok nothing\n100 waits nothing' ] || { echo "the behaviour has changed"; exit 1; }
