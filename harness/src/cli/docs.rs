//! The reference pages that help and errors point to. They are built in, because an installed program has no `docs/`.

use clap::ValueEnum;

/// A page of `harness docs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Page {
    /// What is measured, and how stores are ranked.
    Methodology,
    /// Every file and column of the results, and the format of experiments.
    Results,
    /// Links, topologies and availability traces.
    Networks,
    /// Inventories and remote hosts.
    Boards,
    /// How to write an adapter.
    AddASystem,
}

impl Page {
    /// Returns the page as Markdown.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Methodology => include_str!("../../../docs/METHODOLOGY.md"),
            Self::Results => include_str!("../../../docs/RESULTS.md"),
            Self::Networks => include_str!("../../../docs/NETWORKS.md"),
            Self::Boards => include_str!("../../../docs/BOARDS.md"),
            Self::AddASystem => include_str!("../../../docs/ADD-A-SYSTEM.md"),
        }
    }
}
