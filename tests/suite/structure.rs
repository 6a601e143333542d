//! Checks that sibling modules have no import cycles, and that the two programs share their dependencies.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the Rust files below `folder`, excluding tests.
fn sources(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let of = |path: PathBuf| match path.file_name().unwrap().to_str().unwrap() {
        _ if path.is_dir() => sources(&path),
        name if name.ends_with(".rs") && !name.ends_with("tests.rs") => vec![path],
        _ => Vec::new(),
    };
    entries.flat_map(of).collect()
}

/// Returns the names in `modules`, the children of the module `parent`, that `code` refers to. The code is
/// `depth` modules below `parent`.
fn named(code: &str, parent: &str, depth: usize, modules: &BTreeSet<String>) -> BTreeSet<String> {
    // Ignore the inline test module, which is always the last module in a file. A `mod` line without a body
    // only declares a test module in another file, so it does not mark the start of the tests.
    let tests =
        code.find("#[cfg(test)]\nmod ").filter(|at| code[*at..].lines().nth(1).unwrap().ends_with('{'));
    let code: String = code[..tests.unwrap_or(code.len())]
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect();
    let words = |text: &str| -> Vec<String> {
        // Keep only the first segment of each path: `crate::{a::b, c}` refers to the modules `a` and `c`, and
        // `crate::a::{b, c}` only to `a`.
        let listed = text.strip_prefix('{').and_then(|list| list.split_once('}'));
        let parts = listed.map_or(vec![text], |(list, _)| list.split(',').collect());
        let first = |part: &&str| {
            part.trim().split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap().to_owned()
        };
        parts.iter().map(first).collect()
    };
    // A path that leads above `parent` names no sibling.
    let code = code.replace(&"super::".repeat(depth + 1), "");
    let roots = [format!("{parent}::"), "super::".repeat(depth)];
    let uses = roots.iter().flat_map(|root| code.split(root.as_str()).skip(1));
    uses.flat_map(words).filter(|name| modules.contains(name)).collect()
}

/// Returns the modules involved in a cycle of `uses`, if there is one.
fn cycle(uses: &BTreeMap<String, BTreeSet<String>>) -> Option<BTreeSet<String>> {
    // Repeatedly remove modules that use none of the remaining ones; they cannot be in a cycle.
    let mut left: BTreeSet<String> = uses.keys().cloned().collect();
    while let Some(free) = left.iter().find(|name| uses[*name].is_disjoint(&left)).cloned() {
        left.remove(&free);
    }
    (!left.is_empty()).then_some(left)
}

/// Returns the dependencies between the children of the module `parent`, whose files are in `root`.
fn uses_in(root: &Path, parent: &str) -> BTreeMap<String, BTreeSet<String>> {
    let module = |path: &Path| {
        let top = path.strip_prefix(root).unwrap().components().next().unwrap();
        top.as_os_str().to_str().unwrap().trim_end_matches(".rs").to_owned()
    };
    let mut files = sources(root);
    files.retain(|file| *file != root.join("mod.rs"));
    let modules: BTreeSet<String> = files.iter().map(|file| module(file)).collect();
    let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for file in files {
        let name = module(&file);
        let depth = file.strip_prefix(root).unwrap().iter().filter(|part| *part != "mod.rs").count();
        let mut others = named(&fs::read_to_string(&file).unwrap(), parent, depth, &modules);
        others.remove(&name);
        uses.entry(name).or_default().extend(others);
    }
    uses
}

#[test]
fn top_level_modules_have_no_import_cycles() {
    let harness = Path::new(env!("CARGO_MANIFEST_DIR"));
    for (folder, name, used) in [
        ("schema/src", "plan", "fault"),
        ("controller/src", "run", "progress"),
        ("node/src", "driver", "control"),
        ("report/src", "load", "study"),
        ("src", "cmd", "cli"),
        ("../daemon/src", "cluster", "jobs"),
        ("../workloads/src", "leaderboard", "keyvalue"),
        ("../replication/src", "store", "blobs"),
        ("../replication/storage/src", "writer", "database"),
        ("../replication/transport/src", "quic", "frame"),
        ("../replication/protocols/raft/src", "joining", "proposer"),
        ("../replication/protocols/gossip/src", "writer", "core"),
        ("../replication/protocols/chitchat/src", "view", "node"),
        ("../replication/protocols/ledger/src", "writing", "node"),
    ] {
        let uses = uses_in(&harness.join(folder), "crate");
        assert!(uses[name].contains(used), "{folder}: {uses:?}");
        assert_eq!(cycle(&uses), None, "{folder}: {uses:#?}");
    }
}

