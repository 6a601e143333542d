//! Topologies, which give each pair of nodes its own network conditions: a multi-hop radio mesh, or a matrix
//! of round-trip times.
//!
//! docs/NETWORKS.md describes the file formats and what is modelled.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{MAX_ROUND_TRIP_MS, line_of, read_input};
use crate::exit::Usage;

/// Maximum number of nodes in a topology. The number is limited because routes are computed for all pairs of
/// nodes.
const MAX_NODES: usize = 1000;

/// The built-in example topologies, which are synthetic, as (name, contents).
const BUILT_IN: [(&str, &str); 3] = [
    ("chain", include_str!("../../profiles/chain.json")),
    ("mesh", include_str!("../../profiles/mesh.json")),
    ("regions", include_str!("../../profiles/regions.dat")),
];

/// The nodes of a run and how they are connected. Node `i` of the run is `names[i - 1]`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Topology {
    /// The value of `--topology`.
    pub source: String,
    /// The names of the nodes, as given in the topology's file.
    pub names: Vec<String>,
    #[serde(flatten)]
    pub shape: Shape,
    /// A sentence for each kind of thing in the file that could not be used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<String>,
}

/// How the nodes of a [`Topology`] are connected.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Shape {
    /// A mesh of direct radio links. Nodes without a direct link communicate over several hops.
    Mesh(Vec<RadioLink>),
    /// Round-trip times in microseconds, by sender and receiver.
    RoundTripsUs(Vec<Vec<u64>>),
}

/// A link of a mesh.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct RadioLink {
    /// The two nodes that the link connects, as indexes into [`Topology::names`].
    pub ends: (usize, usize),
    /// Probability that a frame and its acknowledgement both arrive.
    pub quality: f64,
}

impl Topology {
    /// Whether `name` is the path of a file or folder, and not a built-in example.
    #[must_use]
    pub fn is_path(name: &str) -> bool {
        BUILT_IN.iter().all(|(built_in, _)| *built_in != name)
    }

    /// Reads a built-in example, a mesh (JSON), a file of round-trip times, or a folder with such a file for
    /// each node.
    ///
    /// # Errors
    /// If the topology is unreadable or invalid. The error names the file, the line and the problem.
    pub fn load(source: &str) -> Result<Self, Usage> {
        let refuse =
            |problem: String| Usage::option("--topology", source, problem, "see `harness docs networks`");
        let path = Path::new(source);
        let parsed = match BUILT_IN.iter().find(|(name, _)| *name == source) {
            Some((_, text)) => parse(text),
            None if path.is_dir() => read_folder(path),
            None if !path.exists() => {
                let names = BUILT_IN.map(|(name, _)| name).join(", ");
                Err(format!("no such file or built-in topology ({names})"))
            }
            None => read_input(path).and_then(|text| parse(&text)),
        };
        let topology = Self { source: source.into(), ..parsed.map_err(refuse)? };
        topology.check().map_err(refuse)?;
        Ok(topology)
    }

    /// Checks that every node can reach every other one.
    ///
    /// # Errors
    /// Returns the first problem.
    pub fn check(&self) -> Result<(), String> {
        let nodes = self.names.len();
        if !(2..=MAX_NODES).contains(&nodes) {
            return Err(format!("it needs 2 to {MAX_NODES} nodes, but has {nodes}"));
        }

        match &self.shape {
            Shape::RoundTripsUs(rows) => {
                let is_valid = |row: &Vec<u64>| {
                    row.len() == nodes && row.iter().all(|us| *us as f64 <= MAX_ROUND_TRIP_MS * 1000.0)
                };
                let is_complete = rows.len() == nodes && rows.iter().all(is_valid);
                is_complete.then_some(()).ok_or_else(|| "its matrix of round-trip times is invalid".into())
            }
            Shape::Mesh(links) => {
                let is_valid = |link: &RadioLink| {
                    link.ends.0.max(link.ends.1) < nodes && link.quality > 0.0 && link.quality <= 1.0
                };
                if !links.iter().all(is_valid) {
                    return Err("it has an invalid link".into());
                }
                let part = largest_part(&neighbours(nodes, links));
                let unreached = (0..nodes).find(|node| part.binary_search(node).is_err());
                unreached.map_or(Ok(()), |at| {
                    let first = &self.names[part[0]];
                    let other = &self.names[at];
                    Err(format!(
                        "node {other} has no path to node {first}; use one connected part of the mesh"
                    ))
                })
            }
        }
    }

    #[must_use]
    pub fn is_mesh(&self) -> bool {
        matches!(self.shape, Shape::Mesh(_))
    }
}

