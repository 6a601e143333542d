//! One scenario for each property. Each leaves all nodes running and connected by fast links.

use std::time::Duration;

use anyhow::{Context as _, Result};
use replication::NodeId;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{
    Checkpoint, Cluster, Holder, LARGEST_BYTES, LEASE, PendingPut, RETRY_PAUSE, expect, until,
};
use super::testbed::{NODES, others};

const SMALL_BYTES: usize = 1000;
/// The size of the built-in model.
const MODEL_BYTES: usize = 248_024;
/// A put of this size takes one or two seconds on slow links.
const SLOW_BYTES: usize = 1_000_000;
/// How long to wait for a request that a correct system may leave unanswered.
const PATIENCE: Duration = LEASE.saturating_mul(2);

pub(super) async fn start(cluster: &mut Cluster<'_>) -> Result<()> {
    cluster.start(&NODES).await
}

pub(super) async fn empty_store(cluster: &mut Cluster<'_>) -> Result<()> {
    cluster.read_everywhere().await
}

pub(super) async fn exclusive_lease(cluster: &mut Cluster<'_>) -> Result<()> {
    let Holder { node: holder, token } = cluster.holder().await?;
    let ends_at = Instant::now() + 2 * LEASE;
    while Instant::now() < ends_at {
        for node in others(holder) {
            let ask = async || Ok(cluster.host(node).acquire().await?.epoch());
            let seen = until(&format!("node {node} to see the holder"), ask).await?;
            expect(seen.node == holder && seen.counter == token, || {
                let reported = format!("node {} with token {}", seen.node, seen.counter);
                format!("node {holder} holds token {token}, but node {node} reports {reported}")
            })?;
        }
        sleep(RETRY_PAUSE).await;
    }
    Ok(())
}

pub(super) async fn read_back(cluster: &mut Cluster<'_>) -> Result<()> {
    for size_bytes in [0, MODEL_BYTES, LARGEST_BYTES, SMALL_BYTES] {
        cluster.put(size_bytes).await?;
        cluster.read_everywhere().await?;
    }
    Ok(())
}

/// The system's own leader is unknown, but it fails at least once if every node does. On slow links, a system that
/// acknowledges too early is still replicating then.
pub(super) async fn loss_of_each_node(cluster: &mut Cluster<'_>) -> Result<()> {
    let writer = cluster.holder().await?.node;
    for node in [writer].into_iter().chain(others(writer)) {
        cluster.testbed.slow_down()?;
        cluster.put(SLOW_BYTES).await?;
        lose(cluster, node).await?;

        cluster.read_everywhere().await.with_context(|| format!("after the loss of node {node}"))?;
        bring_back(cluster, node).await?;
    }
    Ok(())
}

pub(super) async fn expiry(cluster: &mut Cluster<'_>) -> Result<()> {
    let Holder { node, token } = cluster.put(SMALL_BYTES).await?;
    cluster.pass_lease(&others(node)).await?;

    let held = until("a renewal", async || cluster.host(node).renew(token).await.map(Some)).await?;
    expect(!held, || {
        format!("node {node} renewed the lease with token {token} after another node had acquired it")
    })
}

/// The successor has not written yet, so a system that compares tokens only among puts fails.
pub(super) async fn outdated_put(cluster: &mut Cluster<'_>) -> Result<()> {
    let Holder { node, token } = cluster.put(SMALL_BYTES).await?;
    let successor = cluster.pass_lease(&others(node)).await?;

    let checkpoint = cluster.next_checkpoint(SMALL_BYTES);
    let attempt = async || checkpoint.put(cluster.host(node), token).await.map(Some);
    let is_stored = until("the refusal of a put", attempt).await?;
    let is_visible = cluster.read(successor.node).await? == Some(checkpoint);
    expect(!is_stored && !is_visible, || {
        format!("a put with token {token} was stored after token {} had been granted", successor.token)
    })
}

/// The put outlasts its lease, so a system that checks the token only at the start of a put fails.
pub(super) async fn overtaken_put(cluster: &mut Cluster<'_>) -> Result<()> {
    let writer = cluster.put(SMALL_BYTES).await?;
    cluster.testbed.slow_down()?;
    let mut put = cluster.begin_put(writer, LARGEST_BYTES);
    let successor = cluster.pass_lease(&others(writer.node)).await?.node;
    let resumed = cluster.read(successor).await?;

    cluster.testbed.speed_up()?;
    expect_no_late_acknowledgement(&mut put, resumed.as_ref()).await?;
    expect(cluster.read(successor).await? == resumed, || {
        format!("{} took effect after node {successor} had taken the lease and read", put.checkpoint)
    })
}

pub(super) async fn crash_of_all(cluster: &mut Cluster<'_>) -> Result<()> {
    cluster.put(MODEL_BYTES).await?;
    cluster.kill(&NODES).await;

    cluster.start(&NODES).await?;
    cluster.read_everywhere().await
}

