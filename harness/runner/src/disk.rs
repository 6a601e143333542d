//! The folder of a run's stores: a file per node, and `cluster.json`, which says whose they are.
//!
//! A controller locks the folder before it looks into it and for as long as it runs, so that two runs never share the files;
//! each node locks its own file besides. All files are made before the first node starts: one that is missing later was lost.
//! What is in the nodes' files is not known here.

use std::fs::{self, File, TryLockError};
use std::hash::{BuildHasher as _, RandomState};
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::Context as _;
use replication::Storage;
use schema::exit::Usage;
use schema::files;
use schema::plan::{DiskStore, Durability, PlacementKind, Plan, Trial};
use serde::{Deserialize, Serialize};

use crate::board;

/// The file that says whose stores a folder holds.
pub const CLUSTER_FILE: &str = "cluster.json";
/// The folder of a run's stores in that of its results, unless another one is named.
pub const STORE: &str = "store";
/// Version of its layout.
const LAYOUT: u32 = 1;
/// The remedy for most of what can be wrong with a folder.
const OTHER_FOLDER: &str = "name another folder";

/// Contents of `cluster.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    layout: u32,
    /// A name that no other cluster has.
    pub cluster: String,
    pub backend: String,
    pub nodes: u64,
    /// Whether nodes joined or left: then no other run can tell from the files who belongs to the cluster.
    #[serde(default)]
    pub members_change: bool,
    /// Whether every founder's store was made. Before that no node has begun, and none of them can have been lost.
    #[serde(default = "yes")]
    pub stores_made: bool,
    /// The cluster of whose survivor it was made, and the survivor.
    pub recovered_from: Option<(String, u64)>,
}

/// Those who did not say so made the stores.
const fn yes() -> bool {
    true
}

impl Label {
    /// Of a cluster with a new name, whose stores are not made yet.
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
            recovered_from: None,
        }
    }

    /// The label of the stores in `dir`; none if there is none.
    ///
    /// # Errors
    /// A label that cannot be read, or is of another version.
    pub fn read(dir: &Path) -> Result<Option<Self>, Usage> {
        let refuse = |wrong: String| Usage::option("--store", dir.display(), wrong, OTHER_FOLDER);
        let text = match files::bytes(&dir.join(CLUSTER_FILE)) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(refuse(format!("{CLUSTER_FILE} cannot be read ({error})"))),
        };
        let mut label: Self = serde_json::from_slice(&text)
            .map_err(|error| refuse(format!("{CLUSTER_FILE} makes no sense ({error})")))?;
        // Older ones have the name as a field of a plan has it.
        label.backend = label.backend.replace('_', "-");
        if label.layout != LAYOUT {
            return Err(refuse(format!("{CLUSTER_FILE} has layout {}, not {LAYOUT}", label.layout)));
        }
        Ok(Some(label))
    }

    /// Writes it to `dir`, whole or not at all.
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

/// A folder of stores that no other controller uses.
#[derive(Debug)]
pub struct Folder {
    disk: DiskStore,
    /// Held, never read.
    #[allow(dead_code, reason = "a lock is of use while it is there")]
    lock: File,
}

impl Folder {
    /// Opens `dir` for a run of `plan`, or makes it. `members_change`: nodes join or leave in it.
    ///
    /// # Errors
    /// As [`check`], or if it cannot be made.
    pub fn open(dir: &Path, plan: &Plan, members_change: bool) -> anyhow::Result<Self> {
        let failed = || format!("cannot make the folder of the stores, {}", dir.display());
        fs::create_dir_all(dir).with_context(failed)?;
        let lock = lock(dir)?;
        let label = match judge(dir, plan, members_change)? {
            Some(label) => label,
            None => {
                let mut label = Label::new(plan.backend.name(), plan.founders);
                label.members_change = members_change;
                label.write(dir).with_context(failed)?;
                label
            }
        };
        let dir = fs::canonicalize(dir).with_context(failed)?;
        Ok(Self { disk: DiskStore { dir, cluster: label.cluster }, lock })
    }

