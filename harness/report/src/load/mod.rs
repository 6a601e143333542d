//! Loads the results folders of runs, experiments and elections into a [`Study`]. A folder that cannot be
//! reported is rejected here, with its name and a remedy.

mod folder;
mod runs;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use schema::exit::Usage;
use schema::experiment::{DEFINITION, Definition, RESOLVED, ResolvedCell, TRIALS, TrialOutcome, TrialRow};
use schema::plan::{self, Resolved};
use serde::Deserialize as _;

use self::folder::{ELECTIONS, Folder, Kind, Lacking, MANIFEST, folder_name, read_json, refuse};
use crate::study::{Elections, Experiment, Study, Trial};
use crate::validation::confirm_links;

/// How many levels below a given folder to search for results folders. With two levels, the user can give
/// `results` to include every `results/<experiment>/<time>-<host>`.
const DEPTH: u32 = 2;

/// Loads the results folders in or below `dirs`.
///
/// Folders from `harness run` are combined into one experiment. They must come from the same build and
/// machine, and cannot be mixed with folders from `harness experiment`. A folder without results, such as
/// that of a killed run, is skipped; it is an error only if no folder has results.
///
/// # Errors
/// Fails if a folder cannot be reported, alone or together with the others.
pub fn read(dirs: &[PathBuf]) -> Result<Study, Usage> {
    let mut study = Study::default();
    let folders = open_all(dirs, &mut study)?;
    let of_kind = |kind| folders.iter().filter(move |folder| folder.kind == kind);

    let runs: Vec<&Folder> = of_kind(Kind::Run).collect();
    if let Some(run) = runs.first() {
        if let Some(experiment) = of_kind(Kind::Experiment).next() {
            let problem = format!("is a single run, but {} is an experiment", experiment.dir.display());
            return Err(refuse(&run.dir, problem, "report them separately"));
        }
        study.experiments.push(runs::combine(&runs)?);
    }

    for folder in of_kind(Kind::Experiment) {
        let mut experiment = experiment(folder)?;
        study.left_out.extend(stray_trials(&experiment).map(|problem| (folder_name(&folder.dir), problem)));
        experiment.definition.name = unused_name(&experiment.definition.name, &study.experiments);
        study.experiments.push(experiment);
    }
    for folder in of_kind(Kind::Election) {
        study.elections.push(Elections { provenance: folder.provenance(), rows: folder.rows(ELECTIONS)? });
    }

    confirm_links(&mut study.experiments);
    Ok(study)
}

/// Reads the definition in the results folder of an experiment.
///
/// # Errors
/// Fails if it is missing or invalid.
pub fn definition(dir: &Path) -> Result<Definition, Usage> {
    let path = dir.join(DEFINITION);
    let text = common::text::read(&path)
        .map_err(|error| refuse(&path, format!("cannot be read ({error})"), "restore it"))?;
    Definition::parse(&text, path.display())
}

/// Reads what the cells of the experiment in `dir` ran with. The list is empty if the folder does not record that.
///
/// # Errors
/// Fails if the record is damaged.
pub fn resolved(dir: &Path) -> Result<Vec<ResolvedCell>, Usage> {
    let path = dir.join(RESOLVED);
    if !path.exists() {
        return Ok(Vec::new());
    }

    let damaged = |error: String| refuse(&path, format!("cannot be read ({error})"), "restore it");
    let text = files::table(&path).map_err(|error| damaged(error.to_string()))?;
    serde_json::from_slice(&text).map_err(|error| damaged(error.to_string()))
}

/// Takes each cell's options from the manifest of one of its trials, if their folders were kept.
fn resolved_by_trials(dir: &Path, trials: &[Trial]) -> Vec<ResolvedCell> {
    let mut seen = BTreeSet::new();
    let rows = trials.iter().map(|trial| &trial.row).filter(|row| row.outcome != TrialOutcome::Error);
    let firsts = rows.filter(|row| seen.insert((&row.setting, &row.point, &row.store)));
    let cells = firsts.filter_map(|row| {
        let manifest = read_json(&dir.join("trials").join(row.trial.to_string()), MANIFEST).ok()?;
        let resolved = Resolved::of(&plan::Trial::deserialize(&manifest).ok()?);
        Some(ResolvedCell::of_row(row, resolved))
    });
    cells.collect()
}

