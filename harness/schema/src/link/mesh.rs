//! Radio meshes, and their files in the formats of meshnet-lab and NetJSON.

use std::collections::BTreeMap;
use std::fmt::Display;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{MAX_MBIT_PER_S, MAX_ROUND_TRIP_MS, MIN_MBIT_PER_S};
use crate::input::{Object, parse_json, quoted};

/// The keys of the share of frames that arrive in each direction: meshnet-lab's, then two of OLSR.
const QUALITY_KEYS: [[&str; 2]; 3] =
    [["source_tq", "target_tq"], ["lq", "nlq"], ["link_quality", "neighbor_link_quality"]];
/// The other keys that describe how a link behaves.
const PROPERTY_KEYS: [&str; 4] = ["cost", "bandwidth_mbit", "latency_ms", "loss_pc"];
/// The keys that only identify a link or comment on it.
const LABEL_KEYS: [&str; 12] = [
    "source",
    "target",
    "source_addr",
    "target_addr",
    "id",
    "key",
    "name",
    "label",
    "type",
    "comment",
    "description",
    "cost_text",
];
/// Above the cost with which OLSR marks a broken link.
const MAX_ETX: f64 = 1e10;

/// A link of a mesh. It is the same in both directions.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct RadioLink {
    /// The two nodes that the link connects, as indexes into [`Topology::names`](super::Topology::names).
    pub ends: (usize, usize),
    /// Probability that a frame and its acknowledgement both arrive.
    pub quality: f64,
    /// The link's rate, instead of that of the radios.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_mbit_per_s: Option<f64>,
    /// The one-way delay, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<f64>,
    /// The fraction of datagrams that are lost without the radio trying again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<f64>,
}

impl RadioLink {
    /// Returns whether the link works, and fits a mesh of `nodes` nodes.
    pub(super) fn is_valid(&self, nodes: usize) -> bool {
        self.ends.0.max(self.ends.1) < nodes
            && self.quality > 0.0
            && self.quality <= 1.0
            && self.rate_mbit_per_s.is_none_or(|rate| (MIN_MBIT_PER_S..=MAX_MBIT_PER_S).contains(&rate))
            && self.delay_ms.is_none_or(|delay| (0.0..=MAX_ROUND_TRIP_MS / 2.0).contains(&delay))
            && self.loss.is_none_or(|loss| (0.0..1.0).contains(&loss))
    }
}

/// What a mesh file describes.
pub(super) struct Mesh {
    pub(super) names: Vec<String>,
    pub(super) links: Vec<RadioLink>,
    /// A sentence for each kind of thing in the file that may be a mistake.
    pub(super) warnings: Vec<String>,
}

/// Nodes and links are kept as unparsed JSON, so that an error can give the line of an invalid one.
#[derive(Deserialize)]
struct MeshFile<'a> {
    #[serde(borrow)]
    nodes: Option<Vec<&'a RawValue>>,
    #[serde(borrow, alias = "edges")]
    links: Vec<&'a RawValue>,
    /// NetJSON's name for what the `cost` of a link measures.
    metric: Option<String>,
    #[serde(default)]
    directed: bool,
}

impl Mesh {
    /// Parses a mesh file. As in meshnet-lab, a node exists once the list of nodes or a link names it.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let file: MeshFile = parse_json(text)?;
        if file.directed {
            return Err(
                "it is `directed`, but every link must work in both directions; remove that key".into()
            );
        }

        let mut indexes = BTreeMap::new();
        let mut repeated = Oddity::default();
        for raw in file.nodes.unwrap_or_default() {
            let node = Object::parse(text, raw)?;
            let name = node.name("id")?;
            if indexes.contains_key(&name) {
                repeated.note(&node, format_args!("node {name}"));
            }
            index_of(&mut indexes, name);
        }

        let has_list = !indexes.is_empty();
        let mut unlisted = Oddity::default();
        let mut unmeasured = Oddity::default();
        let mut links = Vec::new();
        for raw in file.links {
            let link = with_properties(Object::parse(text, raw)?);
            for key in behaviour_keys().filter(|key| link.fields.get(*key).is_some_and(Value::is_null)) {
                unmeasured.note(&link, key);
            }

            let ends = [link.name("source")?, link.name("target")?].map(|name| {
                if has_list && !indexes.contains_key(&name) {
                    unlisted.note(&link, format_args!("node {name}"));
                }
                index_of(&mut indexes, name)
            });
            let link = parse_link(&link, ends.into(), file.metric.as_deref())?;
            links.extend((ends[0] != ends[1] && link.is_valid(indexes.len())).then_some(link));
        }

