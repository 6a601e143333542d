//! Polls the status of all nodes concurrently, with a timeout.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use runtime::http_client::{ask, get};
use runtime::metrics::status::NodeStatus;
use schema::plan::metrics_at::STATUS_PATH;

use super::targets::Target;

/// Maximum size of a response.
const MAX_BYTES: usize = 1024 * 1024;
/// Timeout for each request.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A node's status and when it arrived, or the error.
pub type Answer = Result<(NodeStatus, Instant), String>;

/// Polls `targets` and returns their responses in the same order.
pub async fn all(targets: &[Target]) -> Vec<Answer> {
    let ask = async |target: &Target| one(target.at).await.map_err(|error| format!("{error:#}"));
    join_all(targets.iter().map(ask)).await
}

async fn one(at: SocketAddr) -> anyhow::Result<(NodeStatus, Instant)> {
    let answer = ask(at, get(at, STATUS_PATH)?, TIMEOUT).await?;
    ensure!(answer.status.is_success(), "{STATUS_PATH}: {}", answer.status);
    ensure!(answer.body.len() <= MAX_BYTES, "the response is too large");
    let status = serde_json::from_slice(&answer.body);
    let status = status.context("the response is not from a harness node")?;
    Ok((status, Instant::now()))
}