/// Opens the folders that have results, and notes the others in `study`.
fn open_all(dirs: &[PathBuf], study: &mut Study) -> Result<Vec<Folder>, Usage> {
    let mut seen = BTreeSet::new();
    let mut folders = Vec::new();
    let mut first_problem = None;
    for dir in dirs.iter().flat_map(|dir| results_in(dir)) {
        match Folder::open(&dir)? {
            Ok(folder) => folders.push(folder),
            Err(Lacking { problem, remedy }) => {
                study.left_out.push((folder_name(&dir), problem.into()));
                first_problem.get_or_insert(refuse(&dir, problem, remedy));
            }
        }
        if !seen.insert(fs::canonicalize(&dir).unwrap_or_else(|_| dir.clone())) {
            return Err(refuse(&dir, "is named twice", "name each folder once"));
        }
    }

    match first_problem {
        Some(problem) if folders.is_empty() => Err(problem),
        _ => Ok(folders),
    }
}

fn experiment(folder: &Folder) -> Result<Experiment, Usage> {
    let definition = definition(&folder.dir)?;
    let mut trials: Vec<Trial> = folder.rows::<TrialRow>(TRIALS)?.into_iter().map(Trial::from).collect();
    trials.sort_by_key(|trial| trial.row.trial);
    if let Some(pair) = trials.windows(2).find(|pair| pair[0].row.trial == pair[1].row.trial) {
        let problem = format!("has trial {} twice in {TRIALS}", pair[0].row.trial);
        return Err(refuse(
            &folder.dir,
            problem,
            "remove one of the rows, or use `harness experiment merge`",
        ));
    }

    let mut resolved = resolved(&folder.dir)?;
    if resolved.is_empty() {
        resolved = resolved_by_trials(&folder.dir, &trials);
    }

    let of_trials = trials.iter_mut().map(|trial| &mut trial.row.store);
    for name in of_trials.chain(resolved.iter_mut().map(|cell| &mut cell.store)) {
        if let Some(store) = definition.stores.iter().find(|store| store.recorded_as.as_ref() == Some(name)) {
            name.clone_from(&store.name);
        }
    }

    if definition.details {
        folder.add_details(&mut trials)?;
    }
    Ok(Experiment {
        definition,
        provenance: vec![folder.provenance()],
        trials,
        resolved,
        ..Experiment::default()
    })
}

/// Describes the trials that no table will show, because a name was changed in the definition or in their rows.
fn stray_trials(Experiment { definition, trials, .. }: &Experiment) -> Option<String> {
    let cells = definition.cells();
    let known =
        BTreeSet::from_iter(cells.iter().map(|it| (&it.setting.name, &it.point.name, &it.store.name)));
    let rows = trials.iter().map(|trial| &trial.row);
    let strays = Vec::from_iter(rows.filter(|row| !known.contains(&(&row.setting, &row.point, &row.store))));

    let TrialRow { setting, point, store, .. } = strays.first()?;
    Some(format!(
        "has trials that its {DEFINITION} does not describe: {} (the first has the store {store:?}, the setting \
         {setting:?} and the point {point:?})",
        strays.len()
    ))
}

/// Figure files are named after their experiment, so names must be unique.
fn unused_name(name: &str, experiments: &[Experiment]) -> String {
    let mut candidate = name.to_owned();
    let mut number = 1;
    while experiments.iter().any(|known| known.definition.name == candidate) {
        number += 1;
        candidate = format!("{name}-{number}");
    }
    candidate
}

/// Returns the results folders below `dir`, or `dir` itself if it is one or contains none. Single runs are
/// skipped if there are other results, because they cannot be reported together.
fn results_in(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    collect(dir, DEPTH, &mut found);
    if !found.iter().all(|dir| folder::is_run(dir)) {
        found.retain(|dir| !folder::is_run(dir));
    }
    if found.is_empty() { vec![dir.to_owned()] } else { found }
}

fn collect(dir: &Path, depth: u32, found: &mut Vec<PathBuf>) {
    if dir.join(MANIFEST).exists() {
        found.push(dir.to_owned());
    } else if depth > 0 {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut folders: Vec<PathBuf> = entries.filter(|path| path.is_dir()).collect();
        folders.sort();
        folders.iter().for_each(|folder| collect(folder, depth - 1, found));
    }
}
