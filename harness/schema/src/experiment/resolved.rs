//! The record of what each cell of an experiment ran with.

use serde::{Deserialize, Serialize};

use super::definition::Cell;
use super::trial::TrialRow;
use crate::plan::Resolved;

/// An entry of [`RESOLVED`](super::RESOLVED).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedCell {
    pub setting: String,
    pub point: String,
    pub store: String,
    #[serde(flatten)]
    pub resolved: Resolved,
}

impl ResolvedCell {
    #[must_use]
    pub fn new(cell: &Cell, resolved: Resolved) -> Self {
        let Cell { setting, point, store, .. } = cell;
        Self { setting: setting.name.clone(), point: point.name.clone(), store: store.name.clone(), resolved }
    }

    #[must_use]
    pub fn of_row(row: &TrialRow, resolved: Resolved) -> Self {
        Self { setting: row.setting.clone(), point: row.point.clone(), store: row.store.clone(), resolved }
    }

    /// Says how `cells` differ from the `earlier` ones of the same definition, if they do.
    #[must_use]
    pub fn first_change(cells: &[Self], earlier: &[Self]) -> Option<String> {
        cells.iter().zip(earlier).find_map(|(cell, earlier)| cell.resolved.change_from(&earlier.resolved))
    }
}
