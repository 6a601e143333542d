//! Checks that the mutants in `tests/mutants` keep up with the code and the docs. `scripts/mutants` runs them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Mutant {
    breaks: Vec<String>,
    file: String,
    find: String,
    replace: String,
    binary: Option<String>,
    package: Option<String>,
    test: String,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(file: impl AsRef<Path>) -> String {
    let path = root().join(file);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the texts of the files with `extension` in `folder` and below.
fn texts(folder: &Path, extension: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(texts(&path, extension));
        } else if path.extension() == Some(extension.as_ref()) {
            found.push(read(path));
        }
    }
    found
}

fn mutants() -> BTreeMap<String, Mutant> {
    let mut all = BTreeMap::new();
    for text in texts(&root().join("tests/mutants"), "toml") {
        for (name, mutant) in toml::from_str::<BTreeMap<String, Mutant>>(&text).unwrap() {
            assert!(all.insert(name.clone(), mutant).is_none(), "two mutants are named {name}");
        }
    }
    all
}

/// Returns the bold words of each invariant in ARCHITECTURE.md.
fn invariants() -> Vec<String> {
    let text = read("docs/ARCHITECTURE.md");
    let section = text.split("\n## ").find(|section| section.starts_with("Invariants")).unwrap();
    let titles = section.lines().filter_map(|line| line.strip_prefix("- **")?.split("**").next());
    titles.map(|title| title.trim_end_matches('.').to_owned()).collect()
}

/// Returns the first cell of each row in FAILURES.md that names a test.
fn guarantees() -> Vec<String> {
    let text = read("docs/FAILURES.md");
    let rows = text.lines().filter(|line| line.contains("::"));
    rows.filter_map(|row| row.strip_prefix("| ")?.split(" | ").next()).map(str::to_owned).collect()
}

#[test]
fn every_mutant_applies_and_names_a_test() {
    let folders =
        ["daemon", "examples", "harness", "replication", "tests/operations", "tests/suite", "workloads"];
    let sources: String = folders.iter().flat_map(|folder| texts(&root().join(folder), "rs")).collect();
    let functions: BTreeSet<&str> = sources.split("fn ").filter_map(|rest| rest.split('(').next()).collect();

    let mut problems = Vec::new();
    for (name, Mutant { file, find, replace, binary, package, test, .. }) in mutants() {
        assert_ne!(find, replace, "{name} changes nothing");
        assert!(binary.is_some() != package.is_some(), "{name} needs either `binary` or `package`");

        let count = read(&file).matches(&find).count();
        if count != 1 {
            problems.push(format!("{name}: `find` occurs {count} times in {file}, instead of once"));
        }
        let function = test.rsplit("::").next().unwrap();
        if !functions.contains(function) && !sources.contains(&format!("!({function},")) {
            problems.push(format!("{name}: there is no test {test}"));
        }
    }
    assert!(
        problems.is_empty(),
        "update these in tests/mutants, and run scripts/mutants on them: {problems:#?}"
    );
}

#[test]
fn every_invariant_and_guarantee_has_a_mutant() {
    let documented: BTreeSet<String> = invariants().into_iter().chain(guarantees()).collect();
    let broken: BTreeSet<String> = mutants().into_values().flat_map(|mutant| mutant.breaks).collect();

    assert!(documented.is_subset(&broken), "add mutants to tests/mutants for {:#?}", &documented - &broken);
    assert!(
        broken.is_subset(&documented),
        "`breaks` names what the docs do not: {:#?}",
        &broken - &documented
    );
}
