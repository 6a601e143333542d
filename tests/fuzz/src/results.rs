//! Targets for results folders: manifests, reports and resumed experiments.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use controller::store::disk::{CLUSTER_FILE, Label};
use controller::store::resume::Earlier;
use harness::experiment::manifest::Manifest;
use harness::experiment::tables::Tables;
use node::kv::cluster::ClusterAddress;
use report::{Report, load};
use schema::experiment::{DEFINITION, TRIALS};

use super::{scratch, selected};

/// The files that a folder may contain.
const FILES: [&str; 12] = [
    DEFINITION,
    "manifest.json",
    "summary.json",
    TRIALS,
    "rounds.csv",
    "checkpoints.csv",
    "failovers.csv",
    "traffic.csv",
    "capture_totals.csv",
    "nodes.csv",
    "events.csv",
    "elections.csv",
];
/// One fuzz input holds several files. Each file begins with a line that consists of this prefix and the
/// file's name.
const MARK: &str = "=== ";

/// Splits `bytes` into files, each preceded by a line with its name. Returns `None` if there is content
/// before the first name.
fn files(bytes: &[u8]) -> Option<BTreeMap<&'static str, Vec<u8>>> {
    let mut files: BTreeMap<&str, Vec<u8>> = BTreeMap::new();
    let mut current = None;
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        let named = line.strip_prefix(MARK.as_bytes()).map(<[u8]>::trim_ascii_end);
        match named.and_then(|name| FILES.into_iter().find(|known| known.as_bytes() == name)) {
            Some(name) => current = Some(name),
            None => files.entry(current?).or_default().extend_from_slice(line),
        }
    }
    Some(files)
}

/// Returns a folder that contains exactly these files.
fn folder(name: &str, files: &BTreeMap<&str, Vec<u8>>) -> PathBuf {
    let dir = scratch(name);
    for name in FILES {
        match files.get(name) {
            Some(content) => fs::write(dir.join(name), content).expect("a file"),
            None => drop(fs::remove_file(dir.join(name))),
        }
    }
    dir
}

/// Fuzzes report generation. The input holds the files of a results folder.
pub(crate) fn report(bytes: &[u8]) -> bool {
    let Some(files) = files(bytes) else { return false };
    let dir = folder("results", &files);
    let study = match load::read(std::slice::from_ref(&dir)) {
        Ok(study) => study,
        Err(error) => {
            let text = format!("{error:#}");
            assert!(text.contains(&dir.display().to_string()), "{text}");
            return false;
        }
    };
    let report = Report::of(&study).expect("the program's own reference");
    assert!(report.files().len() >= 2);
    true
}

/// Fuzzes the reopening of an experiment's tables on resume. The input holds the files of the experiment's
/// folder.
pub(crate) fn tables(bytes: &[u8]) -> bool {
    let Some(files) = files(bytes) else { return false };
    let dir = folder("tables", &files);
    fs::create_dir_all(dir.join("trials/1")).expect("a folder");
    let Ok(tables) = opened(&dir) else { return false };
    let done = tables.outcomes().clone();
    assert_eq!(dir.join("trials/1").exists(), done.contains_key(&1));
    drop(tables);
    let content = |dir: &Path| FILES.map(|name| fs::read(dir.join(name)).ok());
    let kept = content(&dir);
    let again = opened(&dir).expect("the tables can be reopened");
    assert_eq!(again.outcomes(), &done);
    assert_eq!(content(&dir), kept, "there is nothing left to remove");
    true
}

/// Opens the tables, retrying while they are locked. The lock can outlive the previous `Tables`, because a
/// child process that another thread has just forked inherits it until exec.
fn opened(dir: &Path) -> anyhow::Result<Tables> {
    loop {
        match Tables::open(dir) {
            Err(error) if error.to_string().contains("another process") => std::thread::yield_now(),
            outcome => return outcome,
        }
    }
}

/// Fuzzes the parsers of manifests and other JSON files. The first byte selects the type of file; the rest is
/// its contents.
pub(crate) fn manifest(bytes: &[u8]) -> bool {
    let Some((selector, rest)) = selected(bytes) else { return false };
    let dir = scratch("manifest");
    let file = if selector == b'l' { CLUSTER_FILE } else { "manifest.json" };
    let _ = fs::remove_file(dir.join(CLUSTER_FILE));
    // Create a store folder, because a run without one is rejected as not resumable.
    fs::create_dir_all(dir.join("store")).expect("a folder");
    fs::write(dir.join("store").join(CLUSTER_FILE), []).expect("a file");
    fs::write(dir.join(file), rest).expect("a file");
    let outcome = match selector {
        b'r' => Earlier::read(&dir, None).map(drop),
        b'e' => Manifest::read(&dir).map(|manifest| {
            let written = serde_json::to_vec(&manifest).expect("it is JSON");
            fs::write(dir.join(file), written).expect("a file");
            let read = Manifest::read(&dir).expect("the manifest round-trips");
            assert_eq!(format!("{read:?}"), format!("{manifest:?}"));
        }),
        b'l' => Label::read(&dir).map(|label| {
            let label = label.expect("there is one");
            label.write(&dir).expect("a file");
            assert_eq!(Label::read(&dir), Ok(Some(label)));
        }),
        b'c' => ClusterAddress::read(&dir.join(file)).map(|cluster| {
            assert!(!cluster.ids().is_empty());
        }),
        _ => return false,
    };
    match outcome {
        Ok(()) => true,
        Err(error) => {
            assert!(error.to_string().contains(&dir.display().to_string()), "{error}");
            false
        }
    }
}
