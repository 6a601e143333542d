//! Reports rely on `PROTOCOLS` to mark outdated results. This test notices a change that should have raised it,
//! by comparing a small simulation with its recording for the current version.

use std::fs;
use std::path::Path;

use schema::results::PROTOCOLS;

use crate::cli::harness;
use crate::experiment::only_folder;
use crate::rows;

/// Only some workers train, so that the stores have to send the model: whole, and in chunks.
const EXPERIMENT: &str = r#"
    name = "protocols"
    details = false
    stores = [{ name = "BACKEND", options = { backend = "BACKEND" } }]
    settings = [{ name = "Kill", vary = { parameter-bytes = ["20kB", "1MB"] } }]

    [options]
    placement = "simulated"
    engine = "none"
    nodes = 7
    rounds = 4
    fit-time = "2s"
    fraction-train = 0.4
    link = "rate_mbit_per_s=20,delay_ms=5"
    fault = "kill@aggregator,round:3"
"#;
const BACKENDS: [&str; 4] = ["raft", "raft-subset", "gossip", "ledger"];
const COLUMNS: [&str; 4] = ["job_ns", "put_ns", "recovery_ns", "replication_bytes"];
/// The relative change that makes earlier results outdated.
const TOLERANCE: f64 = 0.02;

/// Returns the table of trials. Each backend has an experiment of its own, in which it keeps its defaults.
fn simulate(backend: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("protocols.toml"), EXPERIMENT.replace("BACKEND", backend)).unwrap();
    let printed = harness(dir.path(), &["experiment", "run", "protocols.toml"]);
    assert_eq!(printed.code, 0, "{}", printed.err);
    fs::read_to_string(only_folder(&dir.path().join("results/protocols")).join("trials.csv")).unwrap()
}

#[test]
fn the_protocols_behave_as_recorded_for_their_version() {
    let [mut text, others @ ..] = BACKENDS.map(simulate);
    text.extend(others.iter().map(|table| table.split_once('\n').unwrap().1));
    let dir = tempfile::tempdir().unwrap();
    let table = dir.path().join("trials.csv");
    fs::write(&table, text).unwrap();

    // An existing recording is never replaced, so a change in behaviour needs a new version.
    let recording =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/golden/protocols-{PROTOCOLS}.csv"));
    if std::env::var_os("UPDATE_GOLDEN").is_some() && !recording.exists() {
        fs::copy(&table, &recording).unwrap();
    }
    assert!(recording.exists(), "version {PROTOCOLS} has no recording; see tests/golden/README.md");

    let recorded = rows(&recording);
    let simulated = rows(&table);
    assert_eq!(simulated.len(), 8);
    let mut changes = Vec::new();
    for now in &simulated {
        let then =
            recorded.iter().find(|then| then["store"] == now["store"] && then["point"] == now["point"]);
        for column in COLUMNS {
            let before: f64 = then.unwrap()[column].parse().unwrap();
            let after: f64 = now[column].parse().unwrap();
            if (after - before).abs() > TOLERANCE * before {
                changes
                    .push(format!("{}, {}: {column} was {before}, is {after}", now["store"], now["point"]));
            }
        }
    }
    assert!(changes.is_empty(), "raise PROTOCOLS; see tests/golden/README.md: {changes:#?}");
}
