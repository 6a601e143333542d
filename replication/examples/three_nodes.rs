//! A three-process Raft cluster whose checkpoints survive the loss of the writer.
//!
//! Run `cargo run --example three_nodes 1` in one terminal, and the same with 2 and 3 in two others. Then
//! stop the process that is writing: another one resumes from its last checkpoint.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::IpAddr;
use std::time::Duration;

use protocols::Raft;
use replication::net::transport::identity::{Identity, PrivateKey};
use replication::node::{Network, QuicNetwork};
use replication::{
    Checkpoint, CheckpointId, CheckpointStoreExt as _, Metadata, Node, NodeConfig, NodeId, Settings,
    StoreConfig,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    run(NodeId(std::env::args().nth(1).ok_or("usage: three_nodes <1|2|3>")?.parse()?)).await
}

/// Runs `node`, which writes a checkpoint every second while it is the aggregator.
pub(crate) async fn run(node: NodeId) -> Result<(), Box<dyn Error>> {
    let hosts = BTreeMap::from([1, 2, 3].map(|n: u8| (NodeId(n.into()), IpAddr::from([127, 0, 0, n]))));
    let raft = StoreConfig::new(Settings::new(Raft), hosts.keys().copied());

    // Anyone can compute these keys. In production, each node generates its own, and shares only the public key.
    let key_of = |node: NodeId| PrivateKey::from_seed([node.0 as u8; 32]);
    let public_keys = hosts.keys().map(|host| (*host, key_of(*host).public_key())).collect();
    let identity = Identity::new(node, key_of(node), public_keys);

    let network = Network::Quic(Box::new(QuicNetwork::new(identity, hosts, 5002, 5001)));
    let running = Node::start(NodeConfig::new(raft, network)).await?;
    let store = &running.store;

    loop {
        let epoch = store.await_aggregator().await?;
        if epoch.node == node {
            let newest = store.latest().await?.map_or(0, |checkpoint| checkpoint.id().round);
            let id = CheckpointId::of_round(newest + 1, epoch);
            match store.put(Checkpoint::new(id, "a model".into(), Metadata::new())).await {
                Ok(_) => println!("node {node} wrote {id}"),
                Err(error) => println!("node {node} did not write {id}: {error}"),
            }
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