/// Parses the text of a topology file: either a mesh in JSON, or round-trip times with one `[NAME]` section
/// per node. The result has no [`source`](Topology::source), and is not [checked](Topology::check).
///
/// # Errors
/// If the input is invalid. The error gives the line number and the problem.
pub fn parse(text: &str) -> Result<Topology, String> {
    if text.trim_start().starts_with('{') {
        return parse_mesh(text);
    }
    // Give a clear error for a mesh that is written as a JSON list. Look for `[{`, because `[` alone also
    // starts a section header, such as `[1]`, in a file of round-trip times.
    if text.trim_start().strip_prefix('[').is_some_and(|list| list.trim_start().starts_with('{')) {
        return Err("line 1: a mesh is a JSON object, not a list; write {\"links\": [...]}".into());
    }

    let mut rows = Vec::<(String, Row)>::new();
    let mut names = BTreeSet::new();
    for (number, line) in numbered_lines(text) {
        match (line.strip_prefix('[').and_then(|line| line.strip_suffix(']')), rows.last_mut()) {
            (Some(name), _) if !names.insert(name) => {
                return Err(format!("line {number}: {name} is listed twice"));
            }
            (Some(name), _) => rows.push((name.into(), Row::new())),
            (None, Some((_, row))) => add_round_trip(row, number, line)?,
            (None, None) => {
                return Err(format!(
                    "line {number}: expected a mesh in JSON, round-trip times in sections headed [NODE], or a folder with one file per node"
                ));
            }
        }
    }
    matrix(rows)
}

/// Mean round-trip times in microseconds, by destination.
type Row = BTreeMap<String, u64>;

fn numbered_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = (1..).zip(text.lines().map(str::trim));
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// Parses `min/avg/max/mdev:NAME`, the summary of `ping` in milliseconds.
fn add_round_trip(row: &mut Row, number: usize, line: &str) -> Result<(), String> {
    let parsed = line.split_once(':').and_then(|(times, name)| {
        let times: Vec<f64> = times.split('/').map(|time| time.trim().parse().ok()).collect::<Option<_>>()?;
        let [_, mean_ms, _, _] = times[..] else { return None };
        (0.0..=MAX_ROUND_TRIP_MS).contains(&mean_ms).then(|| (name.trim(), (mean_ms * 1000.0).round() as u64))
    });
    let (name, mean_us) = parsed.ok_or_else(|| {
        format!("line {number}: expected min/avg/max/mdev:NAME, in milliseconds up to {MAX_ROUND_TRIP_MS}")
    })?;
    match row.insert(name.into(), mean_us) {
        Some(_) => Err(format!("line {number}: {name} is listed twice")),
        None => Ok(()),
    }
}

fn read_folder(folder: &Path) -> Result<Topology, String> {
    let entries = fs::read_dir(folder).map_err(|error| format!("cannot be read ({error})"))?;
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let files: BTreeSet<_> = paths.filter(|path| path.extension().is_some_and(|it| it == "dat")).collect();
    if files.is_empty() {
        return Err("the folder has no NAME.dat files".into());
    }

    let mut rows = Vec::new();
    for file in files.into_iter().take(MAX_NODES + 1) {
        let name = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let mut row = Row::new();
        let read = read_input(&file).and_then(|text| {
            numbered_lines(&text).try_for_each(|(at, line)| add_round_trip(&mut row, at, line))
        });
        read.map_err(|problem| format!("{name}.dat: {problem}"))?;
        rows.push((name, row));
    }
    matrix(rows)
}

/// Builds the matrix of round-trip times from one row per node. A destination that has no row of its own is
/// ignored, so that a user can select nodes by deleting the files of the others.
fn matrix(rows: Vec<(String, Row)>) -> Result<Topology, String> {
    let names: Vec<String> = rows.iter().map(|(name, _)| name.clone()).collect();
    if names.len() > MAX_NODES {
        return Err(format!("it has more than {MAX_NODES} nodes"));
    }
    let complete = |(from, row): &(String, Row)| {
        let time = |to: &String| {
            let time = row.get(to).copied().or((to == from).then_some(0));
            time.ok_or_else(|| format!("{from} has no round-trip time to {to}"))
        };
        names.iter().map(time).collect::<Result<Vec<u64>, String>>()
    };
    let times = rows.iter().map(complete).collect::<Result<_, _>>()?;
    Ok(Topology { source: String::new(), names, shape: Shape::RoundTripsUs(times), left_out: Vec::new() })
}

