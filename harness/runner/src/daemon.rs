//! A node without a controller: it starts with its host, and people read what it does.
//!
//! The node is the same as in a run. What it would tell its controller is put into words here.

use replication::transport::identity::Authority;
use replication::{Bootstrap, NodeId, StoreEvent};
use schema::cluster_file::Secret;
use schema::plan::Plan;
use tokio::io::BufReader;
use tokio::sync::mpsc;
use workloads::federated::Event;

use crate::control::codec::{LineReader, LineWriter};
use crate::control::{Entry, FromNode, Lifecycle, NodeEvent, Start, ToNode, VERSION};
use crate::identity::Identity;
use crate::run::Stop;
use crate::workload::flower::with_remedy;
use crate::workload::serve_over;

/// Names the authority of a cluster in its certificates; clusters are told apart by their secrets.
const AUTHORITY: &str = "cluster";
/// Bytes between the node and what speaks for it.
const BUFFER_BYTES: usize = 64 * 1024;

/// Serves as `node` of `plan` until it is told to stop. `tell` gets a line for each thing that a person should know.
///
/// # Errors
/// What keeps the node from running.
pub async fn serve(
    plan: Plan,
    node: NodeId,
    bootstrap: Bootstrap,
    secret: &Secret,
    mut stops: mpsc::Receiver<Stop>,
    tell: impl Fn(String),
) -> anyhow::Result<()> {
    let authority = Authority::shared(AUTHORITY, &secret.0)?;
    let identity = authority.issue(node)?.with_public_keys(authority.public_keys(&plan.nodes())?);
    let start = Start {
        version: VERSION,
        node,
        peers: plan.nodes(),
        plan,
        identity: Identity(serde_json::to_value(identity)?),
        entry: Entry::Founds,
        bootstrap,
        model: None,
    };
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    let (stdin, stdout) = tokio::io::split(far);
    let (from, to) = tokio::io::split(near);
    let (mut from, mut to) = (LineReader::new(BufReader::new(from)), LineWriter::new(to));
    let controller = async {
        to.send(&ToNode::Start(Box::new(start))).await?;
        let listening = async {
            while let Some(said) = from.next::<FromNode>().await? {
                if let FromNode::Event { event, .. } = said {
                    in_words(node, &event).into_iter().for_each(&tell);
                    // Tasks of a node that failed to start may keep the stream open.
                    if matches!(event, NodeEvent::Node(Lifecycle::Finished | Lifecycle::Failed { .. })) {
                        break;
                    }
                }
            }
            anyhow::Ok(())
        };
        let stopping = async {
            stops.recv().await;
            to.send(&ToNode::Finish).await?;
            std::future::pending().await
        };
        tokio::select! {
            heard = listening => heard,
            stopped = stopping => stopped,
        }
    };
    let (ended, told) = tokio::join!(serve_over(BufReader::new(stdin), stdout), controller);
    ended.and(told)
}

/// What a person should know of `event`.
fn in_words(node: NodeId, event: &NodeEvent) -> Option<String> {
    Some(match event {
        NodeEvent::Store(StoreEvent::AggregatorChanged { epoch: Some(epoch) }) if epoch.node == node => {
            format!("this node leads (epoch {epoch})")
        }
        NodeEvent::Store(StoreEvent::AggregatorChanged { epoch: Some(epoch) }) => {
            format!("node {} leads (epoch {epoch})", epoch.node)
        }
        NodeEvent::Store(StoreEvent::AggregatorChanged { epoch: None }) => "no node leads".into(),
        NodeEvent::Federated(Event::Ready { .. }) => "ready for jobs".into(),
        NodeEvent::Store(StoreEvent::Admission { state }) => with_remedy(state),
        _ => return None,
    })
}
