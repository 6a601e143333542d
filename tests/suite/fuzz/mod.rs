//! Runs every fuzz target on its seed inputs in `tests/fuzz/corpus` and on mutations of those inputs.
//! `scripts/fuzz` runs the same targets under libFuzzer. These tests do not use libFuzzer, so they take only
//! seconds in CI.
//!
//! A target must reject a seed whose name starts with `refused` or that once crashed a decoder. It must
//! accept every other seed.

#[path = "../../fuzz/src/lib.rs"]
#[allow(unreachable_pub, reason = "this module is also the root of the fuzz crate")]
mod decoders;
mod mutations;
mod seeds;

use std::collections::BTreeMap;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;

/// Number of mutated inputs per target. Every test run generates the same inputs.
const MUTATIONS: usize = 2000;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the seeds of a target by name.
fn corpus(target: &str) -> BTreeMap<String, Vec<u8>> {
    let folder = root().join("tests/fuzz/corpus").join(target);
    let files = fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let seed = |file: std::io::Result<fs::DirEntry>| {
        let path = file.unwrap().path();
        (path.file_name().unwrap().to_str().unwrap().to_owned(), fs::read(path).unwrap())
    };
    files.map(seed).collect()
}

/// Runs a target on `bytes`, and saves them if it panics.
fn run(target: &str, bytes: &[u8]) -> bool {
    catch_unwind(AssertUnwindSafe(|| decoders::run(target, bytes))).unwrap_or_else(|_| {
        let folder = root().join("target/fuzz/crashes");
        fs::create_dir_all(&folder).unwrap();
        let file = folder.join(format!("{target}-mutation"));
        fs::write(&file, bytes).unwrap();
        panic!("{target} fails; `scripts/fuzz {target} target/fuzz/crashes/{target}-mutation` repeats it")
    })
}

fn holds(target: &str) {
    let seeds = corpus(target);
    for (name, seed) in &seeds {
        assert_eq!(run(target, seed), !name.starts_with("refused"), "tests/fuzz/corpus/{target}/{name}");
    }
    let mut rng = ChaCha8Rng::seed_from_u64(9);
    let seeds: Vec<Vec<u8>> = seeds.into_values().collect();
    for _ in 0..MUTATIONS {
        run(target, &mutations::of(&seeds, &mut rng));
    }
}

macro_rules! targets {
    ($($target:ident)*) => {
        $(#[test]
        fn $target() {
            holds(stringify!($target));
        })*

        #[test]
        fn every_target_is_tested_and_built() {
            let tested = [$(stringify!($target)),*];
            assert_eq!(decoders::TARGETS.map(|(name, _)| name), tested);
            for name in tested {
                let source = fs::read_to_string(root().join(format!("tests/fuzz/fuzz_targets/{name}.rs"))).unwrap();
                assert!(source.contains(&format!("fuzz::run(\"{name}\", bytes)")), "{source}");
            }
        }
    };
}

targets! {
    frame replication_plane learning_plane keyvalue storage cifar layout rest control flower manifest results tables
    cluster_file experiment link words packet
}
