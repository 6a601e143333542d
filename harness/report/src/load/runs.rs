//! Presents the folders of single runs as one experiment. Each backend becomes a store, and the options in
//! which the runs differ name the points.

use std::collections::BTreeSet;

use schema::exit::Usage;
use schema::experiment::{Definition, Options, Point, ResolvedCell, Setting, Store, TrialRow};
use schema::plan::options::{Scope, scope_of};
use schema::plan::{self, Resolved, abbreviated};
use serde::Deserialize as _;

use super::folder::{Folder, SUMMARY, read_json, refuse};
use crate::study::{Experiment, Trial};

const SETTING: &str = "Runs";
/// Options whose defaults follow from the rest of the job. They name a point only if a run has chosen them.
const DERIVED: [&str; 2] = ["min-fit-clients", "round-deadline"];

struct Run {
    trial: Trial,
    resolved: Resolved,
}

/// Combines `folders`, of which there is at least one.
pub(super) fn combine(folders: &[&Folder]) -> Result<Experiment, Usage> {
    let mut runs = Vec::new();
    for folder in folders {
        check_same_origin(folder, folders[0])?;
        runs.push(read(folder)?);
    }
    runs.sort_by_key(|Run { trial: Trial { row, .. }, .. }| (row.nodes, row.rounds, row.parameter_bytes));

    let mut varied = varied_options(&runs);
    varied
        .retain(|option| !DERIVED.contains(&option.as_str()) || folders.iter().any(|it| may_set(it, option)));
    let mut setting =
        Setting { name: SETTING.into(), scans: Vec::from_iter(varied.clone()), ..Setting::default() };
    let mut trials = Vec::new();
    let mut cells = Vec::new();
    for Run { mut trial, resolved } in runs {
        let point = point(&resolved, &varied);
        trial.row.point.clone_from(&point.name);
        if !setting.points.contains(&point) {
            setting.points.push(point);
        }
        cells.push(ResolvedCell::of_row(&trial.row, resolved));
        trials.push(trial);
    }

    let backends: BTreeSet<&str> = trials.iter().map(|trial| trial.row.store.as_str()).collect();
    let stores = backends.into_iter().map(Store::of_backend).collect();
    let definition =
        Definition { name: "runs".into(), stores, settings: vec![setting], ..Definition::default() };
    let provenance = folders.iter().map(|folder| folder.provenance()).collect();
    Ok(Experiment { definition, provenance, trials, resolved: cells, confirmed_links: None })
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

    // The results of version 0.1.0 have only the plan, without the digests of its files.
    let resolved =
        Resolved::deserialize(&folder.manifest["resolved"]).unwrap_or_else(|_| Resolved::of(&planned));
    Ok(Run { trial, resolved })
}

/// Returns the options that separate points: those of the job that differ at all, and any others that differ
/// between runs of the same job and store.
fn varied_options(runs: &[Run]) -> BTreeSet<String> {
    let mut varied = BTreeSet::new();
    for (index, a) in runs.iter().enumerate() {
        for b in &runs[..index] {
            let (of_job, others): (Vec<&str>, _) =
                a.resolved.differences(&b.resolved).into_iter().partition(|it| scope_of(it) == Scope::Job);
            if of_job.is_empty() && a.trial.row.store == b.trial.row.store {
                varied.extend(others.into_iter().map(String::from));
            }
            varied.extend(of_job.into_iter().map(String::from));
        }
    }
    varied
}

/// Returns whether the command of the run in `folder` names `option`, or takes its options from another run.
fn may_set(folder: &Folder, option: &str) -> bool {
    let command = folder.manifest["command"].as_str().unwrap_or_default();
    [option, "plan", "resume"].iter().any(|name| command.contains(&format!(" --{name}")))
}

fn point(resolved: &Resolved, varied: &BTreeSet<String>) -> Point {
    let values =
        Vec::from_iter(varied.iter().filter_map(|name| Some((name, abbreviated(resolved.get(name)?)))));
    let name = Vec::from_iter(values.iter().map(|(name, value)| format!("{name} {value}"))).join(", ");
    let options: Options = values.into_iter().map(|(name, value)| (name.clone(), value.into())).collect();
    Point { name, options }
}
