//! Tests `harness map` with a small custom comparison of stores.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use schema::results::PROTOCOLS;

use crate::cli::{harness, refused_in_a_line};
use crate::rows;

const MAP: &str = r#"
about = "A small map."
first_seed = 1
seeds = 2
job = { nodes = 5, rounds = 3, fit-time = "2s", min-fit-clients = 1 }

[[stores]]
name = "Raft"
about = "all nodes vote"
options = { backend = "raft" }

[[stores]]
name = "Weak gossip"
about = "two replicas"
options = { backend = "gossip", replicas = 2 }

[[settings]]
name = "Majority lost"
about = "Three nodes die."
options = { link = "lan" }
faults = { fault = "kill@majority,random:2" }
"#;

const SWEEP: &str = r#"
[[stores]]
name = "Subset"
about = "three voters"
options = { backend = "raft-subset" }

[centre]
about = "A small job."
stores = ["Raft", "Weak gossip", "Subset"]
options = { no-reuse = true }
faults = { fault = "kill@aggregator,random:2" }

[[sweeps]]
name = "Nodes"
about = "Two sizes."
points = [{ name = "5" }, { name = "15", options = { nodes = 15 } }]
"#;

fn only_folder(dir: &Path) -> PathBuf {
    fs::read_dir(dir).unwrap().next().unwrap().unwrap().path()
}

#[test]
fn a_map_names_the_store_that_finishes_and_can_be_resumed() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("small.toml"), MAP).unwrap();
    let printed = harness(dir.path(), &["map", "small.toml", "--set", "no-reuse=true", "--out", "out"]);
    assert_eq!(printed.code, 0, "{}", printed.err);
    assert!(printed.out.contains("Weak gossip") && !printed.out.contains("Raft"), "{}", printed.out);

    let results = only_folder(&dir.path().join("out"));
    let samples = results.join("samples.csv");
    let sorted_rows = || {
        let mut rows = rows(&samples);
        rows.sort();
        rows
    };
    let complete = sorted_rows();
    assert_eq!(complete.len(), 2 * 3, "two seeds of two stores and the baseline");
    assert!(
        complete.iter().all(|row| (row["finished"] == "true") == (row["store"] != "Raft")),
        "{complete:?}"
    );

    let text = fs::read(&samples).unwrap();
    fs::write(&samples, &text[..text.len() - 100]).unwrap();
    let printed = harness(dir.path(), &["map", "--resume", results.to_str().unwrap()]);
    assert_eq!(printed.code, 0, "{}", printed.err);
    assert_eq!(sorted_rows(), complete);
    assert!(harness(dir.path(), &["compress", "out"]).out.contains("compressed 1 tables"));
}

#[test]
fn an_unknown_setting_or_option_starts_nothing() {
    assert!(refused_in_a_line(&["map", "--only", "Moon"]).contains("Moon"));
    assert!(refused_in_a_line(&["map", "--simulate-only", "--set", "colour=red"]).contains("colour"));
}

#[test]
fn a_sweep_gives_an_answer_and_its_figures() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("small.toml"), [MAP, SWEEP].concat()).unwrap();
    let printed = harness(dir.path(), &["map", "small.toml", "--only", "nodes", "--out", "out"]);
    assert!(printed.code == 0 && printed.out.contains("Nodes: 15"), "{}{}", printed.out, printed.err);
    let report = || {
        assert_eq!(harness(dir.path(), &["report", "out", "--out", "report"]).code, 0);
        fs::read_to_string(dir.path().join("report/report.md")).unwrap()
    };
    let page = report();
    assert!(page.contains("for Subset (nodes: 15).") && !page.contains("Outdated"), "{page}");
    for figure in ["answer", "winners", "sweep-1"] {
        let svg = fs::read_to_string(dir.path().join(format!("report/figures/{figure}.svg"))).unwrap();
        assert!(
            roxmltree::Document::parse(&svg).is_ok() && svg.contains("Subset") && !svg.contains("NaN"),
            "{svg}"
        );
    }

    let manifest = only_folder(&dir.path().join("out")).join("manifest.json");
    let text = fs::read_to_string(&manifest).unwrap();
    fs::write(&manifest, text.replace("\"ended_utc\"", "\"ended_utc\": null, \"was\"")).unwrap();
    assert!(!page.contains("Incomplete: ") && report().contains("Incomplete: "));

    fs::write(dir.path().join("twice.toml"), [MAP, &SWEEP.replace("\"15\"", "\"5\"")].concat()).unwrap();
    let printed = harness(dir.path(), &["map", "twice.toml"]);
    assert!(printed.code == 2 && printed.err.contains("already named \"Nodes: 5\""), "{}", printed.err);
}

/// Reports rely on `PROTOCOLS` to mark outdated results. This test notices a change that should have raised it.
#[test]
fn the_committed_map_is_what_this_version_simulates() {
    let committed = only_folder(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../results/map"));
    let manifest: serde_json::Value =
        serde_json::from_slice(&fs::read(committed.join("manifest.json")).unwrap()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let words = [
        "map",
        "--simulate-only",
        "--seeds",
        "1",
        "--only",
        "Sampled clients",
        "--only",
        "Slow hosts",
        "--out",
        "out",
    ];
    assert_eq!(harness(dir.path(), &words).code, 0);
    let recorded = rows(&committed.join("samples.csv"));
    let is_recorded = |run: &&BTreeMap<String, String>| {
        let is_same = |other: &&BTreeMap<String, String>| {
            ["setting", "store", "purpose", "seed"].iter().all(|key| other[*key] == run[*key])
        };
        recorded.iter().find(is_same).is_some_and(|other| {
            ["job_ns", "replication_bytes"].iter().all(|column| {
                let [now, then] = [run, other].map(|row| row[*column].parse::<f64>().unwrap());
                (now / then - 1.0).abs() < 0.02
            })
        })
    };
    let repeated = rows(&only_folder(&dir.path().join("out")).join("samples.csv"));
    let changed: Vec<_> = repeated.iter().filter(|run| !is_recorded(run)).collect();
    let is_marked_outdated = manifest["program"]["protocols"] != PROTOCOLS;
    assert!(changed.is_empty() || is_marked_outdated, "raise PROTOCOLS, or repeat the map: {changed:#?}");
}
