//! A node's metrics endpoints, enabled by `--metrics`: `/metrics` in the Prometheus text format and `/status`
//! as JSON.
//!
//! ```text
//!   collect   takes a snapshot at each scrape and names the metrics
//!   observed  values that must be recorded as they happen
//!   status    a node's state as a single value
//! ```
//!
//! Apart from operation latencies, metrics reuse the node's existing counters and are read at scrape time.
//! Each node has its own registry. The module is independent of the backend.

pub mod collect;
pub mod observed;
pub mod status;

use std::fmt;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use anyhow::Context as _;
use axum::Router;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::get;
pub use collect::Source;
use collect::{NodeCollector, Process};
use common::server::{Listener, REQUEST_TIMEOUT};
use http::{StatusCode, header};
pub use observed::Observed;
use prometheus_client::encoding::prometheus_text::encode;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use replication::NodeId;
use schema::exit::Usage;
use schema::plan::kv::KvPlan;
use schema::plan::{Plan, metrics_at};
pub use status::Snapshot;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

/// Prefix of all metric names except the standard process metrics.
pub const PREFIX: &str = "harness";
/// Maximum number of concurrent connections to the metrics server; further connections wait. The limit is low
/// because there are few scrapers, and the store needs the file descriptors.
const MAX_CONNECTIONS: usize = 16;
/// Content type of the Prometheus text format.
const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A running metrics server. Dropping it stops the server.
#[derive(Debug)]
pub struct Serving(AbortHandle);

impl Drop for Serving {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The data that a node serves: its Prometheus registry for `/metrics`, and the source of its `/status`.
#[derive(Debug)]
pub struct Shown {
    registry: Registry,
    collector: NodeCollector,
}

#[must_use]
pub fn shown(plan: &Plan, node: NodeId, source: Source, observed: Arc<Observed>) -> Shown {
    let labels = [("node".into(), node.to_string().into())];
    let mut everything = Registry::with_labels(labels.into_iter());
    everything.register_collector(Box::new(Process));
    let registry = everything.sub_registry_with_prefix(PREFIX);
    let workload = plan.workload.settings().name();
    let about = [
        ("backend".into(), plan.server().into()),
        ("workload".into(), workload.into()),
        ("version".into(), env!("CARGO_PKG_VERSION").into()),
    ];
    registry.sub_registry_with_labels(about.into_iter()).register(
        "node_info",
        "Always 1; the labels describe the node",
        ConstGauge::new(1_i64),
    );
    let operations: &[_] = match plan.service() {
        None => &["put", "fit", "round"],
        Some(KvPlan { board: None, .. }) => &["put", "read", "write"],
        Some(KvPlan { board: Some(_), .. }) => &["put", "vote"],
    };
    observed.register(registry, operations);
    let collector = NodeCollector { plan: Arc::new(plan.clone()), node, source, observed };
    registry.register_collector(Box::new(collector.clone()));
    Shown { registry: everything, collector }
}

/// Starts an HTTP server for the node's metrics and status at the address `at`, on the threads of `runtime`.
///
/// # Errors
/// If the address cannot be bound. The error message refers to `--metrics`.
pub fn serve(at: SocketAddr, shown: Shown, runtime: &Handle) -> anyhow::Result<Serving> {
    let listener = TcpListener::bind(at).map_err(|error| in_use(at, &error))?;
    listener.set_nonblocking(true).context("cannot serve metrics")?;
    let _entered = runtime.enter();
    let listener = tokio::net::TcpListener::from_std(listener).context("cannot serve metrics")?;
    let task =
        runtime.spawn(Listener::Tcp(listener).serve_limited(router(shown), MAX_CONNECTIONS, REQUEST_TIMEOUT));
    Ok(Serving(task.abort_handle()))
}

#[must_use]
pub fn in_use(at: SocketAddr, error: &io::Error) -> Usage {
    let (problem, remedy) = match error.kind() {
        io::ErrorKind::AddrInUse => (
            format!("TCP address {at} is in use by another process"),
            "use another port, or another --network",
        ),
        io::ErrorKind::PermissionDenied => {
            (format!("TCP address {at} needs privileges"), "use port 1024 or higher")
        }
        io::ErrorKind::AddrNotAvailable => {
            (format!("{} is not an address of this machine", at.ip()), "name the port only, or 0.0.0.0:PORT")
        }
        _ => (format!("TCP address {at}: {error}"), "use another port"),
    };
    Usage::option(metrics_at::OPTION, at.port(), problem, remedy)
}

fn router(shown: Shown) -> Router {
    Router::new()
        .route(metrics_at::PATH, get(page))
        .route(metrics_at::STATUS_PATH, get(status))
        .fallback(|| async { (StatusCode::NOT_FOUND, "not found; see /metrics and /status\n") })
        .with_state(Arc::new(shown))
}

async fn page(State(shown): State<Arc<Shown>>) -> impl IntoResponse {
    let mut text = String::new();
    match encode(&mut text, &shown.registry) {
        Ok(()) => (StatusCode::OK, [(header::CONTENT_TYPE, CONTENT_TYPE)], text),
        Err(fmt::Error) => {
            let reason = "the metrics could not be written\n".into();
            (StatusCode::INTERNAL_SERVER_ERROR, [(header::CONTENT_TYPE, "text/plain")], reason)
        }
    }
}

async fn status(State(shown): State<Arc<Shown>>) -> impl IntoResponse {
    match serde_json::to_string(&shown.collector.status()) {
        Ok(text) => (StatusCode::OK, [(header::CONTENT_TYPE, "application/json")], text),
        Err(error) => {
            (StatusCode::INTERNAL_SERVER_ERROR, [(header::CONTENT_TYPE, "text/plain")], format!("{error}\n"))
        }
    }
}

#[cfg(test)]
mod samples;
#[cfg(test)]
mod tests;
