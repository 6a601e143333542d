//! The store folder of a run: one file per node, and `cluster.json`, which identifies the cluster.
//!
//! A controller locks the folder before reading it and holds the lock until it exits, so two runs never share
//! the files. Each node also locks its own file. All files are created before the first node starts, so a
//! file that is missing later has been lost.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::hash::{BuildHasher as _, RandomState};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use node::board;
use replication::NodeId;
use schema::exit::Usage;
use schema::plan::{DiskStore, Durability, PlacementKind, Plan, Trial};
use serde::{Deserialize, Serialize};
use storage::Storage;
use support::private;

use super::volume::{PrivateMounts, Volume};

/// The file that identifies the cluster that a folder's stores belong to.
pub const CLUSTER_FILE: &str = "cluster.json";
/// The default store folder, inside the results folder.
pub const STORE: &str = "store";
/// Version of the folder layout.
const LAYOUT: u32 = 1;
/// The advice with which most error messages about the store folder end.
const OTHER_FOLDER: &str = "name another folder";

/// Contents of `cluster.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    layout: u32,
    /// A unique cluster name.
    pub cluster: String,
    pub backend: String,
    pub nodes: u64,
    /// Whether nodes have joined or left the cluster. If so, a later run cannot reuse the folder, because the
    /// store files do not show which nodes are members.
    pub members_change: bool,
    /// Whether the store files of all initial members have been created. No node starts before that, so while
    /// this is false, a missing file does not mean that data was lost.
    pub stores_made: bool,
}

impl Label {
    /// Creates the contents of `cluster.json` for a new cluster, with a new unique name and no stores yet.
    #[must_use]
    pub fn new(backend: &str, nodes: u64) -> Self {
        let cluster = format!("{:016x}", RandomState::new().hash_one("cluster"));
        Self {
            layout: LAYOUT,
            cluster,
            backend: backend.into(),
            nodes,
            members_change: false,
            stores_made: false,
        }
    }

    /// Reads `cluster.json` in `dir`. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// If the file cannot be read or has another layout version.
    pub fn read(dir: &Path) -> Result<Option<Self>, Usage> {
        let refuse = |problem: String| Usage::option("--store", dir.display(), problem, OTHER_FOLDER);
        let text = match common::text::read(&dir.join(CLUSTER_FILE)) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(refuse(format!("{CLUSTER_FILE} cannot be read ({error})"))),
        };
        let label: Self = serde_json::from_str(&text)
            .map_err(|error| refuse(format!("{CLUSTER_FILE} is invalid ({error})")))?;
        if label.layout != LAYOUT {
            return Err(refuse(format!("{CLUSTER_FILE} has layout {}, not {LAYOUT}", label.layout)));
        }
        Ok(Some(label))
    }

    /// Writes this value to `cluster.json` in `dir`, atomically.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.as_file().sync_all()?;
        file.persist(dir.join(CLUSTER_FILE))?;
        Ok(())
    }
}

/// A store folder, locked against other controllers.
#[derive(Debug)]
pub struct Folder {
    disk: DiskStore,
    /// The open folder, kept only so that the lock on it is held.
    #[allow(dead_code, reason = "held only to keep the folder locked")]
    lock: File,
}

impl Folder {
    /// Opens or creates `dir` for a run of `plan`. Set `members_change` if nodes join or leave during the
    /// run.
    ///
    /// # Errors
    /// As [`check`], or if the folder cannot be created.
    pub fn open(dir: &Path, plan: &Plan, members_change: bool) -> anyhow::Result<Self> {
        let failed = || format!("cannot create the store folder {}", dir.display());
        fs::create_dir_all(dir).with_context(failed)?;
        let lock = lock(dir)?;
        let label = match judge(dir, plan, members_change)? {
            Some(label) => label,
            None => {
                let mut label = Label::new(plan.backend.name(), plan.initial_members);
                label.members_change = members_change;
                label.write(dir).with_context(failed)?;
                label
            }
        };
        let dir = fs::canonicalize(dir).with_context(failed)?;
        Ok(Self { disk: DiskStore { dir, cluster: label.cluster }, lock })
    }

