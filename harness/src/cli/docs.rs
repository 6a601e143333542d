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
    /// How to write an adapter, with a complete example.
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
            Self::AddASystem => concat!(
                include_str!("../../../docs/ADD-A-SYSTEM.md"),
                "\n## examples/shared-folder\n\n`store.toml`:\n\n```toml\n",
                include_str!("../../../examples/shared-folder/store.toml"),
                "```\n\n`adapter.py`:\n\n```python\n",
                include_str!("../../../examples/shared-folder/adapter.py"),
                "```\n",
            ),
        }
    }
}