/// A JSON file that describes a mesh, in the format of the emulator meshnet-lab. Nodes and links are kept as
/// unparsed JSON, so that an error message can give the line of an invalid one.
#[derive(Deserialize)]
struct MeshFile<'a> {
    #[serde(default, borrow)]
    nodes: Vec<&'a RawValue>,
    #[serde(borrow)]
    links: Vec<&'a RawValue>,
}

#[derive(Deserialize)]
struct MeshNode {
    id: Name,
}

#[derive(Deserialize)]
struct MeshLink {
    source: Name,
    target: Name,
    source_tq: Option<f64>,
    target_tq: Option<f64>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Name {
    Number(i64),
    Text(String),
}

impl Name {
    fn into_text(self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Text(text) => text,
        }
    }
}

fn parse_mesh(text: &str) -> Result<Topology, String> {
    let file: MeshFile = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let has_list = !file.nodes.is_empty();
    let mut indexes = BTreeMap::new();
    let refuse = |raw: &RawValue, problem: &str| format!("line {}: {problem}", line_of(text, raw.get()));
    for raw in file.nodes {
        let node: MeshNode = serde_json::from_str(raw.get())
            .map_err(|_| refuse(raw, "a node needs an id, which is a number or a string"))?;
        let name = node.id.into_text();
        let next = indexes.len();
        if indexes.insert(name.clone(), next).is_some() {
            return Err(refuse(raw, &format!("node {name} is listed twice")));
        }
    }

    let mut links = Vec::new();
    let mut dangling = Vec::new();
    for raw in file.links {
        let refuse = |problem: &str| refuse(raw, problem);
        let link: MeshLink = serde_json::from_str(raw.get())
            .map_err(|_| refuse("a link needs a source and a target, and its qualities must be numbers"))?;
        // Mesh files give no quality for wired links and tunnels, so treat those as lossless.
        let qualities = [link.source_tq, link.target_tq].map(|quality| quality.unwrap_or(1.0));
        if !qualities.iter().all(|quality| (0.0..=1.0).contains(quality)) {
            return Err(refuse("a link quality must be from 0 to 1"));
        }
        let names = [link.source, link.target].map(Name::into_text);
        if let Some(name) = names.iter().find(|name| has_list && !indexes.contains_key(*name)) {
            dangling.push((raw, name.clone()));
            continue;
        }
        let ends = names.map(|name| {
            let next = indexes.len();
            *indexes.entry(name).or_insert(next)
        });
        let quality = qualities[0] * qualities[1];
        links.extend(
            (quality > 0.0 && ends[0] != ends[1]).then_some(RadioLink { ends: ends.into(), quality }),
        );
    }

    let mut left_out = Vec::new();
    if let Some((raw, name)) = dangling.first() {
        let first = refuse(raw, &format!("node {name} is not in the list of nodes"));
        if links.is_empty() {
            return Err(first);
        }
        left_out
            .push(format!("links skipped because they name unlisted nodes: {} ({first})", dangling.len()));
    }

    let names: BTreeMap<usize, String> = indexes.into_iter().map(|(name, index)| (index, name)).collect();
    let mut names: Vec<String> = names.into_values().collect();
    // Maps of real networks have islands, and skipping links creates more.
    let part = largest_part(&neighbours(names.len(), &links));
    if (2..names.len()).contains(&part.len()) {
        let used = part.len();
        let all = names.len();
        left_out.push(format!("using only the largest connected part, with {used} of the {all} nodes"));
        let renumber = |link: &RadioLink| {
            let ends = (part.binary_search(&link.ends.0).ok()?, part.binary_search(&link.ends.1).ok()?);
            Some(RadioLink { ends, ..*link })
        };
        links = links.iter().filter_map(renumber).collect();
        names = part.iter().map(|index| std::mem::take(&mut names[*index])).collect();
    }
    Ok(Topology { source: String::new(), names, shape: Shape::Mesh(links), left_out })
}

