//! Loads results for a report.

use std::path::{Path, PathBuf};

use report::load;
use report::study::{Experiment, Study};
use schema::exit::Usage;
use schema::experiment::{Cell, ResolvedCell};
use schema::plan::Resolved;

use super::options::validate;
use crate::trust::plans_without_reading;

/// Loads the results in `dirs`, with what each of their stores ran with.
pub(crate) fn read(dirs: &[PathBuf]) -> Result<Study, Usage> {
    let mut study = load::read(dirs)?;
    for experiment in study.experiments.iter_mut().filter(|it| it.resolved.is_empty()) {
        experiment.resolved = resolve_again(experiment);
    }
    Ok(study)
}

/// Version 0.1.0 did not record the options, and left each store its defaults. So they follow from the definition, as
/// long as the protocols have the same version and no input file takes part.
fn resolve_again(experiment: &Experiment) -> Vec<ResolvedCell> {
    if experiment.provenance.iter().any(|source| source.is_outdated) {
        return Vec::new();
    }

    let resolve = |cell: &Cell| {
        let trial = validate(&cell.options, Path::new("")).ok()?.trial;
        Some(ResolvedCell::new(cell, Resolved::of(&trial)))
    };
    let cells = experiment.definition.cells();
    cells.iter().filter(|cell| plans_without_reading(&cell.options)).filter_map(resolve).collect()
}
