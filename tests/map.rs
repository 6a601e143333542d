//! Tests `harness map` with a small custom comparison of stores.

use std::fs;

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

#[test]
fn a_map_names_the_store_that_finishes_and_can_be_resumed() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("small.toml"), MAP).unwrap();
    let printed = harness(dir.path(), &["map", "small.toml", "--set", "no-reuse=true", "--out", "out"]);
    assert_eq!(printed.code, 0, "{}", printed.err);
    assert!(printed.out.contains("Weak gossip") && !printed.out.contains("Raft"), "{}", printed.out);

    let results = fs::read_dir(dir.path().join("out")).unwrap().next().unwrap().unwrap().path();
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
