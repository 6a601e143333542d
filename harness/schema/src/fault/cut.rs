//! The links that a `cut` fault breaks, written `1-3+1-4`.

use std::fmt;
use std::str::FromStr;

use replication::NodeId;
use serde::{Deserialize, Serialize};

/// Maximum number of links that one `cut` fault can break. The fixed size lets the fault type be `Copy`. To
/// cut more links, use several faults at once.
const MAX_LINKS: usize = 24;

/// Links between pairs of nodes, each cut in both directions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutLinks([(u16, u16); MAX_LINKS]);

impl CutLinks {
    /// Returns the cut links. Skips the unused entries of the array, which hold the invalid node id 0.
    fn links(&self) -> impl Iterator<Item = [NodeId; 2]> {
        self.0.into_iter().filter(|(a, _)| *a != 0).map(|(a, b)| [a, b].map(|end| NodeId(end.into())))
    }

    /// Whether the link between `a` and `b` is cut.
    #[must_use]
    pub fn separates(&self, a: NodeId, b: NodeId) -> bool {
        self.links().any(|link| link == [a, b] || link == [b, a])
    }

    /// Returns these links with each end replaced by `rename(end)`.
    pub(crate) fn map(self, rename: impl Fn(NodeId) -> NodeId) -> Self {
        let end = |end: u16| if end == 0 { 0 } else { rename(NodeId(end.into())).0 as u16 };
        Self(self.0.map(|(a, b)| (end(a), end(b))))
    }

    /// Returns the nodes at both ends of each cut link. A node may occur more than once.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.links().flatten()
    }
}

impl fmt::Display for CutLinks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let links: Vec<String> = self.links().map(|[a, b]| format!("{a}-{b}")).collect();
        f.write_str(&links.join("+"))
    }
}

impl FromStr for CutLinks {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut links = [(0, 0); MAX_LINKS];
        for (index, link) in text.split('+').enumerate() {
            let ends = link.split_once('-').and_then(|(a, b)| Some((a.parse().ok()?, b.parse().ok()?)));
            let ends = ends.filter(|(a, b)| *a != 0 && *b != 0 && a != b);
            let slot = links.get_mut(index);
            *slot.ok_or_else(|| {
                format!("a fault cuts at most {MAX_LINKS} links; repeat --fault for more")
            })? = ends.ok_or_else(|| {
                format!("'{link}' is not a link between two nodes; use for example cut:1-3+1-4")
            })?;
        }
        Ok(Self(links))
    }
}
