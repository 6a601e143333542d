//! `harness recover`: inspects a surviving store and creates a new cluster from it.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use replication::settings::majority_of;
use replication::{NodeId, Storage, StorageError, Survivor};
use runner::cluster::list;
use runner::disk::{CLUSTER_FILE, Label};
use schema::exit::{Exit, Usage};
use schema::plan::DiskStore;

use super::print;
use super::run::block_on;
use crate::cli::RecoverArgs;

enum Found {
    Missing,
    /// Another process has the store open, so the node is probably still running.
    Living,
    Unusable(StorageError),
    /// The node never joined a cluster.
    Empty,
    Readable(Box<Survivor>),
}

/// The stores of the old cluster.
struct Old {
    label: Label,
    nodes: Vec<(NodeId, Found)>,
}

pub(super) fn run(args: &RecoverArgs) -> anyhow::Result<Exit> {
    block_on(recover(args))
}

async fn recover(args: &RecoverArgs) -> anyhow::Result<Exit> {
    let (folder, chosen) = source(args)?;
    let old = look(args, &folder).await?;
    refuse_living(args, &old)?;
    let (node, survivor) = choose(args, &old, chosen)?;
    print(describe(&old, node, survivor).as_bytes())?;
    let Some(to) = args.to.as_ref().filter(|_| args.accept_loss) else { return Ok(Exit::Success) };
    write(to, &old, node, survivor).await?;
    print(
        format!(
            "the stores of a new cluster are in {0}; resume with: harness run --resume RESULTS_DIR --store {0}\n",
            to.display()
        )
        .as_bytes(),
    )?;
    Ok(Exit::Success)
}

fn refusal(args: &RecoverArgs, wrong: impl std::fmt::Display, remedy: &str) -> Usage {
    Usage::option("--from", args.from.display(), wrong, remedy)
}

/// Returns the folder that holds the old stores. If `--from` names one node's store, also returns that node's
/// ID.
fn source(args: &RecoverArgs) -> Result<(PathBuf, Option<NodeId>), Usage> {
    let from = &args.from;
    if from.is_dir() {
        let inner = from.join("store");
        let folder = if inner.join(CLUSTER_FILE).exists() { inner } else { from.clone() };
        return Ok((folder, None));
    }
    let name = from.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let id = name.strip_prefix("node-").and_then(|rest| rest.strip_suffix(".redb")?.parse().ok());
    match (from.is_file(), id) {
        (true, Some(id)) => {
            let parent = from.parent().filter(|parent| !parent.as_os_str().is_empty());
            Ok((parent.unwrap_or_else(|| Path::new(".")).into(), Some(NodeId(id))))
        }
        _ => Err(refusal(args, "neither a store (node-N.redb) nor a folder", "name the survivor's store")),
    }
}

async fn look(args: &RecoverArgs, folder: &Path) -> anyhow::Result<Old> {
    let label = Label::read(folder)?.ok_or_else(|| {
        refusal(args, format_args!("there is no {CLUSTER_FILE} beside the stores"), "name a folder with the stores of a run; for the store of a daemon, use `checkpoint-store recover`")
    })?;
    if label.members_change {
        let wrong = "nodes joined or left this cluster, so its membership is unknown";
        return Err(refusal(args, wrong, "use a store from a cluster with fixed membership").into());
    }
    let disk = DiskStore { dir: folder.into(), cluster: label.cluster.clone() };
    let mut nodes = Vec::new();
    for node in (1..=label.nodes).map(NodeId) {
        nodes.push((node, open(&disk, node).await));
    }
    Ok(Old { label, nodes })
}

async fn open(disk: &DiskStore, node: NodeId) -> Found {
    let file = disk.file(node);

    if !file.exists() {
        return Found::Missing;
    }
    let read = async {
        let storage = Storage::inspect(file)?;
        storage.identify(node, &disk.cluster).await?;
        let survivor = Survivor::read(&storage).await;
        storage.close().await;
        survivor
    };
    match read.await {
        Ok(Some(survivor)) => Found::Readable(Box::new(survivor)),
        Ok(None) => Found::Empty,
        Err(StorageError::InUse { .. }) => Found::Living,
        Err(error) => Found::Unusable(error),
    }
}

fn nodes_where(old: &Old, holds: impl Fn(&Found) -> bool) -> Vec<NodeId> {
    old.nodes.iter().filter(|(_, found)| holds(found)).map(|(node, _)| *node).collect()
}

