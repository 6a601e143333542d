//! Gives all stores at one point of an experiment the same [shared conditions](Scope::Shared).
//!
//! A condition that nobody has set gets the value that the default backend would have in this setting. A store that
//! cannot take this value keeps its own, and reports name that.

use std::path::Path;

use schema::experiment::{Cell, Options};
use schema::plan::options::{Scope, scope_of};
use schema::plan::{ON, Resolved};
use schema::units::{Bare, parse_ns};
use toml::Value;

use super::options::validate;

const DETECTION: &str = "detection-time";
const TIMEOUT: &str = "election-timeout";
const ADAPTIVE: &str = "adaptive-timeout";
const HEARTBEAT: &str = "heartbeat";
const ADAPTIVE_HEARTBEAT: &str = "adaptive-heartbeat";
/// Advantages that only some stores can have. If one lacks it, all go without.
const LEVELLED: [&str; 4] = ["durability", "no-reuse", ADAPTIVE, ADAPTIVE_HEARTBEAT];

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
    let with_defaults =
        cells.iter_mut().filter_map(|cell| resolve(&cell.options, folder).map(|own| (cell, own)));
    let mut valid = Vec::from_iter(with_defaults);

    let compared = valid.iter().filter(|(cell, _)| cell.store.is_compared());
    let compared = Vec::from_iter(compared.map(|(cell, own)| (&cell.options, own)));
    let Some((_, first)) = compared.first() else { return };
    let mut shared = reference(&common, backend, folder).unwrap_or_else(|| (*first).clone());
    level(&mut shared, &compared);

    // A detection time changes the defaults of the other timers, so it goes first. It also turns adaptive timeouts
    // off, for which there is no option. A heartbeat does the same to adaptive heartbeats, so they go last.
    let needs_timeouts = valid
        .iter()
        .any(|(_, own)| [DETECTION, ADAPTIVE].iter().any(|option| own.get(option) != shared.get(option)));
    let mut conditions = Vec::from_iter(&shared.options);
    conditions.retain(|(option, _)| scope_of(option) == Scope::Shared && !common.contains_key(*option));
    conditions.sort_by_key(|(option, _)| (*option != DETECTION, *option == ADAPTIVE_HEARTBEAT));

    let written = Vec::from_iter(valid.iter().map(|(cell, _)| cell.options.clone()));
    for (option, value) in conditions {
        let open = valid.iter_mut().zip(&written).filter(|(_, written)| !has_chosen(written, option));
        let open = Vec::from_iter(open.map(|(store, _)| store));
        let value = if option == HEARTBEAT { common_heartbeat(value, &open) } else { value.clone() };

        for (cell, own) in open {
            let is_needed =
                if option == DETECTION { needs_timeouts } else { own.get(option) != Some(&value) };
            if is_needed && let Some(adopted) = adopt(&mut cell.options, option, &value, folder) {
                *own = adopted;
            }
        }
    }
}

/// Returns the shortest of `wanted` and the heartbeats that the `stores` choose for the shared detection time. Some
/// failure detectors need more heartbeats than others, but all can take more.
fn common_heartbeat(wanted: &str, stores: &[&mut (&mut Cell, Resolved)]) -> String {
    let detecting =
        stores.iter().filter(|(cell, own)| cell.store.is_compared() && own.get(DETECTION) != Some("never"));
    let heartbeats = detecting.filter_map(|(_, own)| own.get(HEARTBEAT)).chain([wanted]);
    heartbeats.min_by_key(|heartbeat| parse_ns(heartbeat, Bare::Milliseconds).ok()).unwrap_or(wanted).into()
}

/// Resolves the `common` options for `backend`, or else for the default backend, if it can run them.
fn reference(common: &Options, backend: Option<&Value>, folder: &Path) -> Option<Resolved> {
    let mut options = common.clone();
    options.retain(|option, _| option == TIMEOUT || scope_of(option) != Scope::Store);
    options.extend(backend.map(|backend| ("backend".into(), backend.clone())));
    resolve(&options, folder)
}

/// Takes from `shared` the advantages that one of `stores` lacks without having chosen to.
fn level(shared: &mut Resolved, stores: &[(&Options, &Resolved)]) {
    for option in LEVELLED {
        let mut unchosen = stores.iter().filter(|(written, _)| !has_chosen(written, option));
        if let Some((_, limited)) = unchosen.find(|(_, own)| own.get(option) != shared.get(option)) {
            shared.options.remove(option);
            shared.options.extend(limited.get(option).map(|value| (option.into(), value.into())));
        }
    }
}

/// Sets `option` in a store's `options` and resolves them again, unless the store refuses or ignores that `value`.
fn adopt(options: &mut Options, option: &str, value: &str, folder: &Path) -> Option<Resolved> {
    let mut changed = options.clone();
    changed.insert(option.into(), if value == ON { true.into() } else { value.into() });
    let resolved = resolve(&changed, folder).filter(|it| it.get(option) == Some(value))?;
    *options = changed;
    Some(resolved)
}

/// Resolves `options`, if they are valid.
fn resolve(options: &Options, folder: &Path) -> Option<Resolved> {
    Some(Resolved::of(&validate(options, folder).ok()?.trial))
}

/// Returns the options that all compared stores among `cells` have.
fn common_options(cells: &[Cell]) -> Options {
    let compared = || cells.iter().filter(|cell| cell.store.is_compared()).map(|cell| &cell.options);
    let mut common = compared().next().cloned().unwrap_or_default();
    common.retain(|option, value| compared().all(|options| options.get(option) == Some(value)));
    common
}

/// A timer of a store's own also decides that it does not adapt, and a timeout decides the detection time.
fn has_chosen(options: &Options, option: &str) -> bool {
    let has_timeout = options.contains_key(TIMEOUT) || options.contains_key(DETECTION);
    options.contains_key(option)
        || has_timeout && [DETECTION, ADAPTIVE].contains(&option)
        || options.contains_key(HEARTBEAT) && option == ADAPTIVE_HEARTBEAT
}
