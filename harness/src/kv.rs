//! Commands for a running cluster, given on the command line or at an interactive prompt.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::Context as _;
use comfy_table::{Table, presets};
use replication::NodeId;
use tokio::time::{sleep, timeout};
use workloads::keyvalue::Client;
use workloads::keyvalue::message::{Change, Request, Response, Status, TooLarge, check_key};

/// Default number of log lines to show.
pub const LOG_LINES: u32 = 20;

/// Polling interval while waiting for a new member.
const PAUSE: Duration = Duration::from_millis(50);

/// A command for a running cluster.
#[derive(Debug, Clone, PartialEq, Eq, clap::Subcommand)]
pub enum Action {
    /// Print the value of a key.
    Get {
        /// The key, at most 1024 bytes.
        key: String,
    },
    /// Set the value of a key.
    Set {
        /// The key, at most 1024 bytes.
        key: String,
        /// The value, at most 65536 bytes.
        value: String,
    },
    /// Remove a key.
    Delete {
        /// The key to remove.
        key: String,
    },
    /// Print all keys and their values.
    Show,
    /// Print each node's role, epoch, commit index, members and activity in the last 10 seconds.
    Status,
    /// Print the latest log entries that a node applied, with index and term.
    Log {
        /// Number of log entries to print, at most 256.
        #[arg(long, value_name = "N", default_value_t = LOG_LINES)]
        lines: u32,
        /// Node to query [default: the leader].
        #[arg(long, value_name = "ID", value_parser = node_id)]
        node: Option<NodeId>,
    },
    /// Add a node to the cluster (raft only).
    AddNode,
    /// Remove a node from the cluster and stop it.
    RemoveNode {
        /// ID of the node to remove.
        #[arg(value_parser = node_id)]
        node: NodeId,
    },
    #[command(skip)]
    Help,
    #[command(skip)]
    Quit,
}

fn node_id(text: &str) -> Result<NodeId, String> {
    text.parse().map(NodeId).map_err(|_| format!("'{text}' is not a node id"))
}

pub const HELP: &str = "\
get KEY             print the value of a key
set KEY VALUE       set a key; the value is the rest of the line
delete KEY          remove a key
show                list all entries
status              show each node's role, epoch, index, members and requests in the last 10 seconds
log [LINES] [NODE]  show the newest commands that a node has applied, with index and term
add-node            add a node
remove-node ID      remove a node permanently and stop it
quit                exit (also Ctrl-D)";