/// Refuses to recover from a cluster that is still running.
fn refuse_living(args: &RecoverArgs, old: &Old) -> Result<(), Usage> {
    let living = nodes_where(old, |found| matches!(found, Found::Living));
    if living.is_empty() {
        return Ok(());
    }
    let there = nodes_where(old, |found| matches!(found, Found::Living | Found::Readable(_)));
    let (count, of) = (there.len(), old.nodes.len());
    if count >= majority_of(of) {
        let wrong = format!(
            "the cluster is still running ({}), and a majority is available ({count} of {of})",
            list(&living)
        );
        return Err(refusal(args, wrong, "no recovery is needed"));
    }
    Err(refusal(args, format_args!("the cluster is still running ({})", list(&living)), "stop it first"))
}

fn choose<'a>(
    args: &RecoverArgs,
    old: &'a Old,
    chosen: Option<NodeId>,
) -> anyhow::Result<(NodeId, &'a Survivor)> {
    let mut best: Option<(NodeId, &Survivor)> = None;
    for (node, found) in &old.nodes {
        match found {
            _ if chosen.is_some_and(|chosen| chosen != *node) => {}
            Found::Readable(survivor)
                if best.is_none_or(|(_, best)| survivor.position() > best.position()) =>
            {
                best = Some((*node, survivor));
            }
            Found::Unusable(error) if chosen.is_some() => return Err(error.clone().into()),
            _ => {}
        }
    }
    best.ok_or_else(|| refusal(args, "it contains no usable store", "name a survivor's store").into())
}

fn describe(old: &Old, node: NodeId, survivor: &Survivor) -> String {
    let Label { cluster, backend, nodes, .. } = &old.label;
    let mut text = format!("cluster {cluster}: {backend}, {nodes} nodes\n");
    for (other, found) in &old.nodes {
        let words = match found {
            Found::Missing => "missing".into(),
            Found::Living => "in use".into(),
            Found::Unusable(error) => error.to_string(),
            Found::Empty => "never joined the cluster".into(),
            Found::Readable(survivor) => {
                let (of, upto) = survivor.position();
                match **survivor {
                    Survivor::Raft(_) => format!("readable, log up to entry {upto} of term {of}"),
                    Survivor::Replica(_) => format!("readable, checkpoints up to round {upto} of epoch {of}"),
                }
            }
        };
        let _ = writeln!(text, "  node {other}: {words}");
    }
    let newest = survivor.newest();
    let newest = newest.map_or_else(
        || "no checkpoint".into(),
        |held| format!("checkpoint {}, digest {}", held.id, held.digest),
    );
    let _ = match survivor {
        Survivor::Raft(survivor) => {
            writeln!(text, "node {node} has {newest}; newest term seen: {}", survivor.term())
        }
        Survivor::Replica(_) => writeln!(text, "node {node} has {newest}"),
    };
    for id in survivor.lacking().iter().map(|record| record.id) {
        let _ = writeln!(text, "checkpoint {id} is lost: its data is missing from this store");
    }
    let missing = match survivor {
        Survivor::Raft(_) => "are not in this node's log",
        Survivor::Replica(_) => "never reached this node",
    };
    let _ = writeln!(text, "acknowledged writes that {missing} are lost; this store cannot identify them");
    let readable = nodes_where(old, |found| matches!(found, Found::Readable(_)));
    if readable.len() >= majority_of(old.nodes.len()) {
        let _ = writeln!(
            text,
            "a majority of the stores is readable ({}): `harness run --resume` would lose nothing",
            list(&readable)
        );
    }
    text
}

/// Writes the stores of the new cluster, one per node, to the folder `to`. The label file, which marks the
/// folder as a cluster, is written last, so that an incomplete folder is never mistaken for a cluster.
async fn write(to: &Path, old: &Old, node: NodeId, survivor: &Survivor) -> anyhow::Result<()> {
    let refuse =
        |wrong: String| Usage::option("--to", to.display(), wrong, "name a folder that does not exist");
    if fs::read_dir(to).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(refuse("it is not empty".into()).into());
    }
    fs::create_dir_all(to).map_err(|error| refuse(format!("cannot create it ({error})")))?;
    let mut label = Label::new(&old.label.backend, old.label.nodes);
    label.recovered_from = Some((old.label.cluster.clone(), node.0));
    label.stores_made = true;
    let disk = DiskStore { dir: to.into(), cluster: label.cluster.clone() };
    for (node, _) in &old.nodes {
        let storage = Storage::open(disk.file(*node))?;
        storage.identify(*node, &disk.cluster).await?;
        survivor.seed(&storage, *node).await?;
        storage.close().await;
    }
    label.write(to).with_context(|| format!("cannot write {CLUSTER_FILE}"))
}