        let names: BTreeMap<usize, String> = indexes.into_iter().map(|(name, index)| (index, name)).collect();
        let warnings = [
            repeated.describe("entries merged, because they repeat the id of a node"),
            unlisted.describe("nodes added, because links name them although they are not listed"),
            unmeasured.describe("values of links replaced by their defaults, because they are null"),
        ];
        let mut mesh = Self {
            names: names.into_values().collect(),
            links,
            warnings: warnings.into_iter().flatten().collect(),
        };
        mesh.drop_islands();
        Ok(mesh)
    }

    /// Keeps only the largest connected part, because maps of real networks have islands.
    fn drop_islands(&mut self) {
        let all = self.names.len();
        let part = largest_part(&neighbours(all, &self.links));
        let used = part.len();
        if !(2..all).contains(&used) {
            return;
        }

        self.warnings.push(format!("using only the largest connected part, with {used} of the {all} nodes"));
        let renumber = |link: &RadioLink| {
            let ends = (part.binary_search(&link.ends.0).ok()?, part.binary_search(&link.ends.1).ok()?);
            Some(RadioLink { ends, ..*link })
        };
        self.links = self.links.iter().filter_map(renumber).collect();
        self.names = part.iter().map(|index| std::mem::take(&mut self.names[*index])).collect();
    }
}

/// Returns the index of the node `name`, and adds the node if it is new.
fn index_of(indexes: &mut BTreeMap<String, usize>, name: String) -> usize {
    let next = indexes.len();
    *indexes.entry(name).or_insert(next)
}

/// How often a file does something unusual, and where it first does.
#[derive(Default)]
struct Oddity {
    count: usize,
    first: Option<String>,
}

impl Oddity {
    fn note(&mut self, object: &Object, what: impl Display) {
        self.count += 1;
        self.first.get_or_insert_with(|| object.locate(what));
    }

    fn describe(&self, what: &str) -> Option<String> {
        Some(format!("{what}: {} (first in {})", self.count, self.first.as_ref()?))
    }
}

/// Returns the keys that describe how a link behaves.
fn behaviour_keys() -> impl Iterator<Item = &'static str> {
    QUALITY_KEYS.into_iter().flatten().chain(PROPERTY_KEYS)
}

/// Moves the keys of `properties`, which is NetJSON's place for additional ones, up into `link`.
fn with_properties(mut link: Object) -> Object {
    if let Some(Value::Object(properties)) = link.get("properties").cloned() {
        link.fields.remove("properties");
        for (key, value) in properties {
            link.fields.entry(key).or_insert(value);
        }
    }
    link
}

/// Reads how a link behaves. A key that is not understood is refused, because the link would look perfect.
fn parse_link(link: &Object, ends: (usize, usize), metric: Option<&str>) -> Result<RadioLink, String> {
    let is_known = |key: &str| behaviour_keys().chain(LABEL_KEYS).any(|known| known == key);
    if let Some(key) = link.fields.keys().find(|key| !is_known(key) && link.get(key).is_some()) {
        let usable = [&QUALITY_KEYS[0][..], &PROPERTY_KEYS].concat().join(", ");
        let problem =
            format!("a link has the unknown key {}; remove it, or use one of {usable}", quoted(key));
        return Err(link.locate(problem));
    }

    // Keys that say the same in different terms may disagree. Wired links and tunnels have none of them.
    let mut quality = quality_of_cost(link, metric)?;
    for [forth, back] in QUALITY_KEYS {
        let share = |key| link.number(key, 0.0, 1.0).map(|share| share.unwrap_or(1.0));
        quality = quality.min(share(forth)? * share(back)?);
    }

    Ok(RadioLink {
        ends,
        quality,
        rate_mbit_per_s: link.number("bandwidth_mbit", MIN_MBIT_PER_S, MAX_MBIT_PER_S)?,
        delay_ms: link.number("latency_ms", 0.0, MAX_ROUND_TRIP_MS / 2.0)?,
        loss: link.number("loss_pc", 0.0, 100.0)?.map(|percent| percent / 100.0),
    })
}

/// Returns the quality that NetJSON's `cost` stands for. ETX, the expected number of transmissions, is its inverse.
fn quality_of_cost(link: &Object, metric: Option<&str>) -> Result<f64, String> {
    if link.get("cost").is_none() {
        return Ok(1.0);
    }

    match metric.unwrap_or_default().to_ascii_lowercase().as_str() {
        "etx" => Ok(link.number("cost", 1.0, MAX_ETX)?.map_or(1.0, f64::recip)),
        // The format requires a cost even where nothing is measured.
        "" | "hop" | "hops" if link.number("cost", 1.0, 1.0).is_ok() => Ok(1.0),
        _ => Err(link.locate(format_args!(
            "a link's cost can be used only if the file has \"metric\": \"ETX\", but it has {}; replace the \
             cost with source_tq and target_tq",
            metric.map_or_else(|| "none".into(), quoted)
        ))),
    }
}

