//! Presents the folders of single runs as one experiment. Each backend becomes a store, and the options in
//! which the runs differ name the points.

use std::collections::{BTreeMap, BTreeSet};

use schema::exit::Usage;
use schema::experiment::{Definition, Point, Setting, Store, TrialRow};
use schema::plan;
use serde::Deserialize as _;

use super::folder::{Folder, SUMMARY, read_json, refuse};
use crate::study::{Experiment, Trial};

const SETTING: &str = "Runs";
/// Options in which repetitions of the same run may differ.
const INCIDENTAL: [&str; 6] = ["seed", "out", "network", "learning-port", "replication-port", "capture"];
/// Options that describe the job, so that runs are never compared across their values.
const JOB: [&str; 14] = [
    "workload",
    "nodes",
    "rounds",
    "parameter-bytes",
    "fit-time",
    "fraction-train",
    "profile",
    "no-reuse",
    "wait-for-put",
    "clients",
    "placement",
    "link",
    "topology",
    "fault",
];
/// Options of the stores that must be equal for a fair comparison.
const FAIRNESS: [&str; 6] =
    ["payload", "exchange", "fast-failover", "election-timeout", "compression", "durability"];

struct Run {
    trial: Trial,
    /// Every option, including the defaults.
    options: BTreeMap<&'static str, String>,
}

/// Combines `folders`, of which there is at least one.
pub(super) fn combine(folders: &[&Folder]) -> Result<Experiment, Usage> {
    let mut runs = Vec::new();
    for folder in folders {
        check_same_origin(folder, folders[0])?;
        runs.push(read(folder)?);
    }
    runs.sort_by_key(|Run { trial: Trial { row, .. }, .. }| (row.nodes, row.rounds, row.parameter_bytes));

    let varied = varied_options(&runs);
    let unvaried = FAIRNESS.into_iter().filter(|option| !varied.contains(option));
    let caveats = unvaried.filter_map(|option| unfairness(&runs, option)).collect();

    let mut trials = Vec::new();
    for Run { mut trial, options } in runs {
        let values = varied.iter().filter_map(|name| Some(format!("{name} {}", options.get(name)?)));
        trial.row.point = values.collect::<Vec<_>>().join(", ");
        trials.push(trial);
    }

    let provenance = folders.iter().map(|folder| folder.provenance()).collect();
    let definition = Definition { caveats, ..definition(&trials) };
    Ok(Experiment { definition, provenance, trials, confirmed_links: None })
}

fn check_same_origin(folder: &Folder, first: &Folder) -> Result<(), Usage> {
    for (what, field) in
        [("program", "/program/git_revision"), ("program", "/program/debug_build"), ("host", "/machine/host")]
    {
        if folder.manifest.pointer(field) != first.manifest.pointer(field) {
            let problem = format!("comes from a different {what} than {}", first.dir.display());
            return Err(refuse(&folder.dir, problem, "report them separately"));
        }
    }
    Ok(())
}

fn read(folder: &Folder) -> Result<Run, Usage> {
    let mut trial = Trial::default();
    folder.add_details(std::slice::from_mut(&mut trial))?;
    // A resumed run evaluates the last finished round again, but that round belongs to the earlier run.
    let rounds_before = folder.manifest["rounds_before"].as_u64().unwrap_or(0);
    trial.rounds.retain(|row| row.round > rounds_before);

    let planned = plan::Trial::deserialize(&folder.manifest).map_err(|error| {
        refuse(
            &folder.dir,
            format!("has a plan that cannot be read ({error})"),
            "use the program that made it",
        )
    })?;
    let row = TrialRow::planned(&planned.plan).with_summary(&read_json(&folder.dir, SUMMARY)?);
    trial.row = TrialRow {
        setting: SETTING.into(),
        store: row.backend.clone(),
        target_accuracy: row.target_accuracy.filter(|_| rounds_before == 0),
        rounds: row.rounds.map(|rounds| rounds.saturating_sub(rounds_before)),
        ..row
    };

    let mut options: BTreeMap<_, String> = BTreeMap::new();
    for (name, value) in planned.options() {
        let value = value.unwrap_or_else(|| "on".into());
        options.entry(name).and_modify(|values| *values += &format!("; {value}")).or_insert(value);
    }
    options.retain(|name, _| !INCIDENTAL.contains(name));
    Ok(Run { trial, options })
}

/// Returns the options that separate points: those of the job that differ at all, and any others that differ
/// between runs of the same job and store. Defaults that merely follow from the job or store are left out.
fn varied_options(runs: &[Run]) -> BTreeSet<&'static str> {
    let mut varied = BTreeSet::new();
    for a in runs {
        for b in runs {
            let differs = |name: &&str| a.options.get(name) != b.options.get(name);
            if JOB.iter().any(differs) {
                varied.extend(JOB.into_iter().filter(differs));
            } else if a.trial.row.store == b.trial.row.store {
                varied.extend(a.options.keys().copied().filter(differs));
            }
        }
    }
    varied
}

/// Returns a warning if the stores ran with different values of `option`.
fn unfairness(runs: &[Run], option: &str) -> Option<String> {
    let by_store: BTreeMap<&String, &String> =
        runs.iter().filter_map(|run| Some((&run.trial.row.store, run.options.get(option)?))).collect();
    if by_store.values().collect::<BTreeSet<_>>().len() < 2 {
        return None;
    }

    let values: Vec<String> = by_store.iter().map(|(store, value)| format!("{store} {value}")).collect();
    Some(format!("The stores ran with different values of `--{option}`: {}.", values.join(", ")))
}

fn definition(trials: &[Trial]) -> Definition {
    let mut setting = Setting { name: SETTING.into(), ..Setting::default() };
    for Trial { row, .. } in trials {
        if setting.points.iter().all(|point| point.name != row.point) {
            setting.points.push(Point { name: row.point.clone(), ..Point::default() });
        }
    }

    let backends: BTreeSet<&str> = trials.iter().map(|trial| trial.row.store.as_str()).collect();
    let stores = backends.into_iter().map(Store::of_backend).collect();
    Definition { name: "runs".into(), stores, settings: vec![setting], ..Definition::default() }
}
