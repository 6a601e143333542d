//! The files of an experiment: its definition and its table of trials. No I/O.
//!
//! An experiment runs several *stores* in several *settings*. A setting has one *point*, or several if it is
//! a sweep. One store at one point is a *cell*, and one run of a cell is a *trial*.

mod definition;
mod headline;
mod overrides;
mod resolved;
mod setting;
#[cfg(test)]
mod tests;
mod trial;

pub use definition::{Cell, Definition};
pub use headline::{Column, Headline, Metric, Number, PLACEHOLDER, Question};
pub use resolved::ResolvedCell;
pub use setting::{Options, Point, Setting, Store, show_value, values_of};
pub use trial::{TrialOutcome, TrialRow};

/// Name of the [`Definition`] in a results folder.
pub const DEFINITION: &str = "experiment.toml";
/// Name of the list of [`ResolvedCell`]s in a results folder. Those of version 0.1.0 lack it.
pub const RESOLVED: &str = "resolved.json";
/// Name of the table of [`TrialRow`]s in a results folder.
pub const TRIALS: &str = "trials.csv";