    /// Creates the stores of `plan`, unless that was done before. Call it before the first node starts.
    ///
    /// # Errors
    /// If a store cannot be created.
    pub fn make_stores(&self, plan: &Plan) -> anyhow::Result<()> {
        let unfinished = Label::read(&self.disk.dir)?.filter(|label| !label.stores_made);
        let Some(mut label) = unfinished else { return Ok(()) };
        for node in plan.initial_members() {
            Storage::make(self.disk.file(node))
                .with_context(|| format!("cannot create the store of node {node}"))?;
        }
        label.stores_made = true;
        label.write(&self.disk.dir).with_context(|| format!("cannot write {CLUSTER_FILE}"))
    }

    /// Records in `cluster.json` that nodes have joined or left the cluster.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn members_change(&self) -> anyhow::Result<()> {
        let dir = &self.disk.dir;
        if let Some(mut label) = Label::read(dir)?.filter(|label| !label.members_change) {
            label.members_change = true;
            label.write(dir).with_context(|| format!("cannot write {CLUSTER_FILE}"))?;
        }
        Ok(())
    }

    /// Returns the location of the stores, for the manifest.json in the results folder `results`. The path is
    /// relative if the stores are inside or next to that folder, so that a copy of the results refers to the
    /// copied stores.
    #[must_use]
    pub fn relative_to(&self, results: &Path) -> DiskStore {
        let results = fs::canonicalize(results).unwrap_or_else(|_| results.to_owned());
        let DiskStore { dir, cluster } = self.disk.clone();
        let beside = || Some(Path::new("..").join(dir.strip_prefix(results.parent()?).ok()?));
        let seen = dir.strip_prefix(&results).map(Path::to_owned).ok().or_else(beside);
        DiskStore { dir: seen.unwrap_or(dir), cluster }
    }

    /// Returns the store location to send to nodes.
    #[must_use]
    pub fn disk(&self) -> &DiskStore {
        &self.disk
    }
}

/// Creates a folder on disk that only this user can read. The caller must remove it.
fn private_folder() -> anyhow::Result<PathBuf> {
    let mut builder = tempfile::Builder::new();
    let created = builder.prefix("harness-").permissions(private::owner_only()).tempdir_in(board::STORES);
    let context = || format!("cannot create a folder in {}; choose one with --store", board::STORES);
    Ok(created.with_context(context)?.keep())
}

/// Opens the folder for the stores of `trial`, and records its location in the plan. The default is the
/// subfolder `store` of the results folder `results`, or a temporary folder if the stores may receive secrets.
///
/// Returns `None` if the stores are in memory, simulated, remote, on temporary volumes, or managed by an
/// external system such as etcd.
///
/// # Errors
/// As [`Folder::open`].
pub fn open_stores(trial: &mut Trial, results: &Path) -> anyhow::Result<Option<Folder>> {
    let Durability::Disk { dir } = &trial.durability else { return Ok(None) };
    if trial.plan.placement == PlacementKind::Simulated {
        // A simulation creates no folder. The folder and cluster names are constants, so that the results
        // depend only on the seed.
        trial.plan.disk = Some(DiskStore { dir: STORE.into(), cluster: "simulated".into() });
        return Ok(None);
    }
    if trial.plan.placement.is_remote() {
        // Only choose a name here. Each remote host creates the folder itself and removes it at the end of
        // the run.
        let cluster = Label::new(trial.plan.backend.name(), trial.plan.initial_members).cluster;
        let dir = Path::new(board::STORES).join(format!("harness-{cluster}"));
        trial.plan.disk = Some(DiskStore { dir, cluster });
        return Ok(None);
    }

    let dir = match dir {
        Some(dir) => dir.clone(),
        // Deleting them from the results at the end would not suffice, because the run may be killed.
        None if trial.plan.workload.settings().stores_secrets() => private_folder()?,
        None => results.join(STORE),
    };
    if trial.plan.system().is_some() || trial.fault_that_needs_volumes().is_some() {
        // No later run can use these stores, and the nodes create their own files. So create only an empty
        // folder for each member.
        judge(&dir, &trial.plan, false)?;
        let failed = || format!("cannot create the store folder {}", dir.display());
        let made = fs::create_dir_all(&dir).and_then(|()| fs::canonicalize(&dir));
        let disk = DiskStore { dir: made.with_context(failed)?, cluster: String::new() };
        for node in trial.plan.initial_members() {
            // This fails if another run has created the folder since the check above.
            fs::DirBuilder::new().mode(0o700).create(disk.folder(node)).with_context(failed)?;
        }
        trial.plan.disk = Some(disk);
        return Ok(None);
    }
    let folder = Folder::open(&dir, &trial.plan, !trial.changes.is_empty())?;
    trial.plan.disk = Some(folder.disk().clone());
    Ok(Some(folder))
}

