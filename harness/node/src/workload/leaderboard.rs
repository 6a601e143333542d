//! The web service on a node. It listens on TCP, at the same address and port number as the learning plane.

use std::net::SocketAddrV4;
use std::sync::Arc;

use anyhow::Context as _;
use http_server::{Listener, REQUEST_TIMEOUT};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use transport::Transport;
use workloads::keyvalue::Server;
use workloads::leaderboard::{VoteService, router};

/// Maximum number of concurrent connections; further ones wait.
const MAX_CONNECTIONS: usize = 1024;

/// Serves until the returned task is dropped. `transport` connects to the servers on the other nodes.
///
/// # Errors
/// If the address cannot be bound.
pub(super) async fn serve(
    server: Server,
    transport: Arc<dyn Transport>,
    at: SocketAddrV4,
    nonce: u64,
) -> anyhow::Result<JoinSet<()>> {
    let listener = TcpListener::bind(at).await.with_context(|| format!("cannot serve HTTP at {at}"))?;
    let service = router(Arc::new(VoteService::new(server, transport, nonce)));
    let mut task = JoinSet::new();
    task.spawn(Listener::public(listener).serve_limited(service, MAX_CONNECTIONS, REQUEST_TIMEOUT));
    Ok(task)
}
