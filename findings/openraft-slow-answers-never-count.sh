#!/usr/bin/env bash
# openraft 0.9.25: if responses take longer than the heartbeat interval, the leader stays leader but commits nothing.
#
# Expected from the documentation: `heartbeat_interval` only sets how often heartbeats are sent. With 100 ms, an election timeout
# of 1-2 s and responses that take 150 ms, a write takes about 150 ms.
# Observed: the write never returns. The leader times out each AppendEntries request after one heartbeat interval and resends it.
# The followers store the entries, but the leader never learns that. Responses that take 50 ms work.
# Workaround: use a heartbeat interval well above the longest round trip, and a matching election timeout.
#
# Three nodes in one process. Needs Cargo with Rust 1.85 or newer.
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
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::storage::Adaptor;
use openraft::{Config, Raft};
use openraft_memstore::{ClientRequest, MemStore, TypeConfig};

type Nodes = Arc<Mutex<BTreeMap<u64, Raft<TypeConfig>>>>;

/// A network on which every answer takes the same time.
#[derive(Clone)]
struct Slow {
    nodes: Nodes,
    answer: Duration,
    target: u64,
}

impl Slow {
    async fn target(&self) -> Raft<TypeConfig> {
        tokio::time::sleep(self.answer).await;
        self.nodes.lock().unwrap()[&self.target].clone()
    }

    fn answered<T, E: Error>(&self, answer: Result<T, E>) -> Result<T, RPCError<u64, (), E>> {
        answer.map_err(|error| RemoteError::new(self.target, error).into())
    }
}

impl RaftNetworkFactory<TypeConfig> for Slow {
    type Network = Slow;

    async fn new_client(&mut self, target: u64, _: &()) -> Slow {
        Slow { target, ..self.clone() }
    }
}

impl RaftNetwork<TypeConfig> for Slow {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RPCError<u64, (), RaftError<u64>>> {
        // A request is delivered even if its sender has timed out.
        let (network, target) = (self.clone(), self.nodes.lock().unwrap()[&self.target].clone());
        let answer = tokio::spawn(async move { target.append_entries(request).await });
        tokio::time::sleep(network.answer).await;
        network.answered(answer.await.unwrap())
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RPCError<u64, (), RaftError<u64, InstallSnapshotError>>> {
        self.answered(self.target().await.install_snapshot(request).await)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        _: RPCOption,
    ) -> Result<VoteResponse<u64>, RPCError<u64, (), RaftError<u64>>> {
        self.answered(self.target().await.vote(request).await)
    }
}

#[tokio::main]
async fn main() {
    let config = Config {
        heartbeat_interval: 100,
        election_timeout_min: 1000,
        election_timeout_max: 2000,
        ..Config::default()
    };
    let config = Arc::new(config.validate().unwrap());
    for answer_ms in [50, 150] {
        let nodes = Nodes::default();
        let network = Slow { nodes: nodes.clone(), answer: Duration::from_millis(answer_ms), target: 0 };
        for id in 1..=3 {
            let (log, machine) = Adaptor::new(Arc::new(MemStore::new()));
            let raft = Raft::new(id, config.clone(), network.clone(), log, machine).await.unwrap();
            nodes.lock().unwrap().insert(id, raft);
        }
        let first = nodes.lock().unwrap()[&1].clone();
        first.initialize(BTreeSet::from([1, 2, 3])).await.unwrap();
        first.wait(Some(Duration::from_secs(30))).current_leader(1, "a leader").await.unwrap();
        let request = ClientRequest { client: "client".into(), serial: 1, status: "status".into() };
        // Ten seconds are a hundred heartbeats.
        let written = tokio::time::timeout(Duration::from_secs(10), first.client_write(request)).await;
        let outcome = if written.is_ok() { "written" } else { "nothing" };
        let entries = nodes.lock().unwrap()[&2].metrics().borrow().last_log_index.unwrap_or(0);
        let leader = first.metrics().borrow().current_leader.unwrap_or(0);
        println!("{answer_ms} {outcome} {entries} {leader}");
        let all: Vec<_> = nodes.lock().unwrap().values().cloned().collect();
        for raft in all {
            raft.shutdown().await.unwrap();
        }
    }
}
RUST

cargo run --quiet --manifest-path "$dir/Cargo.toml" --target-dir "$dir/target" >"$dir/seen"
while read -r answer outcome entries leader; do
    echo "openraft 0.9.25, answers after $answer ms, heartbeat 100 ms: $outcome within 10 s; node 2 has entry $entries; leader: $leader"
done <"$dir/seen"
[ "$(cut -d' ' -f1,2 "$dir/seen")" = $'50 written\n150 nothing' ] || { echo "the behaviour has changed"; exit 1; }
