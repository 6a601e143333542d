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

use crate::disk::{self, CLUSTER_FILE, Label};

/// The outcome of [`recover_stores`].
#[derive(Debug)]
pub struct Recovered {
    /// The folder with the stores of the new cluster.
    pub dir: PathBuf,
    /// What the old stores contained and what is lost, for the user.
    pub report: String,
}

fn store_files(dir: &Path, label: &Label) -> Vec<StoreFile> {
    let disk = DiskStore { dir: dir.into(), cluster: label.cluster.clone() };
    let file = |node| StoreFile { path: disk.file(node), node, cluster: disk.cluster.clone() };
    (1..=label.nodes).map(NodeId).map(file).collect()
}

/// Creates the stores of a new cluster from the most up-to-date store in `dir`, in a new folder next to `dir`.
/// The old stores are not changed.
///
/// # Errors
/// If the stores are in use, none of them is usable, or the new ones cannot be written.
pub async fn recover_stores(dir: &Path) -> anyhow::Result<Recovered> {
    let refuse = |problem: &str, remedy| Usage::option("--store", dir.display(), problem, remedy);
    let _lock = disk::lock(dir)?;
    let old = Label::read(dir)?.ok_or_else(|| refuse("it holds no stores", "name another folder"))?;
    if old.members_change {
        return Err(refuse("nodes joined or left, so its membership is unknown", "start a new run").into());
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
    let (source, survivor) = survivors
        .into_iter()
        .min_by_key(|(_, survivor)| rank(survivor))
        .ok_or_else(|| refuse("it contains no usable store", "start a new run"))?;

    let mut new = Label::new(&old.backend, old.nodes);
    new.recovered_from = Some((old.cluster, source.node.0));
    new.stores_made = true;
    let dir = fs::canonicalize(dir)?.with_file_name(format!("store-{}", new.cluster));
    fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    recover(&source, &store_files(&dir, &new)).await?;
    // Write the label last, so that an incomplete folder is never mistaken for a cluster.
    new.write(&dir).with_context(|| format!("cannot write {CLUSTER_FILE}"))?;

    for record in survivor.lacking() {
        let _ = writeln!(report, "checkpoint {} is lost: its data is missing or damaged", record.id);
    }
    let _ = writeln!(
        report,
        "recovered from node {} into {}; acknowledged writes that never reached that node are lost",
        source.node,
        dir.display()
    );
    Ok(Recovered { dir, report })
}

fn describe(survivor: &Survivor) -> String {
    match survivor.newest() {
        Some(newest) => format!("has checkpoint {}, digest {}", newest.id, newest.digest),
        None => "has no global checkpoint".into(),
    }
}