/// Mounts a volume on the folder of each node, if a fault of `trial` needs that. Call it after [`open_stores`], on
/// the thread that starts the nodes.
pub(crate) fn mount_volumes(trial: &Trial) -> anyhow::Result<BTreeMap<NodeId, Volume>> {
    let Some(disk) = trial.fault_that_needs_volumes().and(trial.plan.disk.as_ref()) else {
        return Ok(BTreeMap::new());
    };
    let mounts = PrivateMounts::enter()?;
    trial.plan.nodes().into_iter().map(|node| Ok((node, mounts.volume(&disk.folder(node))?))).collect()
}

/// Returns the disk space that the stores of `plan` occupy, as `du` counts it. Returns `None` if they are not on this
/// machine's disk.
#[must_use]
pub fn occupied_bytes(plan: &Plan) -> Option<u64> {
    fn below(path: &Path) -> u64 {
        let Ok(metadata) = fs::symlink_metadata(path) else { return 0 };
        let entries = metadata.is_dir().then(|| fs::read_dir(path).ok()).flatten().into_iter().flatten();
        metadata.blocks() * 512 + entries.flatten().map(|entry| below(&entry.path())).sum::<u64>()
    }
    let is_local = matches!(plan.placement, PlacementKind::Process | PlacementKind::Netns);
    plan.disk.as_ref().filter(|_| is_local).map(|disk| below(&disk.dir))
}

/// Locks the folder `dir` against other controllers. The lock is held until the returned file is dropped.
///
/// # Errors
/// If another controller holds the lock, or the folder does not exist.
pub fn lock(dir: &Path) -> Result<File, Usage> {
    let refuse = |problem: String, remedy: &str| Usage::option("--store", dir.display(), problem, remedy);
    // Lock the folder itself, because the files in it may be replaced.
    let folder =
        File::open(dir).map_err(|error| refuse(format!("it cannot be opened ({error})"), OTHER_FOLDER))?;
    match folder.try_lock() {
        Ok(()) => Ok(folder),
        Err(TryLockError::WouldBlock) => {
            Err(refuse("it is in use by another run".into(), "stop that run, or name another folder"))
        }
        Err(TryLockError::Error(error)) => {
            Err(refuse(format!("it cannot be locked ({error})"), OTHER_FOLDER))
        }
    }
}

/// Checks that a run of `plan` can keep its stores in `dir`. Creates nothing.
///
/// # Errors
/// If the folder is in use, belongs to another cluster or lacks a store.
pub fn check(dir: &Path, plan: &Plan, members_change: bool) -> Result<(), Usage> {
    match judge(dir, plan, members_change)? {
        Some(_) => lock(dir).map(drop),
        None => Ok(()),
    }
}

