//! Reads a trial from the manifest.json of a run, or from an edited copy.

use std::path::Path;

use replication::NodeId;
use serde::Deserialize;

use super::{Durability, PlacementKind, Trial, spares_for, validate_nodes};
use crate::exit::Usage;

/// The advice that ends every error message about the file given to `--plan`.
const REMEDY: &str = "use the manifest.json of a run, or a copy of it";

/// The top-level `seed` of a manifest, which duplicates the seed in its plan. It is read to detect a file in
/// which only one of the two was edited.
#[derive(Deserialize)]
struct Stated {
    seed: Option<u64>,
}

impl Trial {
    /// Reads the trial in `file` for a fresh run: with new stores, and with the hosts that its inventory
    /// lists now. Listing them can run programs, so `approve` sees the trial first.
    ///
    /// # Errors
    /// If the file is unreadable or does not describe a valid trial, or if `approve` fails.
    pub fn read(file: &Path, approve: impl FnOnce(&Self) -> Result<(), Usage>) -> Result<Self, Usage> {
        let refuse = |problem: String| Usage::option("--plan", file.display(), problem, REMEDY);
        let text = common::text::read(file).map_err(|error| refuse(format!("cannot be read ({error})")))?;
        let mut trial: Self = serde_json::from_str(&text)
            .map_err(|error| refuse(format!("it does not describe a run ({error})")))?;
        let stated: Stated = serde_json::from_str(&text).map_err(|error| refuse(error.to_string()))?;
        if stated.seed.is_some_and(|seed| seed != trial.plan.seed()) {
            return Err(refuse("it contains different seeds (restore them, and use --seed)".into()));
        }

        approve(&trial)?;
        if let Some(system) = trial.plan.system().filter(|system| !system.matches_adapter()) {
            let problem = format!("it describes {} differently than this machine does", system.selector());
            return Err(Usage::option("--plan", file.display(), problem, "start a new run with --backend"));
        }

        trial.plan.disk = None;
        if let Durability::Disk { dir } = &mut trial.durability {
            *dir = None;
        }
        if let Some(inventory) = &mut trial.inventory {
            inventory.list()?;
        }

        trial.check_members().map_err(refuse)?;
        trial.validate()?;
        Ok(trial)
    }

    /// Checks the list of members, which may be inconsistent in a hand-edited file. Members must be numbered
    /// from 1, suffice for all joins and restarts, and match the hosts of the inventory.
    pub fn check_members(&self) -> Result<(), String> {
        let plan = &self.plan;
        validate_nodes(plan.initial_members, plan.placement).map_err(|error| error.to_string())?;
        let count = plan.members.len() as u64;
        let numbered = plan.members.iter().zip(1..).all(|(member, place)| member.node == NodeId(place));
        let most = plan.placement.most_nodes();
        if !numbered || count > most {
            return Err(format!("plan.members are not numbered consecutively from 1, or exceed {most}"));
        }

        let joining = self.changes.iter().filter(|change| change.leaver().is_none()).count() as u64;
        let spares = spares_for(&self.faults, &self.durability, plan.initial_members.saturating_add(joining));
        if plan.initial_members.saturating_add(joining).saturating_add(plan.spares) > count
            || spares > plan.spares
        {
            return Err("plan.members has too few nodes for the initial members, joins and restarts".into());
        }

        if plan.placement.is_remote() && self.inventory.is_none() {
            return Err("it has a remote placement but no inventory".into());
        }
        let has_launcher = self.inventory.as_ref().is_some_and(|inventory| inventory.launcher.is_some());
        if has_launcher != (plan.placement == PlacementKind::Command) {
            return Err("inventory.launcher and plan.placement \"command\" must be used together".into());
        }
        let hosts = self.inventory.iter().flat_map(|inventory| &inventory.hosts).map(|host| host.address);
        if self.inventory.is_some()
            && !plan.members.iter().map(|member| member.ip).eq(hosts.take(count as usize))
        {
            return Err("the hosts in its inventory have changed".into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::example::{plan, trial};
    use crate::plan::Plan;

    fn read(trial: &Trial) -> Result<Trial, String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("plan.json");
        fs::write(&file, serde_json::to_vec(trial).unwrap()).unwrap();
        Trial::read(&file, |_| Ok(())).map_err(|error| error.to_string())
    }

    #[test]
    fn a_trial_from_a_file_starts_with_new_stores() {
        let faults = vec!["kill@aggregator,round:2".parse().unwrap()];
        let durability = Durability::Disk { dir: None };
        let first = Trial { faults, durability, ..trial(plan(4)) };
        assert_eq!(read(&first), Ok(first.clone()));
        let mut ended = first.clone();
        ended.durability = Durability::Disk { dir: Some("store".into()) };
        assert_eq!(read(&ended), Ok(first));
    }

    #[test]
    fn seeds_that_differ_and_hosts_without_an_inventory_are_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut manifest = serde_json::to_value(trial(plan(3))).unwrap();
        let seed = plan(3).seed();
        for (stated, refused) in [(seed, false), (seed + 1, true)] {
            manifest["seed"] = stated.into();
            fs::write(file.path(), manifest.to_string()).unwrap();
            let error = Trial::read(file.path(), |_| Ok(())).err().map(|error| error.to_string());
            assert_eq!(
                error.is_some_and(|error| error.contains("different seeds")),
                refused,
                "seed {stated}"
            );
        }
        let far = Plan { placement: PlacementKind::Ssh, ..plan(3) };
        let error = read(&trial(far)).unwrap_err();
        assert!(error.contains("no inventory"), "{error}");
    }

    #[test]
    fn plans_that_options_cannot_produce_are_rejected() {
        let refused = |plan: Plan| read(&trial(plan)).unwrap_err();
        let mut other = plan(3);
        other.members.swap(0, 1);
        assert!(refused(other).contains("plan.members are not numbered"));
        assert!(refused(Plan { initial_members: 4, ..plan(3) }).contains("too few nodes for the initial"));
        assert!(refused(Plan { spares: u64::MAX, ..plan(3) }).contains("too few nodes"));
        assert!(refused(Plan { initial_members: 0, ..plan(3) }).contains("--nodes 0"));
        let mut restarted = trial(plan(3));
        restarted.faults = vec!["restart@worker,round:1".parse().unwrap()];
        assert!(read(&restarted).unwrap_err().contains("restarts"));
        let mut slow = plan(3);
        slow.link.loss = 2.0;
        assert!(refused(slow).contains("loss 2 is outside of [0, 1)"));
        let nowhere = Trial::read(Path::new("/nowhere"), |_| Ok(())).unwrap_err().to_string();
        assert!(nowhere.starts_with("--plan /nowhere: cannot be read"), "{nowhere}");
    }
}