    /// Makes the stores of `plan` that were never made: to be called before the first node starts.
    ///
    /// # Errors
    /// If one cannot be made.
    pub fn make_stores(&self, plan: &Plan) -> anyhow::Result<()> {
        let unfinished = Label::read(&self.disk.dir)?.filter(|label| !label.stores_made);
        let Some(mut label) = unfinished else { return Ok(()) };
        for node in plan.founders() {
            Storage::make(self.disk.file(node))
                .with_context(|| format!("cannot make the store of node {node}"))?;
        }
        label.stores_made = true;
        label.write(&self.disk.dir).with_context(|| format!("cannot write {CLUSTER_FILE}"))
    }

    /// Notes that nodes join or leave from now on.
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

    /// What the manifest in the folder `results` says of it. Stores among the results are named as seen from there, so that a
    /// copy of the results has its own.
    #[must_use]
    pub fn seen_from(&self, results: &Path) -> DiskStore {
        let results = fs::canonicalize(results).unwrap_or_else(|_| results.to_owned());
        let DiskStore { dir, cluster } = self.disk.clone();
        let beside = || Some(Path::new("..").join(dir.strip_prefix(results.parent()?).ok()?));
        let seen = dir.strip_prefix(&results).map(Path::to_owned).ok().or_else(beside);
        DiskStore { dir: seen.unwrap_or(dir), cluster }
    }

    /// What nodes are told of it.
    #[must_use]
    pub fn disk(&self) -> &DiskStore {
        &self.disk
    }
}

/// Opens the folder of the stores of `trial`, by default `store` in the folder of its results, and has its plan name it; none:
/// they are in memory, simulated, on other hosts, or another system's.
///
/// # Errors
/// As [`Folder::open`].
pub fn open_stores(trial: &mut Trial, results: &Path) -> anyhow::Result<Option<Folder>> {
    let Durability::Disk { dir } = &trial.durability else { return Ok(None) };
    if trial.plan.placement == PlacementKind::Simulated {
        // No folder is created. The names are fixed, so that the results depend on the seed only.
        trial.plan.disk = Some(DiskStore { dir: STORE.into(), cluster: "simulated".into() });
        return Ok(None);
    }
    if trial.plan.placement.is_remote() {
        // Each host makes it, and removes it at the end.
        let cluster = Label::new(trial.plan.backend.name(), trial.plan.founders).cluster;
        let dir = Path::new(board::STORES).join(format!("harness-{cluster}"));
        trial.plan.disk = Some(DiskStore { dir, cluster });
        return Ok(None);
    }
    let dir = dir.clone().unwrap_or_else(|| results.join(STORE));
    if trial.plan.peer().is_some() {
        // What is in it is its members' own affair.
        judge(&dir, &trial.plan, false)?;
        let failed = || format!("cannot make the folder of the stores, {}", dir.display());
        let made = fs::create_dir_all(&dir).and_then(|()| fs::canonicalize(&dir));
        let disk = DiskStore { dir: made.with_context(failed)?, cluster: String::new() };
        for node in trial.plan.founders() {
            // Fails if another run has made it meanwhile.
            fs::DirBuilder::new().mode(0o700).create(disk.folder(node)).with_context(failed)?;
        }
        trial.plan.disk = Some(disk);
        return Ok(None);
    }
    let folder = Folder::open(&dir, &trial.plan, !trial.changes.is_empty())?;
    trial.plan.disk = Some(folder.disk().clone());
    Ok(Some(folder))
}