/// Checks that a run of `plan` can resume from the stores in `dir`, and returns the contents of their
/// `cluster.json`. Returns `None` if there are no stores.
fn judge(dir: &Path, plan: &Plan, members_change: bool) -> Result<Option<Label>, Usage> {
    let refuse =
        |problem: String, remedy: &str| Err(Usage::option("--store", dir.display(), problem, remedy));
    let nodes = plan.initial_members();
    let stores = DiskStore { dir: dir.into(), cluster: String::new() };
    if let Some(name) = plan.system().map(|system| system.name()) {
        if !nodes.iter().any(|node| stores.folder(*node).exists()) {
            return Ok(None);
        }
        let problem = format!("it holds existing {name} data, which the members would reuse");
        return refuse(problem, "name a new folder, or omit the option");
    }

    let missing: Vec<_> = nodes.iter().filter(|node| !stores.file(**node).exists()).collect();
    let Some(label) = Label::read(dir)? else {
        return if missing.len() == nodes.len() {
            Ok(None)
        } else {
            refuse(format!("it holds stores, but {CLUSTER_FILE} is missing"), OTHER_FOLDER)
        };
    };
    if label.members_change || members_change {
        let problem = "existing stores cannot be reused once nodes join or leave";
        return refuse(problem.into(), OTHER_FOLDER);
    }

    let backend = plan.backend.name();
    let count = nodes.len() as u64;
    if label.backend != backend {
        let remedy = format!("use --backend {}, or name another folder", label.backend);
        return refuse(format!("it holds stores of {}, not of {backend}", label.backend), &remedy);
    }
    if label.nodes != count {
        let remedy = format!("use --nodes {}, or name another folder", label.nodes);
        return refuse(format!("it holds the stores of {} nodes, not of {count}", label.nodes), &remedy);
    }
    if let Some(node) = missing.first()
        && label.stores_made
    {
        let problem = format!(
            "the store of node {node} is missing: a node that lost its votes must not rejoin with the same id"
        );
        return refuse(problem, "restore the file, or start a new run");
    }
    Ok(Some(label))
}

#[cfg(test)]
mod tests {

    use protocols::RaftSubset;
    use replication::NodeId;
    use schema::example::plan;

    use super::*;

    fn refused(dir: &Path, plan: &Plan) -> String {
        check(dir, plan, false).unwrap_err().to_string()
    }

