//! The status view of `harness watch` and `harness kv status`: a summary line, a table with one row per node,
//! and a line for each node that did not answer.

use std::fmt::Display;

use comfy_table::{ColumnConstraint, Table, presets};
use replication::{Epoch, NodeId};

/// The columns that every view starts with.
pub(crate) const COMMON_COLUMNS: [&str; 3] = ["node", "role", "epoch"];
/// Spaces around the content of a column.
const PADDING: usize = 2;

/// What a node has reported about itself.
pub(crate) struct NodeState {
    pub(crate) node: NodeId,
    /// Whether it acts as the aggregator.
    pub(crate) leads: bool,
    pub(crate) epoch: Option<Epoch>,
    /// The values of the view's own columns.
    pub(crate) cells: Vec<String>,
}

pub(crate) struct StatusView {
    table: Table,
    unreachable: Vec<String>,
    /// The newest epoch, which identifies the current aggregator.
    newest: Option<Epoch>,
}

impl StatusView {
    /// Creates a view that has `columns` after the [`COMMON_COLUMNS`].
    pub(crate) fn new(columns: &[&str]) -> Self {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_header([&COMMON_COLUMNS, columns].concat());
        Self { table, unreachable: Vec::new(), newest: None }
    }

    pub(crate) fn add(&mut self, NodeState { node, leads, epoch, cells }: NodeState) {
        self.newest = self.newest.max(epoch);
        let role = if leads { "aggregator" } else { "follower" };
        let epoch = epoch.map_or_else(|| "-".into(), |epoch| epoch.counter.to_string());
        self.table.add_row([vec![node.to_string(), role.into(), epoch], cells].concat());
    }

    pub(crate) fn add_unreachable(&mut self, name: impl ToString, error: impl Display) {
        self.unreachable.push(format!(" {:<4}  no answer   {error}\n", name.to_string()));
    }

    /// Hides the columns at the indexes `dispensable`, in that order, until the table fits into `width`.
    pub(crate) fn narrow(&mut self, width: usize, dispensable: impl Iterator<Item = usize>) {
        let widths = self.table.column_max_content_widths();
        let width_of = |index: usize| usize::from(widths[index]) + PADDING;
        let mut needed: usize = (0..widths.len()).map(width_of).sum();
        for index in dispensable {
            if let Some(column) = self.table.column_mut(index).filter(|_| needed > width) {
                column.set_constraint(ColumnConstraint::Hidden);
                needed -= width_of(index);
            }
        }
    }

    pub(crate) fn render(&self) -> String {
        let aggregator = match self.newest {
            Some(epoch) => format!("node {} aggregates in epoch {}", epoch.node, epoch.counter),
            None => "no known aggregator".into(),
        };
        let answering = self.table.row_count();
        let all = answering + self.unreachable.len();
        let (table, unreachable) = (self.table.trim_fmt(), self.unreachable.concat());
        format!("{answering} of {all} nodes answer; {aggregator}\n{table}\n{unreachable}")
    }
}
