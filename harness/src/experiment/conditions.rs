//! Gives all stores at one point of an experiment the same [shared conditions](Scope::Shared).
//!
//! A condition that nobody has set gets the value that the default backend would have in this setting. A store that
//! cannot take this value keeps its own, and reports name that.

use std::path::Path;

use schema::experiment::{Cell, Options};
use schema::plan::options::{Scope, scope_of};
use schema::plan::{ON, Resolved};
use toml::Value;

use super::options::validate;

const DETECTION: &str = "detection-time";
const TIMEOUT: &str = "election-timeout";
const ADAPTIVE: &str = "adaptive-timeout";
const MODEL_SIZE: &str = "parameter-bytes";
/// Advantages that only some stores can have. If one lacks it, all go without.
const LEVELLED: [&str; 3] = ["durability", "no-reuse", ADAPTIVE];

/// Adds the shared conditions to the options of `cells`, which are in the order of their points.
pub(super) fn share(cells: &mut [Cell], folder: &Path) {
    // An experiment about one backend has no reason to leave its defaults.
    let backend = common_options(cells).remove("backend");
    for point in cells.chunk_by_mut(Cell::is_beside) {
        share_at_point(point, backend.as_ref(), folder);
    }
}

fn share_at_point(cells: &mut [Cell], backend: Option<&Value>, folder: &Path) {
    let common = common_options(cells);
    // An invalid cell is reported as the user wrote it.
    let mut valid: Vec<(&mut Cell, Resolved)> = cells
        .iter_mut()
        .filter_map(|cell| resolve(cell.options.clone(), None, folder).map(|own| (cell, own)))
        .collect();
    let compared = || valid.iter().filter(|(cell, _)| cell.store.is_compared());

    let mut reference = common.clone();
    reference.retain(|option, _| option == TIMEOUT || scope_of(option) != Scope::Store);
    reference.extend(backend.map(|backend| ("backend".into(), backend.clone())));
    let Some(mut shared) = resolve(reference, compared().next().map(|(_, own)| own), folder)
        .or_else(|| Some(compared().next()?.1.clone()))
    else {
        return;
    };

    for option in LEVELLED {
        let mut unchosen = compared().filter(|(cell, _)| !has_chosen(&cell.options, option));
        if let Some((_, limited)) = unchosen.find(|(_, own)| own.get(option) != shared.get(option)) {
            shared.options.remove(option);
            shared.options.extend(limited.get(option).map(|value| (option.into(), value.into())));
        }
    }

    // A detection time changes the defaults of the other timers, so it goes first. It also turns adaptive timeouts
    // off, for which there is no option.
    let needs_timeouts = valid
        .iter()
        .any(|(_, own)| [DETECTION, ADAPTIVE].iter().any(|option| own.get(option) != shared.get(option)));
    let mut conditions = Vec::from_iter(&shared.options);
    conditions.retain(|(option, _)| scope_of(option) == Scope::Shared && !common.contains_key(*option));
    conditions.sort_by_key(|(option, _)| *option != DETECTION);

    for (cell, own) in &mut valid {
        let written = cell.options.clone();
        for &(option, value) in &conditions {
            let is_needed = if option == DETECTION { needs_timeouts } else { own.get(option) != Some(value) };
            if !is_needed || has_chosen(&written, option) {
                continue;
            }

            let mut options = cell.options.clone();
            options.insert(option.clone(), if value == ON { true.into() } else { value.as_str().into() });
            if let Some(resolved) =
                resolve(options.clone(), Some(own), folder).filter(|it| it.get(option) == Some(value))
            {
                cell.options = options;
                *own = resolved;
            }
        }
    }
}

/// Resolves `options`, if they are valid. `sibling` is a trial of the same job.
fn resolve(mut options: Options, sibling: Option<&Resolved>, folder: &Path) -> Option<Resolved> {
    // Finding the size of the federated job's model again could run the user's code.
    if let Some(bytes) = sibling.filter(|it| it.get("workload").is_none()).and_then(|it| it.get(MODEL_SIZE)) {
        options.entry(MODEL_SIZE).or_insert(bytes.into());
    }
    Some(Resolved::of(&validate(&options, folder).ok()?.trial))
}

/// Returns the options that all compared stores among `cells` have.
fn common_options(cells: &[Cell]) -> Options {
    let compared = || cells.iter().filter(|cell| cell.store.is_compared()).map(|cell| &cell.options);
    let mut common = compared().next().cloned().unwrap_or_default();
    common.retain(|option, value| compared().all(|options| options.get(option) == Some(value)));
    common
}

/// A timeout of a store's own also decides its detection time, and that it does not adapt.
fn has_chosen(options: &Options, option: &str) -> bool {
    let has_timeout = options.contains_key(TIMEOUT) || options.contains_key(DETECTION);
    options.contains_key(option) || has_timeout && [DETECTION, ADAPTIVE].contains(&option)
}