/// Locks the folder `dir` against other controllers, until the file is dropped.
///
/// # Errors
/// If another one has it, or there is none.
pub fn lock(dir: &Path) -> Result<File, Usage> {
    let refuse = |wrong: String, remedy: &str| Usage::option("--store", dir.display(), wrong, remedy);
    // The folder itself: whatever is in it may be replaced.
    let folder =
        File::open(dir).map_err(|error| refuse(format!("it cannot be opened ({error})"), OTHER_FOLDER))?;
    match folder.try_lock() {
        Ok(()) => Ok(folder),
        Err(TryLockError::WouldBlock) => {
            Err(refuse("a run that has not ended uses it".into(), "end that run, or name another folder"))
        }
        Err(TryLockError::Error(error)) => {
            Err(refuse(format!("it cannot be locked ({error})"), OTHER_FOLDER))
        }
    }
}

/// Checks that a run of `plan` can keep its stores in `dir`. Makes nothing.
///
/// # Errors
/// Stores of another cluster, an incomplete set of them, or a folder in use.
pub fn check(dir: &Path, plan: &Plan, members_change: bool) -> Result<(), Usage> {
    match judge(dir, plan, members_change)? {
        Some(_) => lock(dir).map(drop),
        None => Ok(()),
    }
}

/// The label of the stores in `dir`, if a run of `plan` can go on with them; none if there are none.
fn judge(dir: &Path, plan: &Plan, members_change: bool) -> Result<Option<Label>, Usage> {
    let refuse = |wrong: String, remedy: &str| Err(Usage::option("--store", dir.display(), wrong, remedy));
    let nodes = plan.founders();
    let stores = DiskStore { dir: dir.into(), cluster: String::new() };
    if let Some(peer) = plan.peer() {
        if !nodes.iter().any(|node| stores.folder(*node).exists()) {
            return Ok(None);
        }
        let wrong = format!("it holds data of {}, with which its members would go on", peer.name());
        return refuse(wrong, "name a new folder, or leave it out");
    }
    let missing: Vec<_> = nodes.iter().filter(|node| !stores.file(**node).exists()).collect();
    let Some(label) = Label::read(dir)? else {
        return if missing.len() == nodes.len() {
            Ok(None)
        } else {
            refuse(format!("it holds stores, but no {CLUSTER_FILE} says whose"), OTHER_FOLDER)
        };
    };
    if label.members_change || members_change {
        let wrong = "which nodes belong to the cluster cannot be told from it once nodes join or leave";
        return refuse(wrong.into(), OTHER_FOLDER);
    }
    let (backend, count) = (plan.backend.name(), nodes.len() as u64);
    if label.backend != backend {
        let remedy = format!("use --backend {}, or name another folder", label.backend);
        return refuse(format!("it holds stores of {}, not of {backend}", label.backend), &remedy);
    }
    if label.nodes != count {
        let remedy = format!("use --nodes {}, or name another folder", label.nodes);
        return refuse(format!("it holds the stores of {} nodes, not of {count}", label.nodes), &remedy);
    }
    if let (Some(node), true) = (missing.first(), label.stores_made) {
        let wrong = format!(
            "the store of node {node} is missing: a node that lost its votes must not come back under its id"
        );
        return refuse(wrong, "put the file back, or see `harness recover`");
    }
    Ok(Some(label))
}

#[cfg(test)]
mod tests {
    use replication::NodeId;
    use schema::example::plan;
    use schema::plan::WorkloadPlan;
    use schema::plan::kv::{KvPlan, Peer};

    use super::*;

    fn refused(dir: &Path, plan: &Plan) -> String {
        check(dir, plan, false).unwrap_err().to_string()
    }