pub(super) async fn power_cut_after_put(cluster: &mut Cluster<'_>) -> Result<()> {
    // With only the last put at stake, a system that does not flush restarts and shows what it has lost.
    cluster.put(SMALL_BYTES).await?;
    cluster.testbed.flush()?;
    cluster.put(MODEL_BYTES).await?;
    cluster.kill(&NODES).await;
    cluster.testbed.cycle_power()?;

    cluster.start(&NODES).await?;
    cluster.read_everywhere().await
}

pub(super) async fn power_cut_during_put(cluster: &mut Cluster<'_>) -> Result<()> {
    let mut put = half_a_put(cluster).await?;
    cluster.kill(&NODES).await;
    cluster.finish_put(&mut put, PATIENCE).await;
    cluster.testbed.cycle_power()?;
    cluster.testbed.speed_up()?;

    cluster.start(&NODES).await?;
    cluster.read_everywhere().await?;
    cluster.put(SMALL_BYTES).await.map(drop)
}

pub(super) async fn isolated_reader(cluster: &mut Cluster<'_>) -> Result<()> {
    let writer = cluster.put(SMALL_BYTES).await?.node;
    let reader = others(writer)[0];
    cluster.isolate(reader)?;
    cluster.put(SMALL_BYTES).await?;
    read_in_isolation(cluster, reader).await?;

    cluster.heal()?;
    cluster.read_everywhere().await
}

pub(super) async fn isolated_writer(cluster: &mut Cluster<'_>) -> Result<()> {
    let mut put = half_a_put(cluster).await?;
    cluster.isolate(put.writer)?;
    cluster.testbed.speed_up()?;

    let guarantees = cluster.guarantees();
    if guarantees.failover && guarantees.tolerated_losses(NODES.len()) > 0 {
        let successor = cluster.pass_lease(&others(put.writer)).await?;
        let resumed = cluster.read(successor.node).await?;
        cluster.put(SMALL_BYTES).await?;
        read_in_isolation(cluster, put.writer).await?;

        cluster.heal()?;
        expect_no_late_acknowledgement(&mut put, resumed.as_ref()).await?;
    } else {
        cluster.finish_put(&mut put, PATIENCE).await;
        cluster.heal()?;
    }
    cluster.read_everywhere().await
}

pub(super) async fn crash_during_put(cluster: &mut Cluster<'_>) -> Result<()> {
    let mut put = half_a_put(cluster).await?;
    lose(cluster, put.writer).await?;
    cluster.finish_put(&mut put, PATIENCE).await;
    cluster.read_everywhere().await?;

    if cluster.guarantees().failover {
        cluster.put(MODEL_BYTES).await?;
    }
    bring_back(cluster, put.writer).await
}

/// Slows the links down, times one put, and returns halfway through a second one.
async fn half_a_put(cluster: &mut Cluster<'_>) -> Result<PendingPut> {
    // The timed put must not include a wait for the lease.
    cluster.put(SMALL_BYTES).await?;
    cluster.testbed.slow_down()?;
    let started_at = Instant::now();
    let writer = cluster.put(SLOW_BYTES).await?;
    let duration = started_at.elapsed();

    let mut put = cluster.begin_put(writer, SLOW_BYTES);
    put.wait(duration / 2).await;
    Ok(put)
}

/// Kills `node`, and makes the other links fast.
async fn lose(cluster: &mut Cluster<'_>, node: NodeId) -> Result<()> {
    // The kernel would still deliver what a killed process has written to its sockets.
    cluster.isolate(node)?;
    cluster.kill(&[node]).await;
    cluster.testbed.speed_up()
}

async fn bring_back(cluster: &mut Cluster<'_>, node: NodeId) -> Result<()> {
    cluster.heal()?;
    cluster.start(&[node]).await?;
    cluster.read_everywhere().await.with_context(|| format!("after the return of node {node}"))
}

/// A node that is cut off need not answer, but an answer must be current.
async fn read_in_isolation(cluster: &Cluster<'_>, node: NodeId) -> Result<()> {
    if let Ok(Ok(read)) = timeout(PATIENCE, cluster.host(node).latest()).await {
        cluster.verify(node, read).context("in the partition")?;
    }
    Ok(())
}

/// Checks that `put` is acknowledged only if the next holder of the lease has `resumed` from it.
async fn expect_no_late_acknowledgement(put: &mut PendingPut, resumed: Option<&Checkpoint>) -> Result<()> {
    let is_acknowledged = put.wait(PATIENCE).await;
    expect(!is_acknowledged || resumed == Some(&put.checkpoint), || {
        format!("{} was acknowledged, but the next holder of the lease had read an older one", put.checkpoint)
    })
}
