//! Tests stores whose files are damaged, with every backend, in simulated time.

use std::time::Duration;

use checkpoint_store::jobs::{Fence, JobName};
use replication::NodeId;
use replication::event::AdmissionState;
use replication::store::Survivor;
use replication::testkit::conformance::{parameters, simulate};
use tokio::time::sleep;

use crate::cluster::{Cluster, job, latest};
use crate::leases::on_every_store;

/// The paper's model, which fits into one chunk.
const MODEL_BYTES: usize = 248_024;
const UNTIL_SCRUBBED: Duration = Duration::from_secs(320);

/// Stores a model in a job named after `node`, and waits until all hosts have it on disk and no longer in memory.
async fn put_model(cluster: &Cluster, node: NodeId) -> JobName {
    let job: JobName = format!("old-{node}").parse().unwrap();
    let jobs = cluster.ready(node).await;
    let stored = jobs.put(&job, 1, Fence::Unleased, parameters(node.0, MODEL_BYTES)).await.unwrap();

    for node in &cluster.nodes {
        let blobs = cluster.ready(*node).await.store().blobs().clone();
        let unloaded = async || blobs.get(stored.content.digest).filter(|blob| blob.in_memory().is_none());
        cluster.until("the model to leave the memory", unloaded).await;
    }
    job
}

fn damage_model(cluster: &Cluster, node: NodeId) {
    cluster.host(node).disk.damage(&parameters(node.0, MODEL_BYTES)[9000..9032]);
}

async fn damaged_checkpoints(cluster: &Cluster, node: NodeId) -> usize {
    let storage = cluster.host(node).disk.image().open().unwrap();
    Survivor::read_verified(&storage).await.unwrap().unwrap().lacking().len()
}

#[test]
fn a_flipped_bit_on_every_host_costs_no_store_and_no_checkpoint() {
    on_every_store(async |cluster, _| {
        let mut old_jobs = Vec::new();
        for node in &cluster.nodes {
            old_jobs.push(put_model(cluster, *node).await);
            damage_model(cluster, *node);
        }
        cluster.nodes.iter().for_each(|node| cluster.kill(*node));

        cluster.start_all();

        cluster.all_have(1).await;
        for (node, job) in cluster.nodes.iter().zip(old_jobs) {
            let (_, bytes) = latest(&*cluster.ready(*node).await, &job).await.unwrap().unwrap();
            assert!(bytes == parameters(node.0, MODEL_BYTES));
        }
    });
}

#[test]
fn a_new_checkpoint_replaces_a_damaged_copy_of_its_bytes_on_every_host() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let leader = cluster.leader().await;
        put_model(&cluster, leader).await;
        let model = parameters(leader.0, MODEL_BYTES);
        cluster.nodes.iter().for_each(|node| cluster.host(*node).disk.damage(&model[..32]));

        let stored = cluster.ready(leader).await.put(&job(), 2, Fence::Unleased, model).await.unwrap();

        for node in stored.replicas {
            assert_eq!(damaged_checkpoints(&cluster, node).await, 0, "node {node}");
        }
    });
}

#[test]
fn the_scrub_repairs_both_files() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let node = cluster.leader().await;
        put_model(&cluster, node).await;
        let disk = cluster.host(node).disk.clone();
        let first_byte = disk.database_file()[0];
        disk.flip_database_bit(0);
        damage_model(&cluster, node);
        assert_eq!(damaged_checkpoints(&cluster, node).await, 1);

        sleep(UNTIL_SCRUBBED).await;

        assert_eq!(disk.image().database_file()[0], first_byte);
        assert_eq!(damaged_checkpoints(&cluster, node).await, 0);
    });
}

#[test]
fn the_scrub_stops_a_host_whose_store_is_beyond_repair() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let node = cluster.leader().await;
        cluster.host(node).disk.destroy_database();

        sleep(UNTIL_SCRUBBED).await;

        let failure = cluster.host(node).failure.clone().unwrap();
        assert!(failure.contains("is damaged"), "{failure}");
        cluster.start(node);
        cluster.all_have(1).await;
    });
}

#[test]
fn a_damaged_store_is_set_aside_and_refilled() {
    on_every_store(async |cluster, [leader, ..]| {
        cluster.destroy_store(leader);

        cluster.start(leader);

        cluster.all_have(1).await;
        assert!(cluster.host(leader).disk.has_set_aside());
    });
}

#[test]
fn damaged_stores_never_form_an_empty_cluster() {
    on_every_store(async |cluster, [leader, ..]| {
        cluster.wipe(leader);
        cluster.others(leader).into_iter().for_each(|node| cluster.destroy_store(node));

        // At the second start, the stores are no longer damaged, but empty.
        for _ in 0..2 {
            cluster.start_all();
            cluster.reports(cluster.others(leader)[0], |state| *state == AdmissionState::Damaged).await;
            cluster.refuses(1).await;
            cluster.nodes.iter().for_each(|node| cluster.kill(*node));
        }
    });
}