    #[test]
    fn a_folder_keeps_its_name_and_serves_one_controller_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("a/store");
        assert_eq!(check(&dir, &plan(3), false), Ok(()));
        assert!(!dir.exists(), "looking makes nothing");
        let first = Folder::open(&dir, &plan(3), false).unwrap();
        assert!(
            Folder::open(&dir, &plan(3), false).unwrap_err().to_string().contains("has not ended uses it")
        );
        let cluster = first.disk().cluster.clone();
        assert!(refused(&dir, &plan(3)).contains("a run that has not ended uses it; end that run"));
        drop(first);
        assert_eq!(Folder::open(&dir, &plan(3), false).unwrap().disk().cluster, cluster);
        let other = tempfile::tempdir().unwrap();
        assert_ne!(Folder::open(other.path(), &plan(3), false).unwrap().disk().cluster, cluster);
    }

    #[test]
    fn a_folder_whose_nodes_came_and_went_is_of_no_use_to_another_run() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open(dir.path(), &plan(3), false).unwrap();
        folder.members_change().unwrap();
        assert!(lock(dir.path()).is_err(), "it is still in use");
        drop(folder);
        assert!(refused(dir.path(), &plan(3)).contains("once nodes join or leave; name another folder"));
    }

    #[test]
    fn of_two_that_begin_at_once_in_a_new_folder_one_gets_in() {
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
    fn stores_that_were_never_made_are_none_that_were_lost() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open(dir.path(), &plan(3), false).unwrap();
        let cluster = folder.disk().cluster.clone();
        // Its controller was killed when it had made the first.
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
    fn stores_among_the_results_are_named_as_seen_from_there() {
        let all = tempfile::tempdir().unwrap();
        let all = all.path();
        let seen = |store: &Path| {
            let folder = Folder::open(store, &plan(3), false).unwrap();
            fs::create_dir_all(all.join("run/b")).unwrap();
            folder.seen_from(&all.join("run/b")).dir
        };
        assert_eq!(seen(&all.join("run/b/store")), Path::new("store"));
        assert_eq!(seen(&all.join("run/a/store")), Path::new("../a/store"));
        assert_eq!(seen(&all.join("stores")), fs::canonicalize(all).unwrap().join("stores"));
    }

    #[test]
    fn another_system_begins_without_data() {
        let dir = tempfile::tempdir().unwrap();
        let kv = KvPlan { peer: Some(Peer::Etcd), ..schema::example::service() };
        let mut trial = schema::example::trial(Plan { workload: WorkloadPlan::Service(kv), ..plan(3) });
        trial.durability = Durability::Disk { dir: None };
        assert!(open_stores(&mut trial, dir.path()).unwrap().is_none(), "it makes its files itself");
        let disk = trial.plan.disk.clone().unwrap();
        assert!(disk.dir.ends_with(STORE) && disk.dir.is_absolute(), "{disk:?}");
        assert!(trial.plan.founders().into_iter().all(|node| disk.folder(node).is_dir()));
        let message = refused(&disk.dir, &trial.plan);
        assert!(message.contains("it holds data of etcd, with which"), "{message}");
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
        let (dir, plan3) = (dir.path(), plan(3));
        let disk = Folder::open(dir, &plan3, false).unwrap().disk().clone();
        for node in 1..=3 {
            fs::write(disk.file(NodeId(node)), "").unwrap();
        }
        assert_eq!(check(dir, &plan3, false), Ok(()));
        let changing = check(dir, &plan3, true).unwrap_err().to_string();
        assert!(changing.contains("cannot be told from it once nodes join or leave"), "{changing}");
        assert!(refused(dir, &plan(4)).contains("stores of 3 nodes, not of 4; use --nodes 3"));
        let mut subset = plan(3);
        subset.backend.scheme =
            replication::Scheme::RaftSubset(replication::raft::Subset { voters: 3, voter_grace_ns: 1 });
        assert!(refused(dir, &subset).contains("stores of raft, not of raft-subset"));
        fs::write(dir.join(CLUSTER_FILE), "{}").unwrap();
        assert!(refused(dir, &plan3).contains("cluster.json makes no sense"));
        fs::remove_file(dir.join(CLUSTER_FILE)).unwrap();
        assert!(refused(dir, &plan3).contains("no cluster.json says whose"));
    }
}
