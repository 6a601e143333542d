//! `--resume --accept-loss`: gives a run that has lost stores new ones, made from its best remaining store.

use std::cmp::Reverse;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use replication::node::recover::{StoreFile, recover};
use replication::{NodeId, StorageError, Survivor};
use schema::exit::Usage;
use schema::plan::DiskStore;

use crate::cluster::list;
use crate::store::disk::{self, CLUSTER_FILE, Label};

/// A recovery whose source is chosen. The old stores stay locked, and nothing is written until
/// [`carry_out`](Self::carry_out).
#[derive(Debug)]
pub struct Recovery {
    /// What the old stores contain and what is lost, for the user.
    pub report: String,
    dir: PathBuf,
    old: Label,
    source: StoreFile,
    _lock: fs::File,
}

fn store_files(dir: &Path, label: &Label) -> Vec<StoreFile> {
    let disk = DiskStore { dir: dir.into(), cluster: label.cluster.clone() };
    let file = |node| StoreFile { path: disk.file(node), node, cluster: disk.cluster.clone() };
    (1..=label.nodes).map(NodeId).map(file).collect()
}

impl Recovery {
    /// Examines the stores in `dir`, and chooses that of node `from`, or else the most up-to-date one.
    ///
    /// # Errors
    /// If the stores are in use, or the wanted one is not usable.
    pub async fn prepare(dir: &Path, from: Option<NodeId>) -> anyhow::Result<Self> {
        let refuse = |problem: &str, remedy| Usage::option("--store", dir.display(), problem, remedy);
        let _lock = disk::lock(dir)?;
        let old = Label::read(dir)?.ok_or_else(|| refuse("it holds no stores", "name another folder"))?;
        if old.members_change {
            return Err(
                refuse("nodes joined or left, so its membership is unknown", "start a new run").into()
            );
        }
        let (mut survivors, mut report) = (Vec::new(), String::new());
        for file in store_files(dir, &old) {
            let node = file.node;
            let state = if file.path.exists() {
                match recover(&file, &[]).await {
                    Ok(Some(survivor)) => {
                        let state = describe(&survivor);
                        survivors.push((file, survivor));
                        state
                    }
                    Ok(None) => "never joined the cluster".into(),
                    Err(StorageError::InUse { .. }) => {
                        return Err(refuse(&format!("node {node} is still running"), "stop it first").into());
                    }
                    Err(error) => error.to_string(),
                }
            } else {
                "missing".into()
            };
            let _ = writeln!(report, "node {node}: {state}");
        }
        // Compare the intact checkpoints first, because the store with the longest log may be damaged.
        let rank = |survivor: &Survivor| {
            let newest = survivor.newest().map(|held| held.id);
            (Reverse(newest), Reverse(survivor.position()), survivor.lacking().len())
        };
        let usable = list(&survivors.iter().map(|(file, _)| file.node).collect::<Vec<_>>());
        survivors.retain(|(file, _)| from.is_none_or(|node| node == file.node));
        let best = survivors.into_iter().min_by_key(|(_, survivor)| rank(survivor));
        let (source, survivor) = best.ok_or_else(|| match from {
            Some(node) => {
                Usage::option("--from", node, "it has no usable store", format!("usable: {usable}"))
            }
            None => refuse("it contains no usable store", "start a new run"),
        })?;
        for record in survivor.lacking() {
            let _ = writeln!(report, "checkpoint {} is lost: its data is missing or damaged", record.id);
        }
        let node = source.node;
        let _ = writeln!(
            report,
            "the source is node {node}; acknowledged writes that never reached that node are lost"
        );
        Ok(Self { report, dir: dir.into(), old, source, _lock })
    }

    /// Creates the stores of a new cluster in a new folder next to the old one, and returns that folder.
    ///
    /// # Errors
    /// If the new stores cannot be written.
    pub async fn carry_out(self) -> anyhow::Result<PathBuf> {
        let mut new = Label::new(&self.old.backend, self.old.nodes);
        new.recovered_from = Some((self.old.cluster, self.source.node.0));
        new.stores_made = true;
        let dir = fs::canonicalize(self.dir)?.with_file_name(format!("store-{}", new.cluster));
        fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        recover(&self.source, &store_files(&dir, &new)).await?;
        // Write the label last, so that an incomplete folder is never mistaken for a cluster.
        new.write(&dir).with_context(|| format!("cannot write {CLUSTER_FILE}"))?;
        Ok(dir)
    }
}

fn describe(survivor: &Survivor) -> String {
    match survivor.newest() {
        Some(newest) => format!("has checkpoint {}, digest {}", newest.id, newest.digest),
        None => "has no global checkpoint".into(),
    }
}