/// Returns the nodes of the largest connected component, in ascending order. The first one wins a tie.
pub(super) fn largest_part(neighbours: &[Vec<Hop>]) -> Vec<usize> {
    let mut is_seen = vec![false; neighbours.len()];
    let mut largest = Vec::new();
    for first in 0..neighbours.len() {
        let mut part = Vec::new();
        let mut open = vec![first];
        while let Some(node) = open.pop() {
            if !std::mem::replace(&mut is_seen[node], true) {
                part.push(node);
                open.extend(neighbours[node].iter().map(|hop| hop.next));
            }
        }
        if part.len() > largest.len() {
            largest = part;
        }
    }
    largest.sort_unstable();
    largest
}

/// A neighbour, and the link to it.
#[derive(Debug, Clone, Copy)]
pub struct Hop {
    /// The neighbour, as an index into [`Topology::names`](super::Topology::names).
    pub next: usize,
    /// The link, as an index into the links of the mesh.
    pub link: usize,
}

/// Returns the neighbours of each of the `nodes` nodes of a mesh.
#[must_use]
pub fn neighbours(nodes: usize, links: &[RadioLink]) -> Vec<Vec<Hop>> {
    let mut neighbours = vec![Vec::new(); nodes];
    for (link, &RadioLink { ends: (a, b), .. }) in links.iter().enumerate() {
        neighbours[a].push(Hop { next: b, link });
        neighbours[b].push(Hop { next: a, link });
    }
    neighbours
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a mesh of one link that has `keys`, in a file that has `metric`.
    fn link(metric: &str, keys: &str) -> Result<RadioLink, String> {
        let text =
            format!("{{\"metric\": {metric}, \"links\": [\n{{\"source\": 1, \"target\": 2, {keys}}}]}}");
        Ok(Mesh::parse(&text)?.links[0])
    }

    #[test]
    fn a_node_exists_once_it_is_named_and_islands_are_left_out() {
        let Mesh { names, links, warnings } = Mesh::parse(
            r#"{"nodes": [{"id": 9}, {"id": 1}, {"id": 2}, {"id": "1"}], "links": [{"source": 1.0, "target": "hub"},
            {"source": "hub", "target": 2, "cost": null}, {"source": 2, "target": 9, "loss_pc": 100}]}"#,
        )
        .unwrap();
        assert_eq!(names, ["1", "2", "hub"]);
        assert_eq!(Vec::from_iter(links.iter().map(|link| link.ends)), [(0, 2), (2, 1)]);

        let endings = [
            "1 (first in line 1: node 1)",
            "1 (first in line 1: node hub)",
            "line 2: cost)",
            "3 of the 4 nodes",
        ];
        assert_eq!(warnings.len(), endings.len(), "{warnings:?}");
        assert!(warnings.iter().zip(endings).all(|(warning, end)| warning.ends_with(end)), "{warnings:?}");
    }

    #[test]
    fn the_keys_with_a_clear_meaning_are_used() {
        for (metric, keys, quality) in [
            ("\"ETX\"", r#""cost": 4"#, 0.25),
            ("\"etx\"", r#""cost": 1, "cost_text": "x", "properties": {"lq": 1, "nlq": 0.5}"#, 0.5),
            ("null", r#""cost": 1.0, "properties": {}"#, 1.0),
            ("null", r#""source_tq": "0.5", "target_tq": null, "type": "wifi""#, 0.5),
        ] {
            assert_eq!(link(metric, keys).map(|link| link.quality), Ok(quality), "{keys}");
        }

        let shaped = link("null", r#""bandwidth_mbit": "100", "latency_ms": 20, "loss_pc": 5"#).unwrap();
        assert_eq!(
            (shaped.rate_mbit_per_s, shaped.delay_ms, shaped.loss),
            (Some(100.0), Some(20.0), Some(0.05))
        );
    }

    #[test]
    fn a_key_without_a_clear_meaning_is_refused() {
        for (metric, keys, cause) in [
            ("null", r#""weight": 3"#, "unknown key \"weight\""),
            ("null", r#""source_tc": "tbf rate 1mbit""#, "unknown key \"source_tc\""),
            ("null", r#""properties": {"signal": -80}"#, "unknown key \"signal\""),
            ("null", r#""cost": 4"#, "but it has none"),
            ("\"TQ\"", r#""cost": 1"#, "but it has \"TQ\""),
            ("\"ETX\"", r#""cost": 0.1"#, "cost is \"0.1\""),
            ("null", r#""source_tq": 255"#, "source_tq is \"255\", but must be a number from 0 to 1"),
            ("null", r#""latency_ms": "20ms""#, "latency_ms is \"20ms\""),
            ("null", r#""bandwidth_mbit": 0"#, "bandwidth_mbit is \"0\""),
        ] {
            let error = link(metric, keys).unwrap_err();
            assert!(error.starts_with("line 2: ") && error.contains(cause), "{error}");
        }
    }
}
