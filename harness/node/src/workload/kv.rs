//! The node side of a key-value run: opens the store and serves clients on the learning plane's port.

use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::Arc;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use replication::NodeId;
use schema::plan::Plan;
use tokio::sync::{mpsc, oneshot};
use workloads::keyvalue::Server;
use workloads::keyvalue::message::Response;
use workloads::keyvalue::server::Admission;

use super::leaderboard;
use crate::control::node_end::{Command, Outbox};
use crate::control::{Lifecycle, NodeEvent, Start};
use crate::driver::Node;

/// Maximum number of pending requests to add a node; further ones are refused.
const WAITING_ADMISSIONS: usize = 4;

/// Runs a node until it is told to finish, its command channel closes, or it leaves the cluster.
///
/// The server runs on a single thread, separate from the storage threads. More threads would slow it down: a
/// small operation passes through a dozen tasks, and each task's few microseconds of work cost less than
/// waking another thread.
///
/// # Errors
/// If the node fails. The message is shown to the user and contains no secrets.
pub(crate) async fn run(
    start: Start,
    outbox: Outbox,
    commands: mpsc::Receiver<Command>,
) -> anyhow::Result<()> {
    let (ended, outcome) = oneshot::channel();
    let serving = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let outcome = runtime.context("cannot start the server's runtime").and_then(|runtime| {
            let outcome = runtime.block_on(serve(start, outbox, commands));
            // Do not wait for background tasks, which may be blocked in a disk read.
            runtime.shutdown_background();
            outcome
        });
        let _ = ended.send(outcome);
    };
    std::thread::Builder::new().name("server".into()).spawn(serving).context("cannot start the server")?;
    outcome.await.context("the server failed")?
}

async fn serve(start: Start, outbox: Outbox, mut commands: mpsc::Receiver<Command>) -> anyhow::Result<()> {
    let plan = &start.plan;
    let service = plan.service().context("the plan is for another workload")?;
    let Some(node) = Node::open(&start, &outbox, &mut commands).await? else { return Ok(()) };

    let (admissions, mut asked) = mpsc::channel(WAITING_ADMISSIONS);
    let configuration = serde_json::to_string(&service.load)?;
    let server =
        Server::with_admissions(start.node, node.inner.store.clone(), configuration, Some(admissions));
    node.begins_job(&outbox);
    node.inner.planes.learning.serve(Arc::new(server.clone()));

    let mut peers: BTreeSet<NodeId> = start.peers.iter().copied().collect();
    let mut waiting: VecDeque<Admission> = VecDeque::new();
    // The web service stops when this function returns.
    let _board = match (service.board, plan.learning_address(start.node)) {
        (Some(_), Some(at)) => {
            // A fresh nonce keeps a restarted node from generating the same idempotency keys again.
            let nonce = random_nonce();
            Some(leaderboard::serve(server.clone(), node.inner.planes.learning.clone(), at, nonce).await?)
        }
        _ => None,
    };

    let outcome = {
        let mut serving = pin!(node.supervise(&outbox, server.run().map(Ok)));
        loop {
            tokio::select! {
                ended = &mut serving => {
                    if server.has_left() {
                        outbox.event(NodeEvent::Node(Lifecycle::Left));
                    }
                    break node.prefer_disk_error(ended).await;
                }
                Some(admission) = asked.recv() => {
                    waiting.push_back(admission);
                    outbox.event(NodeEvent::Node(Lifecycle::NodeWanted));
                }
                command = commands.recv() => match command {
                    Some(Command::Status { request_id }) => outbox.status(node.status(request_id)),
                    Some(Command::Impair(impair)) => node.links.impair(plan, &impair),
                    Some(Command::Peers { nodes, asked_by }) => {
                        node.inner.planes.set_peers(&nodes)?;
                        let added = nodes.iter().copied().find(|node| !peers.contains(node));
                        peers = nodes.into_iter().collect();
                        // The controller replies to a forwarded add-node request with the new member list.
                        // It replies in order, so the reply is for the client that has waited longest.
                        let answered = asked_by.filter(|asked_by| *asked_by == start.node);
                        if let Some(admission) = answered.and_then(|_| waiting.pop_front()) {
                            // Ignore a send error, because the client may have disconnected.
                            let _ = admission.send(admitted(plan, added));
                        }
                    }
                    // Only clients write in this workload.
                    Some(Command::Put { .. }) => {}
                    Some(Command::Leave | Command::Finish) | None => break Ok(()),
                },
            }
        }
    };

    node.close(plan, &outbox).await;
    outcome
}

/// Returns a nonce derived from the operating system's randomness.
fn random_nonce() -> u64 {
    use std::hash::{BuildHasher as _, RandomState};
    RandomState::new().hash_one("nonce")
}

/// Returns the response to an add-node request; `added` is the new node, if any.
fn admitted(plan: &Plan, added: Option<NodeId>) -> Response {
    match added.and_then(|node| Some((node, plan.learning_address(node)?))) {
        Some((node, address)) => Response::Added { node, address: address.to_string() },
        None => Response::Unavailable {
            maybe: false,
            reason: "no spare node is available: at most 4 nodes can be added, and only with raft".into(),
        },
    }
}