/// Returns the nodes of the largest connected component, in ascending order. The first one wins a tie.
fn largest_part(neighbours: &[Vec<Hop>]) -> Vec<usize> {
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

/// A neighbour, and the quality of the link to it.
#[derive(Debug, Clone, Copy)]
pub struct Hop {
    /// The neighbour, as an index into [`Topology::names`].
    pub next: usize,
    /// As [`RadioLink::quality`].
    pub quality: f64,
}

/// Returns the neighbours of each of the `nodes` nodes of a mesh.
#[must_use]
pub fn neighbours(nodes: usize, links: &[RadioLink]) -> Vec<Vec<Hop>> {
    let mut neighbours = vec![Vec::new(); nodes];
    for &RadioLink { ends: (a, b), quality } in links {
        neighbours[a].push(Hop { next: b, quality });
        neighbours[b].push(Hop { next: a, quality });
    }
    neighbours
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology(text: &str) -> Result<Topology, String> {
        let topology = parse(text)?;
        topology.check().map(|()| topology)
    }

    #[test]
    fn links_to_unlisted_nodes_and_the_islands_behind_them_are_left_out() {
        let mesh = topology(
            r#"{"nodes": [{"id": 1}, {"id": 2}, {"id": 3}, {"id": 4}], "links": [{"source": 4, "target": 2},
            {"source": 1, "target": "x"}, {"source": "x", "target": 2}, {"source": 2, "target": 3}]}"#,
        );
        let Topology { names, shape, left_out, .. } = mesh.unwrap();
        assert_eq!(names, ["2", "3", "4"]);
        assert_eq!(shape, Shape::Mesh([(2, 0), (0, 1)].map(|ends| RadioLink { ends, quality: 1.0 }).into()));
        assert!(left_out[0].ends_with("2 (line 2: node x is not in the list of nodes)"), "{left_out:?}");
        assert!(left_out[1].ends_with("3 of the 4 nodes"), "{left_out:?}");
    }

    #[test]
    fn a_mistyped_name_is_answered_with_the_built_in_names() {
        let message = Topology::load("mseh").unwrap_err().to_string();
        assert!(message.contains("no such file or built-in topology (chain, mesh, regions)"), "{message}");
    }

    #[test]
    fn a_folder_has_a_file_of_round_trip_times_for_each_node() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("west.dat"), "1/20.5/30/2:east\r\n0/0.2/1/0:west\n9/9/9/9:other\n")
            .unwrap();
        fs::write(folder.path().join("east.dat"), "1/21/30/2:west\n").unwrap();
        fs::write(folder.path().join("README"), "not data").unwrap();
        let load = || Topology::load(folder.path().to_str().unwrap());
        let topology = load().unwrap();
        assert_eq!(topology.names, ["east", "west"]);
        assert_eq!(topology.shape, Shape::RoundTripsUs(vec![vec![0, 21_000], vec![20_500, 200]]));
        fs::write(folder.path().join("east.dat"), "\n1/21/30:west\n").unwrap();
        assert!(load().unwrap_err().to_string().contains("east.dat: line 2: expected min/avg/max/mdev:NAME"));
    }

    #[test]
    fn invalid_files_are_refused_with_their_line() {
        for (text, expected) in [
            ("{\"links\": [\n{\"source\": 1, \"target\": 2},\n{\"source\": 1}]}", "line 3: a link needs"),
            ("{\"links\": [\n{\"source\": 1, \"target\": 2, \"source_tq\": 255}]}", "line 2: a link quality"),
            (
                "{\"nodes\": [{\"id\": 1}],\n\"links\": [{\"source\": 1, \"target\": 2}]}",
                "line 2: node 2 is not",
            ),
            ("{\"links\": [\n\n}", "line 3"),
            ("{\"nodes\": [{\"id\": 1},\n{\"id\": 1}], \"links\": []}", "line 2: node 1 is listed twice"),
            ("{\"nodes\": [\n{\"id\": null}], \"links\": []}", "line 2: a node needs an id"),
            ("[a]\n[b]\n[a]\n", "line 3: a is listed twice"),
            ("{\"nodes\": [{\"id\": 1}, {\"id\": 5}], \"links\": []}", "node 5 has no path to node 1"),
            ("[a]\n1/1/1/1:b\n[b]\n", "b has no round-trip time to a"),
            ("[a]\n1/nan/1/1:b\n", "line 2: expected"),
            ("1/1/1/1:b\n", "line 1: expected a mesh"),
            ("[{\"source\": 1, \"target\": 2}]", "line 1: a mesh is a JSON object"),
            ("[\n  {\"source\": 1, \"target\": 2}\n]", "line 1: a mesh is a JSON object"),
            ("", "but has 0"),
        ] {
            let error = topology(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn the_examples_have_ten_nodes() {
        for (name, _) in BUILT_IN {
            assert_eq!(Topology::load(name).unwrap().names.len(), 10, "{name}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_a_topology_or_refused(
            text in r#"(\{"links": \[(\{"source": [0-3], "target": [0-3], "source_tq": [01]\.[0-9]\},?){0,4}\]\}|(\[[ab]\]\n|1/[0-9]{1,6}/1/1:[abc]\n){0,6})"#,
        ) {
            let _ = topology(&text);
        }
    }
}