    #[test]
    fn a_folder_keeps_its_name_and_serves_one_controller_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("a/store");
        assert_eq!(check(&dir, &plan(3), false), Ok(()));
        assert!(!dir.exists(), "checking creates nothing");
        let first = Folder::open(&dir, &plan(3), false).unwrap();
        assert!(
            Folder::open(&dir, &plan(3), false).unwrap_err().to_string().contains("in use by another run")
        );
        let cluster = first.disk().cluster.clone();
        assert!(refused(&dir, &plan(3)).contains("it is in use by another run; stop that run"));
        drop(first);
        assert_eq!(Folder::open(&dir, &plan(3), false).unwrap().disk().cluster, cluster);
        let other = tempfile::tempdir().unwrap();
        assert_ne!(Folder::open(other.path(), &plan(3), false).unwrap().disk().cluster, cluster);
    }

    #[test]
    fn a_folder_cannot_be_reused_after_a_membership_change() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open(dir.path(), &plan(3), false).unwrap();
        folder.members_change().unwrap();
        assert!(lock(dir.path()).is_err(), "it is still in use");
        drop(folder);
        assert!(refused(dir.path(), &plan(3)).contains("once nodes join or leave; name another folder"));
    }

    #[test]
    fn only_one_of_two_concurrent_runs_gets_a_new_folder() {
        for _ in 0..50 {
            let dir = tempfile::tempdir().unwrap();
            let dir = dir.path().join("store");
            let open = || Folder::open(&dir, &plan(3), false);
            let opened = std::thread::scope(|scope| {
                [scope.spawn(open), scope.spawn(open)].map(|one| one.join().unwrap())
            });
            assert_eq!(opened.iter().filter(|one| one.is_ok()).count(), 1, "{opened:?}");
        }
    }

    #[test]
    fn stores_that_were_never_created_do_not_count_as_lost() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open(dir.path(), &plan(3), false).unwrap();
        let cluster = folder.disk().cluster.clone();
        // Simulates a controller that was killed after creating the first store.
        Storage::make(folder.disk().file(NodeId(1))).unwrap();
        drop(folder);
        assert_eq!(check(dir.path(), &plan(3), false), Ok(()));
        let folder = Folder::open(dir.path(), &plan(3), false).unwrap();
        assert_eq!(folder.disk().cluster, cluster);
        folder.make_stores(&plan(3)).unwrap();
        let lost = folder.disk().file(NodeId(2));
        drop(folder);
        assert_eq!(check(dir.path(), &plan(3), false), Ok(()));
        fs::remove_file(lost).unwrap();
        assert!(refused(dir.path(), &plan(3)).contains("the store of node 2 is missing"));
    }

    #[test]
    fn stores_near_the_results_get_a_relative_path() {
        let all = tempfile::tempdir().unwrap();
        let all = all.path();
        let seen = |store: &Path| {
            let folder = Folder::open(store, &plan(3), false).unwrap();
            fs::create_dir_all(all.join("run/b")).unwrap();
            folder.relative_to(&all.join("run/b")).dir
        };
        assert_eq!(seen(&all.join("run/b/store")), Path::new("store"));
        assert_eq!(seen(&all.join("run/a/store")), Path::new("../a/store"));
        assert_eq!(seen(&all.join("stores")), fs::canonicalize(all).unwrap().join("stores"));
    }

    #[test]
    fn an_external_system_starts_without_data() {
        let dir = tempfile::tempdir().unwrap();
        let mut trial = schema::example::trial(plan(3));
        let system = external::System::built_in("etcd").unwrap();
        trial.plan.backend.options = external::External { system, host: None }.into();
        trial.durability = Durability::Disk { dir: None };
        assert!(open_stores(&mut trial, dir.path()).unwrap().is_none(), "it makes its files itself");
        let disk = trial.plan.disk.clone().unwrap();
        assert!(disk.dir.ends_with(STORE) && disk.dir.is_absolute(), "{disk:?}");
        assert!(trial.plan.initial_members().into_iter().all(|node| disk.folder(node).is_dir()));
        let message = refused(&disk.dir, &trial.plan);
        assert!(message.contains("it holds existing etcd data"), "{message}");
        assert!(open_stores(&mut trial, dir.path()).is_err());
    }

    #[test]
    fn a_label_of_another_version_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(Folder::open(dir.path(), &plan(3), false).unwrap());
        let label = dir.path().join(CLUSTER_FILE);
        let text = fs::read_to_string(&label).unwrap();
        fs::write(&label, text.replacen("\"layout\": 1", "\"layout\": 9", 1)).unwrap();
        assert!(refused(dir.path(), &plan(3)).contains("cluster.json has layout 9, not 1"));
    }

    #[test]
    fn stores_of_other_clusters_and_missing_ones_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let plan3 = plan(3);
        let disk = Folder::open(dir, &plan3, false).unwrap().disk().clone();
        for node in 1..=3 {
            fs::write(disk.file(NodeId(node)), "").unwrap();
        }
        assert_eq!(check(dir, &plan3, false), Ok(()));
        let changing = check(dir, &plan3, true).unwrap_err().to_string();
        assert!(changing.contains("cannot be reused once nodes join or leave"), "{changing}");
        assert!(refused(dir, &plan(4)).contains("stores of 3 nodes, not of 4; use --nodes 3"));
        let mut subset = plan(3);
        subset.backend.options = RaftSubset { voters: 3 }.into();
        assert!(refused(dir, &subset).contains("stores of raft, not of raft-subset"));
        fs::write(dir.join(CLUSTER_FILE), "{}").unwrap();
        assert!(refused(dir, &plan3).contains("cluster.json is invalid"));
        fs::remove_file(dir.join(CLUSTER_FILE)).unwrap();
        assert!(refused(dir, &plan3).contains("cluster.json is missing"));
    }
}