/// Checks the modules in each folder below `root`, which holds the children of `parent`.
fn check_folders(root: &Path, parent: &str) {
    for folder in fs::read_dir(root).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir())
    {
        let module = format!("{parent}::{}", folder.file_name().unwrap().display());
        let uses = uses_in(&folder, &module);
        assert_eq!(cycle(&uses), None, "{}: {uses:#?}", folder.display());
        check_folders(&folder, &module);
    }
}

#[test]
fn sibling_files_have_no_import_cycles() {
    let harness = Path::new(env!("CARGO_MANIFEST_DIR"));
    assert!(uses_in(&harness.join("src/experiment"), "crate::experiment")["recorder"].contains("tables"));
    for folder in [
        "schema/src",
        "node/src",
        "controller/src",
        "report/src",
        "src",
        "../daemon/src",
        "../workloads/src",
        "../replication/src",
        "../replication/storage/src",
        "../replication/transport/src",
    ] {
        check_folders(&harness.join(folder), "crate");
    }
}

#[test]
fn each_layer_of_replication_uses_only_earlier_ones() {
    let layers = [
        "checkpoint",
        "error",
        "event",
        "acknowledged",
        "net",
        "blobs",
        "guarantees",
        "status",
        "checkpoint_store",
        "config",
        "protocol",
        "store",
        "backend",
        "node",
        "testkit",
    ];
    let uses = uses_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../replication/src"), "crate");
    for (at, layer) in layers.iter().enumerate() {
        let later: Vec<_> =
            uses[*layer].iter().filter(|used| !layers[..at].contains(&used.as_str())).collect();
        assert!(later.is_empty(), "{layer} uses {later:?}");
    }
}

#[test]
fn a_cycle_is_found_wherever_it_is() {
    let all = BTreeSet::from(["a", "b", "c"].map(String::from));
    assert_eq!(
        named(
            "use crate::{a::x, b};\n#[cfg(test)]\nmod tests;\nuse super::c;\n// crate::c\n",
            "crate",
            2,
            &all
        ),
        BTreeSet::from(["a", "b"].map(String::from))
    );
    assert_eq!(named("#[cfg(test)]\nmod tests;\nuse super::c;\n", "crate", 1, &all), ["c".to_owned()].into());
    assert_eq!(named("#[cfg(test)]\nmod tests {\nuse super::c;\n}", "crate", 1, &all), BTreeSet::new());
    assert_eq!(named("use super::super::c;\nuse crate::m::a;", "crate::m", 1, &all), ["a".to_owned()].into());
    let uses = |pairs: [(&str, &[&str]); 3]| {
        let names = |list: &[&str]| list.iter().map(|name| (*name).to_owned()).collect();
        pairs.map(|(name, list)| (name.to_owned(), names(list))).into()
    };
    assert_eq!(cycle(&uses([("a", &["b", "c"]), ("b", &["c"]), ("c", &[])])), None);
    let found = cycle(&uses([("a", &["b"]), ("b", &["c"]), ("c", &["b"])])).unwrap();
    assert!(found.contains("b") && found.contains("c"));
}

/// Returns each package that `cargo build` compiles with the arguments `selection`, followed by its features.
/// `edges` are the kinds of dependencies to follow.
fn compiled_packages(edges: &str, selection: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--color=never", "--edges", edges, "--prefix=none"])
        .arg("--format={p} {f}")
        .args(selection)
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let listing = String::from_utf8(output.stdout).unwrap();
    listing.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn a_build_of_the_daemon_reuses_the_dependencies_of_the_harness() {
    // A crate that build scripts use too is listed twice, and that copy could hide a difference in the other.
    for edges in ["normal,build", "normal,no-proc-macro"] {
        let together = compiled_packages(edges, &[]);
        let alone = compiled_packages(edges, &["--package=checkpoint-store"]);
        assert!(alone.iter().any(|package| package.starts_with("openraft ")), "{alone:#?}");

        let compiled_twice: Vec<_> = alone.difference(&together).collect();
        assert!(
            compiled_twice.is_empty(),
            "add the missing features to daemon/Cargo.toml: {compiled_twice:#?}"
        );
    }
}

#[test]
fn the_quick_tests_reuse_the_dependencies_of_the_harness() {
    // Criterion turns on a derive macro in the first of these, and both compile in seconds.
    let compiled_again = ["zerocopy ", "ppv-lite86 ", "checkpoint-store"];
    for edges in ["normal,build", "normal,no-proc-macro"] {
        let for_tests = compiled_packages(&format!("{edges},dev"), &["--workspace"]);
        let mut only_for_harness = &compiled_packages(edges, &[]) - &for_tests;
        only_for_harness.retain(|package| !compiled_again.iter().any(|name| package.starts_with(name)));
        assert!(
            only_for_harness.is_empty(),
            "add the tests' features to daemon/Cargo.toml: {only_for_harness:#?}"
        );
    }
}
