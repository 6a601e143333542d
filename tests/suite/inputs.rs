//! Tests that the files which people bring give the right result, and that their names stay text.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::cli::harness;

/// Simulates a short job with `options`, and returns its summary.
fn simulate(dir: &Path, options: &str) -> Value {
    let words = format!("simulate --rounds 1 --seed 1 --quiet --json {options}");
    let printed = harness(dir, &Vec::from_iter(words.split(' ')));
    assert_eq!(printed.code, 0, "{options}: {}", printed.err);
    serde_json::from_str(&printed.out).unwrap()
}

fn as_on_windows(text: &str) -> String {
    format!("\u{feff}{}", text.replace('\n', "\r\n"))
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn each_property_of_a_mesh_link_slows_the_job() {
    let dir = tempfile::tempdir().unwrap();
    let job_ns = |keys: &str| {
        let links = format!(r#"[{{"source": 1, "target": 2{keys}}}, {{"source": 2, "target": 3{keys}}}]"#);
        fs::write(dir.path().join("mesh.json"), format!(r#"{{"metric": "ETX", "links": {links}}}"#)).unwrap();
        simulate(dir.path(), "--topology mesh.json")["job_ns"].as_u64().unwrap()
    };

    let perfect_ns = job_ns("");
    for key in [r#""cost": 2"#, r#""bandwidth_mbit": 5"#, r#""latency_ms": 30"#, r#""loss_pc": 10"#] {
        assert!(job_ns(&format!(", {key}")) > perfect_ns, "{key}");
    }
}

#[test]
fn a_plan_that_was_edited_on_windows_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let first = simulate(dir.path(), "--nodes 3");
    let manifest = dir.path().join(first["results"].as_str().unwrap()).join("manifest.json");
    fs::write(&manifest, as_on_windows(&fs::read_to_string(&manifest).unwrap())).unwrap();

    let printed = harness(dir.path(), &["run", "--plan", manifest.to_str().unwrap(), "--quiet", "--json"]);
    assert_eq!(printed.code, 0, "{}", printed.err);
    assert_eq!(serde_json::from_str::<Value>(&printed.out).unwrap()["job_ns"], first["job_ns"]);
}

#[test]
fn names_become_no_formulas_and_are_reported_as_they_were_given() {
    let dir = tempfile::tempdir().unwrap();
    let experiment = r#"name = "mine"
options = { placement = "simulated", nodes = 3, rounds = 1 }
stores = [{ name = "=1+1", options = { backend = "raft" } }, { name = "-x", options = { backend = "gossip" } }]
settings = [{ name = "@SUM(1)" }]
"#;
    fs::write(dir.path().join("mine.toml"), as_on_windows(experiment)).unwrap();
    for words in
        [["experiment", "run", "mine.toml", "--quiet"], ["report", "results/mine", "--out", "report"]]
    {
        let printed = harness(dir.path(), &words);
        assert_eq!(printed.code, 0, "{}", printed.err);
    }

    let results = &entries(&dir.path().join("results/mine"))[0];
    for table in [results.join("trials.csv"), dir.path().join("report/summary.csv")] {
        let rows = csv::Reader::from_path(&table).unwrap().into_records().map(Result::unwrap);
        let cells: Vec<String> = rows.flat_map(|row| Vec::from_iter(row.iter().map(String::from))).collect();
        assert!(cells.iter().any(|cell| cell == "'=1+1"), "{cells:?}");
        assert!(!cells.iter().any(|cell| cell.starts_with(['=', '@']) || cell == "-x"), "{cells:?}");
    }

    let page = fs::read_to_string(dir.path().join("report/index.html")).unwrap();
    assert!(page.contains(">=1+1<"));
}

#[test]
fn a_report_names_the_trials_that_an_edit_has_renamed_or_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let experiment = r#"name = "mine"
options = { placement = "simulated", nodes = 3, rounds = 1 }
stores = [{ name = "A", options = { backend = "raft" } }, { name = "B", options = { backend = "gossip" } }]
"#;
    fs::write(dir.path().join("mine.toml"), experiment).unwrap();
    assert_eq!(harness(dir.path(), &["experiment", "run", "mine.toml", "--quiet"]).code, 0);

    let file = entries(&dir.path().join("results/mine"))[0].join("trials.csv");
    let table = fs::read_to_string(&file).unwrap();
    let report = |table: &str| {
        fs::write(&file, table).unwrap();
        harness(dir.path(), &["report", "results/mine", "--out", "report"])
    };
    assert!(!report(&table).out.contains("left out"));

    let renamed = report(&table.replace(",B,", ",b,")).out;
    assert!(renamed.contains("left out") && renamed.contains(r#"the store "b""#), "{renamed}");

    let repeated = report(&format!("{table}{}\n", table.lines().last().unwrap()));
    assert!(repeated.code == 2 && repeated.err.contains("twice"), "{}", repeated.err);
}