impl Action {
    /// Parses a line. Returns `None` if it is empty.
    ///
    /// # Errors
    /// If the command is unknown or has invalid arguments.
    pub fn parse(line: &str) -> Result<Option<Self>, String> {
        let line = line.trim();
        let (word, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let rest = rest.trim();
        let key = || if rest.is_empty() { Err(format!("{word} needs a key")) } else { Ok(rest.to_owned()) };
        if matches!(word, "show" | "status" | "add-node" | "help" | "quit" | "exit") && !rest.is_empty() {
            return Err(format!("{word} takes no arguments, but got '{rest}'"));
        }
        Ok(Some(match word {
            "" => return Ok(None),
            "get" => Self::Get { key: key()? },
            "delete" => Self::Delete { key: key()? },
            "set" => match rest.split_once(char::is_whitespace) {
                Some((key, value)) => Self::Set { key: key.into(), value: value.trim_start().into() },
                None => return Err("set needs a key and a value".into()),
            },
            "show" => Self::Show,
            "status" => Self::Status,
            "log" => {
                let mut words = rest.split_whitespace();
                let lines = words.next().map_or(Ok(LOG_LINES), str::parse);
                let lines = lines.map_err(|_| "usage: log [LINES] [NODE]".to_owned())?;
                let node = words.next().map(node_id).transpose()?;
                if let Some(word) = words.next() {
                    return Err(format!("usage: log [LINES] [NODE]; unexpected argument '{word}'"));
                }
                Self::Log { lines, node }
            }
            "add-node" => Self::AddNode,
            "remove-node" => Self::RemoveNode { node: node_id(rest)? },
            "help" => Self::Help,
            "quit" | "exit" => Self::Quit,
            other => return Err(format!("unknown command '{other}'; type 'help' for a list")),
        }))
    }

    /// Checks the size limits on keys and values.
    ///
    /// # Errors
    /// If the key or the value is too large.
    pub fn check(&self) -> Result<(), TooLarge> {
        match self {
            Self::Get { key } | Self::Delete { key } => check_key(key),
            Self::Set { key, value } => {
                Change::Set { key: key.clone(), value: value.clone().into() }.within_limits()
            }
            _ => Ok(()),
        }
    }

    /// Executes the command with `client` and returns the text to print.
    ///
    /// # Errors
    /// If a request fails or is refused.
    pub async fn perform(&self, client: &mut Client, nodes: &[NodeId]) -> anyhow::Result<String> {
        Ok(match self {
            Self::Get { key } => match client.get(key).await? {
                Some(value) => format!("{}\n", String::from_utf8_lossy(&value)),
                None => format!("there is no {key}\n"),
            },
            Self::Set { key, value } => {
                let existed = client.set(key, value.clone().into()).await?;
                if existed { "replaced\n".into() } else { "set\n".into() }
            }
            Self::Delete { key } => {
                let existed = client.delete(key).await?;
                if existed { "deleted\n".into() } else { format!("there is no {key}\n") }
            }
            Self::Show => {
                let mut text = String::new();
                for (key, value) in client.entries().await? {
                    let _ = writeln!(text, "{key}\t{}", String::from_utf8_lossy(&value));
                }
                text
            }
            Self::Status => status(client, nodes).await,
            Self::Log { node, lines } => {
                let node = match node {
                    Some(node) => *node,
                    None => leader(client, nodes).await,
                };
                let mut text = format!("{:>10} {:>6}  command (node {node})\n", "index", "term");
                for line in client.log(node, *lines).await? {
                    let _ = writeln!(text, "{:>10} {:>6}  {}", line.index, line.term, line.command);
                }
                text
            }
            Self::AddNode => add_node(client, nodes).await?,
            Self::RemoveNode { node } => remove_node(client, nodes, *node).await?,
            Self::Help => format!("{HELP}\n"),
            Self::Quit => String::new(),
        })
    }
}

/// Adds a node and waits until the leader lists it as a member.
async fn add_node(client: &Client, nodes: &[NodeId]) -> anyhow::Result<String> {
    let asked = leader(client, nodes).await;
    let (node, address) = match client.ask(asked, &Request::AddNode).await? {
        Response::Added { node, address } => (node, address),
        Response::Unavailable { reason, .. } => anyhow::bail!("no node was added: {reason}"),
        _ => anyhow::bail!("the response of node {asked} does not match the request"),
    };
    let joined = async {
        loop {
            let leader = leader(client, nodes).await;
            if client.status(leader).await.is_ok_and(|status| status.members.contains(&node)) {
                return;
            }
            sleep(PAUSE).await;
        }
    };
    let within = client.timeout();
    timeout(within, joined)
        .await
        .with_context(|| format!("node {node} started but did not join within {within:?}"))?;
    Ok(format!("node {node} has joined, at {address}\n"))
}

/// Removes `node` from the cluster. The node may exit before its response arrives. In that case the removal
/// counts as successful if the leader no longer lists the node as a member.
async fn remove_node(client: &Client, nodes: &[NodeId], node: NodeId) -> anyhow::Result<String> {
    anyhow::ensure!(nodes.contains(&node), "the cluster has no node {node}");
    match client.ask(node, &Request::Leave).await {
        Ok(Response::Left) => {}
        Ok(Response::Unavailable { reason, .. }) => anyhow::bail!("node {node} did not leave: {reason}"),
        Ok(_) => anyhow::bail!("the response of node {node} does not match the request"),
        Err(error) => {
            let others: Vec<NodeId> = nodes.iter().copied().filter(|other| *other != node).collect();
            let leader = leader(client, &others).await;
            if client.status(leader).await?.members.contains(&node) {
                return Err(error.into());
            }
        }
    }
    Ok(format!("node {node} has left\n"))
}

/// Asks `nodes` in turn for the leader, and returns the first leader named. Falls back to the first of
/// `nodes` if none knows a leader.
async fn leader(client: &Client, nodes: &[NodeId]) -> NodeId {
    for node in nodes {
        if let Ok(Status { epoch: Some(epoch), .. }) = client.status(*node).await {
            return epoch.node;
        }
    }
    nodes.first().copied().unwrap_or_default()
}

/// Returns a summary line, a table with one row per node, and a line for each node that did not answer.
async fn status(client: &Client, nodes: &[NodeId]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(STATUS_COLUMNS);
    let mut unreachable = String::new();
    let mut newest_epoch = None;
    for &node in nodes {
        match client.status(node).await {
            Ok(status) => {
                newest_epoch = newest_epoch.max(status.epoch);
                table.add_row(status_row(node, &status));
            }
            Err(error) => unreachable += &format!(" {:<4}  no answer   {error}\n", node.0),
        }
    }

    let aggregator = match newest_epoch {
        Some(epoch) => format!("node {} aggregates in epoch {}", epoch.node, epoch.counter),
        None => "no known aggregator".into(),
    };
    let answering = table.row_count();
    format!("{answering} of {} nodes answer; {aggregator}\n{}\n{unreachable}", nodes.len(), table.trim_fmt())
}

const STATUS_COLUMNS: [&str; 8] =
    ["node", "role", "epoch", "index", "batches", "entries", "members", "reads, writes, appends in 10 s"];

fn status_row(node: NodeId, status: &Status) -> [String; STATUS_COLUMNS.len()] {
    let members: Vec<String> = status.members.iter().map(ToString::to_string).collect();
    [
        node.to_string(),
        if status.leads { "aggregator" } else { "follower" }.into(),
        status.epoch.map_or_else(|| "-".into(), |epoch| epoch.counter.to_string()),
        status.index.to_string(),
        status.batches.to_string(),
        status.entries.to_string(),
        members.join(","),
        format!("{}, {}, {}", status.reads, status.writes, status.appends),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_read() {
        let read = |line| Action::parse(line).unwrap();
        assert_eq!(read("  "), None);
        assert_eq!(read("set a  b c "), Some(Action::Set { key: "a".into(), value: "b c".into() }));
        assert_eq!(read("get a b"), Some(Action::Get { key: "a b".into() }));
        assert_eq!(read("log"), Some(Action::Log { node: None, lines: LOG_LINES }));
        assert_eq!(read("log 5 2"), Some(Action::Log { node: Some(NodeId(2)), lines: 5 }));
        assert_eq!(read("add-node"), Some(Action::AddNode));
        assert_eq!(read("exit"), Some(Action::Quit));
    }

    #[test]
    fn invalid_commands_are_rejected_with_a_reason() {
        for (line, expected) in [
            ("explode", "unknown command 'explode'; type 'help' for a list"),
            ("get", "get needs a key"),
            ("set a", "set needs a key and a value"),
            ("log x", "usage: log [LINES] [NODE]"),
            ("log 1 2 3", "usage: log [LINES] [NODE]; unexpected argument '3'"),
            ("add-node now", "add-node takes no arguments, but got 'now'"),
            ("remove-node x", "'x' is not a node id"),
        ] {
            assert_eq!(Action::parse(line).unwrap_err(), expected);
        }
    }
}
