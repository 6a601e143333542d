//! Tests that write a whole dataset (180 MB). That takes too long in the quick tests' unoptimised build.

use std::fs;

use controller::data::shards;
use schema::example;
use workloads::federated::shard::{self, Pool, ShardId, ShardPlan};
use workloads::federated::{Partition, Source, Split, write_synthetic};

use crate::cli::harness;

#[test]
fn synthetic_data_is_written_once_and_is_complete() {
    let dir = tempfile::tempdir().unwrap();
    let printed = harness(dir.path(), &["data", "status", "data"]);
    assert_eq!(printed.code, 2, "{}", printed.err);
    assert!(printed.err.contains("no CIFAR-10 at data"), "{}", printed.err);

    fs::create_dir(dir.path().join("data")).unwrap();
    let printed = harness(dir.path(), &["data", "status", "data"]);
    assert_eq!(printed.code, 1);
    assert_eq!(printed.out.matches("missing").count(), 7, "{}", printed.out);
    assert_eq!(printed.out.matches("missing (optional)").count(), 1, "{}", printed.out);
    assert!(printed.out.contains("harness data fetch"), "{}", printed.out);

    let printed = harness(dir.path(), &["data", "synthesize", "data"]);
    assert_eq!(printed.code, 0, "{}", printed.err);
    assert!(printed.out.contains("harness run --data data"), "{}", printed.out);
    let printed = harness(dir.path(), &["data", "status", "data"]);
    assert_eq!((printed.code, printed.out.matches("complete").count()), (0, 6), "{}", printed.out);
    assert!(printed.out.contains("not the official CIFAR-10"), "{}", printed.out);

    let words = ["simulate", "--nodes", "3", "--rounds", "1", "--data", "data", "--quiet", "--json"];
    let summary: serde_json::Value = serde_json::from_str(&harness(dir.path(), &words).out).unwrap();
    let manifest = dir.path().join(summary["results"].as_str().unwrap()).join("manifest.json");
    assert!(fs::read_to_string(manifest).unwrap().contains(r#""dataset": "unofficial""#));

    let printed = harness(dir.path(), &["data", "synthesize", "data"]);
    assert_eq!(printed.code, 2);
    assert!(printed.err.contains("data_batch_1.bin exists and would be overwritten"), "{}", printed.err);
}

#[test]
fn a_node_finds_its_own_examples_and_no_others() {
    let dir = tempfile::tempdir().unwrap();
    let whole = write_synthetic(&dir.path().join("whole"), 3, false).unwrap();
    let partition = Partition::Dirichlet { alpha: 0.5 };
    let cut = ShardPlan { nodes: 2, partition, examples_per_node: 40, test_examples_per_node: 10, seed: 9 };
    let hosts = [example::host("10.0.0.1")];
    let files = shards::write(&whole, &cut, &hosts, &dir.path().join("shards")).unwrap();
    let names: Vec<_> = files.iter().map(|file| file.file_name().unwrap()).collect();
    assert_eq!(names, ["10.0.0.1.tar.gz", "node-2.tar.gz"]);
    let whole = Source::open(&whole).unwrap();
    let own = Source::open(&files[1]).unwrap();
    let labels = whole.labels(Split::Train).unwrap();
    assert_eq!(own.labels(Split::Train).unwrap(), labels, "all labels are needed to compute the shards");
    let assigned = shard::assign(partition, Pool::Labels(&labels), 2, 40, 9).unwrap();
    let read = |source: &Source, indices: &[u32]| source.read(Split::Train, indices).unwrap();
    assert_eq!(read(&own, &assigned[1]).pixels(), read(&whole, &assigned[1]).pixels());
    assert!(read(&own, &assigned[0]).pixels().iter().all(|byte| *byte == 0));
    let tests = shard::assign(Partition::Iid, Pool::Len(10_000), 2, 10, 9).unwrap();
    let read = |source: &Source| source.read(Split::Test, &tests[1]).unwrap();
    assert_eq!(read(&own).pixels(), read(&whole).pixels());
    let piece = ShardId { place: 2, cut };
    assert_eq!((own.shard().unwrap(), whole.shard().unwrap()), (Some(piece), None));
    own.check_shard(piece).unwrap();
    for other in [ShardId { place: 1, cut }, ShardId { place: 2, cut: ShardPlan { seed: 8, ..cut } }] {
        let refused = own.check_shard(other).unwrap_err().to_string();
        let has = "holds the shard of node 2 of 2 (seed 9, dirichlet:0.5, 40 examples and 10 for tests each)";
        assert!(refused.contains(has) && refused.contains(&other.to_string()), "{refused}");
        whole.check_shard(other).unwrap();
    }
    let refused = shards::write(&files[1], &cut, &[], dir.path()).unwrap_err().to_string();
    assert!(refused.contains("name the whole of CIFAR-10"), "{refused}");
    assert!(files[1].metadata().unwrap().len() < 2_000_000);
    let refused = shards::write(&dir.path().join("nothing"), &cut, &[], dir.path()).unwrap_err().to_string();
    assert!(refused.starts_with("--from ") && refused.contains("no CIFAR-10"), "{refused}");
}
