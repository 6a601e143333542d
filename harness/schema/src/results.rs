//! Definitions common to all results folders: the layout version, the parts of a summary that reports read,
//! and the flattening of a summary into columns. No I/O.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::units::show_ns;

/// Version of the file formats in a results folder. Reports refuse a folder with a different version.
pub const LAYOUT: u32 = 1;
/// Version of the protocols' behaviour. Reports mark results that another version measured. Raise it with every change
/// to the stores that moves their times or traffic; a test that repeats runs of the committed map notices such changes.
pub const PROTOCOLS: u32 = 1;
/// File name of the trained model in a results folder.
pub const MODEL: &str = "model.safetensors";

/// The step in which a cluster lost its quorum and did not regain it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumLoss {
    /// Time since all nodes were ready, from which timed faults and availability traces count too.
    pub after_ns: u64,
    /// The newest round that had started.
    pub round: u64,
    /// The voters that failed in this step.
    pub nodes: Vec<u64>,
    /// Number of voters that were available afterwards.
    pub left: u64,
    /// Number of voters, including those that had failed earlier.
    pub voters: u64,
    /// Number of voters that form a quorum.
    pub needed: u64,
}

impl QuorumLoss {
    /// Reads the field `quorum_loss` from the [`figures_of`] a summary.
    #[must_use]
    pub fn from_figures(figures: &BTreeMap<String, String>) -> Option<Self> {
        let text = |name: &str| figures.get(&format!("quorum_loss_{name}"));
        let number = |name: &str| text(name)?.parse().ok();
        Some(Self {
            after_ns: number("after_ns")?,
            round: number("round")?,
            nodes: text("nodes")?.split(' ').map(|node| node.parse().ok()).collect::<Option<_>>()?,
            left: number("left")?,
            voters: number("voters")?,
            needed: number("needed")?,
        })
    }
}

impl fmt::Display for QuorumLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { after_ns, round, nodes, left, voters, needed } = self;
        let ids = nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
        let failed = if nodes.len() == 1 {
            format!("node {ids} failed")
        } else {
            format!("nodes {ids} failed at once")
        };
        let after = show_ns(*after_ns);
        write!(
            f,
            "after {after}, in round {round}, when {failed}: {left} of {voters} voters left, {needed} needed"
        )
    }
}

/// Flattens a summary into column names and values. Names of nested fields are joined by `_`.
#[must_use]
pub fn figures_of(summary: &Value) -> BTreeMap<String, String> {
    let mut figures = BTreeMap::new();
    flatten(String::new(), summary, &mut figures);
    figures
}

fn flatten(name: String, value: &Value, into: &mut BTreeMap<String, String>) {
    let Value::Object(fields) = value else {
        into.insert(name, plain(value));
        return;
    };
    for (field, value) in fields {
        let name = if name.is_empty() { field.clone() } else { format!("{name}_{field}") };
        flatten(name, value, into);
    }
}

/// Formats a value for CSV: null is empty, and list items are separated by spaces.
#[must_use]
pub fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(values) => values.iter().map(plain).collect::<Vec<_>>().join(" "),
        value => value.to_string(),
    }
}
