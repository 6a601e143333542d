//! Topologies, which give each pair of nodes its own network conditions: a multi-hop radio mesh, or a matrix
//! of round-trip times.
//!
//! docs/NETWORKS.md describes the file formats and what is modelled.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use common::text::has_extension;
use serde::{Deserialize, Serialize};

use super::MAX_ROUND_TRIP_MS;
use super::mesh::{Mesh, RadioLink, largest_part, neighbours};
use crate::exit::Usage;
use crate::input::{self, numbered_lines, opens_with, quoted};

/// Maximum number of nodes with round-trip times. Results record the times of all pairs.
const MAX_MATRIX_NODES: usize = 1000;
/// Maximum number of nodes in a mesh. Those that a run does not use still relay.
const MAX_MESH_NODES: usize = 10_000;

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
    /// A sentence for each kind of thing in the file that may be a mistake.
    #[serde(default, rename = "left_out", skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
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
            None => input::read(path).and_then(|text| parse(&text)),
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
        let most = if self.is_mesh() { MAX_MESH_NODES } else { MAX_MATRIX_NODES };
        if !(2..=most).contains(&nodes) {
            return Err(format!("it needs 2 to {most} nodes, but has {nodes}"));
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
                if !links.iter().all(|link| link.is_valid(nodes)) {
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

    /// Returns the lowest rate that a link of a mesh states, or infinity if none does.
    #[must_use]
    pub fn slowest_bits_per_s(&self) -> f64 {
        let Shape::Mesh(links) = &self.shape else { return f64::INFINITY };
        links.iter().filter_map(|link| link.rate_mbit_per_s).fold(f64::INFINITY, f64::min) * 1e6
    }
}

/// Parses the text of a topology file: either a mesh in JSON, or round-trip times with one `[NAME]` section
/// per node. The result has no [`source`](Topology::source), and is not [checked](Topology::check).
///
/// # Errors
/// If the input is invalid. The error gives the line number and the problem.
pub fn parse(text: &str) -> Result<Topology, String> {
    // Give a clear error for a mesh that is written as a JSON list. Look for `[{`, because `[` alone also
    // starts a section header, such as `[1]`, in a file of round-trip times.
    if text.trim_start().strip_prefix('[').is_some_and(|list| list.trim_start().starts_with('{')) {
        return Err("line 1: a mesh is a JSON object, not a list; write {\"links\": [...]}".into());
    }
    if opens_with(text, '{') {
        let Mesh { names, links, warnings } = Mesh::parse(text)?;
        return Ok(Topology { source: String::new(), names, shape: Shape::Mesh(links), warnings });
    }

    let mut rows = Vec::<(String, Row)>::new();
    let mut names = BTreeSet::new();
    for (number, line) in numbered_lines(text) {
        match (line.strip_prefix('[').and_then(|line| line.strip_suffix(']')).map(str::trim), rows.last_mut())
        {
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

/// Parses `min/avg/max/mdev:NAME`, the summary of `ping` in milliseconds.
fn add_round_trip(row: &mut Row, number: usize, line: &str) -> Result<(), String> {
    let parsed = line.split_once(':').and_then(|(times, name)| {
        let times: Vec<f64> = times.split('/').map(|time| time.trim().parse().ok()).collect::<Option<_>>()?;
        let [_, mean_ms, _, _] = times[..] else { return None };
        (0.0..=MAX_ROUND_TRIP_MS).contains(&mean_ms).then(|| (name.trim(), (mean_ms * 1000.0).round() as u64))
    });
    let (name, mean_us) = parsed.ok_or_else(|| {
        let expected = format!("min/avg/max/mdev:NAME, in milliseconds up to {MAX_ROUND_TRIP_MS}");
        format!(
            "line {number}: expected {expected}, as in 11.8/12.1/13.0/0.2:london, but found {}",
            quoted(line)
        )
    })?;
    match row.insert(name.into(), mean_us) {
        Some(_) => Err(format!("line {number}: {name} is listed twice")),
        None => Ok(()),
    }
}

fn read_folder(folder: &Path) -> Result<Topology, String> {
    let entries = fs::read_dir(folder).map_err(|error| format!("cannot be read ({error})"))?;
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    // macOS adds a hidden `._NAME.dat` to each file that it copies.
    let is_hidden =
        |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    let files: BTreeSet<_> = paths.filter(|path| has_extension(path, "dat") && !is_hidden(path)).collect();
    if files.is_empty() {
        return Err("the folder has no NAME.dat files".into());
    }

    let mut rows = Vec::new();
    for file in files.into_iter().take(MAX_MATRIX_NODES + 1) {
        let name = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let mut row = Row::new();
        let read = input::read(&file).and_then(|text| {
            numbered_lines(&text).try_for_each(|(at, line)| add_round_trip(&mut row, at, line))
        });
        read.map_err(|problem| format!("{}: {problem}", file.file_name().unwrap_or_default().display()))?;
        if rows.iter().any(|(other, _)| *other == name) {
            return Err(format!("{name} has two files"));
        }
        rows.push((name, row));
    }
    matrix(rows)
}

/// Builds the matrix of round-trip times from one row per node. A destination that has no row of its own is
/// ignored, so that a user can select nodes by deleting the files of the others.
fn matrix(rows: Vec<(String, Row)>) -> Result<Topology, String> {
    let names: Vec<String> = rows.iter().map(|(name, _)| name.clone()).collect();
    if names.len() > MAX_MATRIX_NODES {
        return Err(format!("it has more than {MAX_MATRIX_NODES} nodes"));
    }
    let complete = |(from, row): &(String, Row)| {
        let time = |to: &String| {
            let time = row.get(to).copied().or((to == from).then_some(0));
            time.ok_or_else(|| format!("{from} has no round-trip time to {to}"))
        };
        names.iter().map(time).collect::<Result<Vec<u64>, String>>()
    };
    let times = rows.iter().map(complete).collect::<Result<_, _>>()?;
    Ok(Topology { source: String::new(), names, shape: Shape::RoundTripsUs(times), warnings: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology(text: &str) -> Result<Topology, String> {
        let topology = parse(text)?;
        topology.check().map(|()| topology)
    }

    #[test]
    fn a_mesh_may_be_as_large_as_a_city() {
        let links = Vec::from_iter((0..2500).map(|node| format!(r#"{{"source": {node}, "target": "hub"}}"#)));
        assert_eq!(topology(&format!(r#"{{"links": [{}]}}"#, links.join(","))).unwrap().names.len(), 2501);
    }

    #[test]
    fn a_mistyped_name_is_answered_with_the_built_in_names() {
        let message = Topology::load("mseh").unwrap_err().to_string();
        assert!(message.contains("no such file or built-in topology (chain, mesh, regions)"), "{message}");
    }

    #[test]
    fn a_folder_has_a_file_of_round_trip_times_for_each_node() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("west.DAT"), "1/20.5/30/2:east\r\n0/0.2/1/0:west\n9/9/9/9:other\n")
            .unwrap();
        fs::write(folder.path().join("east.dat"), "1/21/30/2:west\n").unwrap();
        fs::write(folder.path().join("._east.dat"), "\0").unwrap();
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
            (
                "{\"links\": [\n{\"source\": 1, \"target\": 2},\n{\"source\": 1}]}",
                "line 3: target is missing",
            ),
            ("{\"links\": [\n[1, 2]]}", "line 2: \"[1, 2]\" is not an object"),
            ("{\"directed\": true, \"edges\": []}", "both directions"),
            ("{\"links\": [\n\n}", "line 3"),
            ("{\"nodes\": [\n{\"id\": null}], \"links\": []}", "line 2: id is missing"),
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
