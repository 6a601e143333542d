//! Reads the results folder of an earlier run and checks whether the run can be resumed.

use std::fs;
use std::path::{Path, PathBuf};

use schema::exit::Usage;
use schema::plan::{Durability, PlacementKind, Trial};

use crate::record::{Manifest, Outcome, Versions};
use crate::store::disk::{self, STORE};

/// A run that can be resumed.
#[derive(Debug)]
pub struct Earlier {
    /// The results folder of the earlier run.
    pub dir: PathBuf,
    /// The trial of the earlier run, changed to use the existing stores.
    pub trial: Trial,
    /// The last round finished by the earlier run or by any run before it, or 0.
    pub rounds: u64,
}

impl Earlier {
    /// Reads the results folder `dir`. `store` overrides the location of its stores.
    ///
    /// # Errors
    /// If the run cannot be resumed.
    pub fn read(dir: &Path, store: Option<&Path>) -> Result<Self, Usage> {
        let refuse =
            |problem: String, remedy: &str| Usage::option("--resume", dir.display(), problem, remedy);
        let another = "name the folder of a run, with its manifest.json";
        if dir.join("manifest.json").exists() {
            files::check_self_contained(dir).map_err(Usage)?;
        }

        let text = common::text::read(&dir.join("manifest.json"))
            .map_err(|error| refuse(format!("not a results folder (manifest.json: {error})"), another))?;
        let damaged =
            |error: serde_json::Error| refuse(format!("its manifest is invalid ({error})"), another);
        let versions: Versions = serde_json::from_str(&text).map_err(damaged)?;
        versions.check().map_err(|problem| refuse(problem, "use the program that wrote it"))?;
        let manifest: Manifest = serde_json::from_str(&text).map_err(damaged)?;
        if manifest.outcome == Outcome::Completed {
            return Err(refuse("the run is complete".into(), "start a new run"));
        }

        let mut trial = manifest.trial;
        if trial.plan.placement.is_remote() {
            return Err(refuse("hosts keep no files after a run".into(), "start a new run"));
        }
        if trial.plan.is_idle() {
            return Err(refuse("election runs cannot be resumed".into(), "start a new run"));
        }
        if let Some(name) = trial.plan.system().map(|system| system.name()) {
            return Err(refuse(format!("runs of {name} cannot be resumed"), "start a new run"));
        }
        if trial.plan.placement == PlacementKind::Simulated {
            return Err(refuse("a simulation leaves no stores".into(), "start a new run"));
        }
        if trial.fault_that_needs_volumes().is_some() {
            return Err(refuse("a run with power-cycle leaves no stores".into(), "start a new run"));
        }
        if !trial.changes.is_empty() {
            let problem = "nodes joined or left during the run, so its membership is unknown".into();
            return Err(refuse(problem, "start a new run"));
        }

        let Some(disk) = trial.plan.disk.take() else {
            let problem = "the run kept its checkpoints in memory only".into();
            return Err(refuse(problem, "start a new run, with --durability disk"));
        };
        let dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.into());

        // Prefer the stores inside this results folder over those at the recorded path, because the folder
        // may have been copied or moved.
        let named = dir.join(&disk.dir);
        let candidates = store.map_or_else(|| vec![dir.join(STORE), named], |store| vec![store.into()]);
        let store = candidates.iter().find(|store| store.join(disk::CLUSTER_FILE).exists()).cloned();
        let store = store.ok_or_else(|| {
            let looked = candidates.last().map(|store| store.display().to_string()).unwrap_or_default();
            refuse(format!("its stores are not in {looked}"), "name their folder with --store")
        })?;
        disk::lock(&store).map_err(|Usage(reason)| {
            refuse(format!("its stores cannot be used ({reason})"), "stop that run first")
        })?;
        trial.durability = Durability::Disk { dir: Some(store) };
        trial.check_members().map_err(|problem| refuse(problem, another))?;
        let rounds = manifest.rounds_before.max(newest_round(&dir));
        Ok(Self { dir, trial, rounds })
    }
}

/// Returns the newest round in rounds.csv. A killed controller may have left a partial last row, or no rows.
fn newest_round(dir: &Path) -> u64 {
    let text = files::table(&dir.join("rounds.csv")).unwrap_or_default();
    let rows = csv::ReaderBuilder::new().flexible(true).from_reader(text.as_slice()).into_records();
    // The number is whole if another cell follows it.
    let rounds = rows.flatten().filter(|row| row.len() > 1).filter_map(|row| row[0].parse().ok());
    rounds.max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use schema::example::plan;
    use schema::plan::{DiskStore, Plan};

    use super::*;
    use crate::record::Timers;
    use crate::store::disk::Folder;

    /// Returns the manifest of a killed run whose stores are in `disk`.
    fn manifest(disk: DiskStore) -> Vec<u8> {
        let trial = Trial {
            plan: Plan { disk: Some(disk), ..plan(3) },
            durability: Durability::Disk { dir: None },
            faults: Vec::new(),
            changes: Vec::new(),
            inventory: None,
            out: "out".into(),
        };
        serde_json::to_vec(&Manifest::starting(&trial, Timers::default(), "harness run".into())).unwrap()
    }

    #[test]
    fn a_copy_of_a_results_folder_has_its_own_stores() {
        let all = tempfile::tempdir().unwrap();
        let [first, copy, without] = ["first", "copy", "without"].map(|name| all.path().join(name));
        let folder = Folder::open(&first.join(STORE), &plan(3), false).unwrap();
        let read_earlier = |of: &Path| {
            Earlier::read(of, None).map(|earlier| earlier.trial.durability).map_err(|error| error.to_string())
        };
        let label = fs::read(first.join(STORE).join(disk::CLUSTER_FILE)).unwrap();
        // Test both a relative store path and an absolute one.
        for named in [folder.relative_to(&first), folder.disk().clone()] {
            let text = manifest(named);
            fs::create_dir_all(copy.join(STORE)).unwrap();
            fs::write(copy.join("manifest.json"), &text).unwrap();
            fs::write(copy.join(STORE).join(disk::CLUSTER_FILE), &label).unwrap();
            fs::write(first.join("manifest.json"), text).unwrap();
            assert_eq!(
                read_earlier(&copy),
                Ok(Durability::Disk { dir: Some(fs::canonicalize(&copy).unwrap().join(STORE)) })
            );
            assert!(read_earlier(&first).unwrap_err().contains("it is in use by another run"));
        }
        fs::create_dir(&without).unwrap();
        fs::write(without.join("manifest.json"), manifest(folder.relative_to(&first))).unwrap();
        assert!(read_earlier(&without).unwrap_err().contains("its stores are not in"));
    }

    #[test]
    fn the_newest_round_is_that_of_the_last_whole_field() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(newest_round(dir.path()), 0);
        fs::write(dir.path().join("rounds.csv"), "round,node\n1,2\n2,2\n1").unwrap();
        assert_eq!(newest_round(dir.path()), 2);
    }
}
