//! Tests the metrics from snapshot to HTTP response, and that the dashboard queries only existing metrics.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use replication::net::transport::{Class, FrameCount, Traffic};
use replication::{
    CheckpointId, Digest, Epoch, Guarantee, Observer as _, Phase, Slot, StoreEvent, Suspicion,
};
use workloads::federated::Event;
use workloads::keyvalue::meter::{Meter as _, OperationKind};

use super::samples::{Sample, parse};
use super::status::NodeStatus;
use super::*;
use crate::control::Status;
use crate::http_client::{ask, get as request};

fn id(round: u64, slot: Slot) -> CheckpointId {
    CheckpointId { epoch: Epoch { counter: 4, node: NodeId(1) }, round, phase: Phase::AggregateFit, slot }
}

fn snapshot() -> Snapshot {
    let count = FrameCount { sent_frames: 2, sent_bytes: 700, received_frames: 1, received_bytes: 30 };
    let traffic = Traffic {
        frames: vec![(Class::Log, count), (Class::Blob, FrameCount::default())],
        ..Traffic::default()
    };
    Snapshot {
        status: Status {
            epoch: Some(Epoch { counter: 4, node: NodeId(1) }),
            replication: traffic,
            ..Status::default()
        },
        round: 0,
        suspicions: vec![Suspicion { node: NodeId(2), level: 0.25 }],
        connected: [1, 2],
    }
}

/// Returns the metrics of a node that has seen every kind of event once.
fn everything() -> Shown {
    let observed = Arc::new(Observed::default());
    observed.federated(&Event::RoundStarted { epoch: Epoch::default(), round: 7, workers: 2 });
    let put = |id, replicas| Event::CheckpointPut {
        id,
        digest: Digest::of(b""),
        bytes: 0,
        put_ns: 3_000_000,
        guarantee: Guarantee::Majority { of: 3 },
        replicas,
    };
    observed.federated(&put(id(7, Slot::Global), vec![NodeId(1), NodeId(3)]));
    observed.federated(&put(id(7, Slot::Worker { node: NodeId(1), part: 0 }), Vec::new()));
    observed.observe(StoreEvent::Suspected { epoch: None, silence_ns: None, connection_closed: false });
    for operation in [OperationKind::Read, OperationKind::Write, OperationKind::Vote] {
        observed.measured(operation, Duration::from_millis(20), true);
        observed.measured(operation, Duration::from_millis(20), false);
    }
    shown(&schema::example::plan(3), NodeId(1), Arc::new(snapshot), observed)
}

fn samples(shown: &Shown) -> Vec<Sample> {
    let mut page = String::new();
    encode(&mut page, &shown.registry).unwrap();
    parse(&page)
}

fn value(samples: &[Sample], name: &str, labels: &[(&str, &str)]) -> f64 {
    let fits = |sample: &&Sample| {
        sample.name.strip_prefix("harness_").unwrap_or(&sample.name) == name
            && labels.iter().all(|(key, value)| sample.labels.get(*key).is_some_and(|found| found == value))
    };
    let found: Vec<f64> = samples.iter().filter(fits).map(|sample| sample.value).collect();
    assert_eq!(found.len(), 1, "{name} {labels:?}: {found:?}");
    found[0]
}

#[test]
fn a_snapshot_becomes_samples() {
    let samples = samples(&everything());
    assert!(samples.iter().all(|sample| sample.labels["node"] == "1"));
    let is = |name: &str, labels: &[(&str, &str)]| value(&samples, name, labels);
    assert_eq!(is("node_info", &[("backend", "raft"), ("workload", "federated")]), 1.0);
    assert_eq!((is("is_aggregator", &[]), is("epoch", &[]), is("aggregator", &[])), (1.0, 4.0, 1.0));
    assert_eq!((is("round", &[]), is("checkpoint_holders", &[])), (7.0, 2.0));
    assert!((0.0..60.0).contains(&is("checkpoint_age_seconds", &[])));
    let log = |direction| [("plane", "replication"), ("class", "log"), ("direction", direction)];
    assert_eq!((is("bytes_total", &log("sent")), is("bytes_total", &log("received"))), (700.0, 30.0));
    assert_eq!((is("suspicion_level", &[("peer", "2")]), is("suspicions_total", &[])), (0.25, 1.0));
    assert_eq!(is("operation_seconds_count", &[("operation", "put")]), 2.0);
    assert_eq!(is("operation_seconds_bucket", &[("operation", "write"), ("le", "0.016")]), 0.0);
    assert_eq!(is("operation_seconds_bucket", &[("operation", "write"), ("le", "0.032")]), 1.0);
    assert_eq!(is("operation_last_seconds", &[("operation", "vote")]), 0.02);
    assert_eq!(is("operations_failed_total", &[("operation", "read")]), 1.0);
    assert!(is("process_resident_memory_bytes", &[]) > 1e6 && is("process_cpu_seconds_total", &[]) > 0.0);
}

#[test]
fn a_new_node_reports_no_checkpoint_age_and_no_replicas() {
    let source: Source = Arc::new(Snapshot::default);
    let samples = samples(&shown(&schema::example::plan(3), NodeId(2), source, Arc::default()));
    let names: BTreeSet<&str> = samples.iter().map(|sample| sample.name.as_str()).collect();
    assert!(
        !names.contains("harness_checkpoint_age_seconds") && !names.contains("harness_checkpoint_holders")
    );
    assert_eq!((value(&samples, "round", &[]), value(&samples, "aggregator", &[])), (0.0, 0.0));
    let put = [("operation", "put")];
    assert_eq!(
        ["operations_failed_total", "operation_seconds_count"].map(|name| value(&samples, name, &put)),
        [0.0; 2],
        "series start at 0, so that the first failure shows as an increase"
    );
}

#[tokio::test]
async fn the_page_is_served_and_an_address_in_use_is_named_with_its_option() {
    let at = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let serving = serve(at, everything(), &Handle::current()).unwrap();
    let within = Duration::from_secs(10);
    let answer = ask(at, request(at, metrics_at::PATH).unwrap(), within).await.unwrap();
    assert_eq!(
        (answer.status, answer.headers["content-type"].as_bytes()),
        (StatusCode::OK, CONTENT_TYPE.as_bytes())
    );
    assert!(parse(std::str::from_utf8(&answer.body).unwrap()).len() > 20);
    let answer = ask(at, request(at, metrics_at::STATUS_PATH).unwrap(), within).await.unwrap();
    let status: NodeStatus = serde_json::from_slice(&answer.body).unwrap();
    assert_eq!((status.node, status.round, status.replicas, status.aggregates()), (1, 7, Some(2), true));
    assert_eq!((status.sent_bytes["log"], status.suspicion_milli[&2]), (700, 250));
    assert_eq!((status.last_took_ns["put"], status.last_took_ns["vote"]), (3_000_000, 20_000_000));
    let other = ask(at, request(at, "/").unwrap(), within).await.unwrap();
    assert_eq!(other.status, StatusCode::NOT_FOUND);
    let refused = serve(at, everything(), &Handle::current()).unwrap_err().to_string();
    let expected =
        format!("--metrics {}: TCP address {at} is in use by another process; use another", at.port());
    assert!(refused.starts_with(&expected), "{refused}");
    drop(serving);
}

/// Returns the metric names in a query, recognized by their prefix.
fn named(query: &str) -> Vec<String> {
    let word = |character: char| character.is_ascii_alphanumeric() || character == '_';
    query
        .split(|character| !word(character))
        .filter(|word| word.starts_with("harness_") || word.starts_with("process_"))
        .map(str::to_owned)
        .collect()
}

#[test]
fn every_query_of_the_dashboard_and_every_name_of_its_readme_exists() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/monitoring");
    let samples = samples(&everything());
    let mut names: BTreeSet<String> = samples.iter().map(|sample| sample.name.clone()).collect();
    let dashboard: serde_json::Value =
        serde_json::from_slice(&fs::read(folder.join("dashboard.json")).unwrap()).unwrap();
    let (mut queries, mut collector) = (0, BTreeSet::new());
    for panel in dashboard["panels"].as_array().unwrap() {
        assert!(panel["title"].is_string() && panel["gridPos"].is_object(), "{panel}");
        for target in panel["targets"].as_array().unwrap_or(&Vec::new()) {
            let query = target["expr"].as_str().unwrap();
            let found = named(query);
            assert!(!found.is_empty(), "{query}");
            for name in found {
                assert!(names.contains(&name), "{query}: there is no {name}");
                collector.insert(name);
            }
            queries += 1;
        }
    }
    assert!(queries >= 12 && collector.len() >= 12, "{queries} queries, {collector:?}");
    for variable in dashboard["templating"]["list"].as_array().unwrap() {
        assert!(
            named(variable["query"].as_str().unwrap()).iter().all(|name| names.contains(name)),
            "{variable}"
        );
    }
    let readme = fs::read_to_string(folder.join("README.md")).unwrap();
    // The README names the histogram without the suffixes `_bucket`, `_sum` and `_count`, so accept that name
    // too.
    names.extend(["harness_operation_seconds".to_owned()]);
    let told: BTreeSet<String> = named(&readme).into_iter().collect();
    assert!(told.iter().all(|name| names.contains(name)), "{:?}", told.difference(&names));
    let suffixes = ["_bucket", "_sum", "_count"];
    let untold = names.iter().filter(|name| !suffixes.iter().any(|suffix| name.ends_with(suffix)));
    let untold: Vec<&String> = untold.filter(|name| !told.contains(*name)).collect();
    assert!(untold.is_empty(), "README.md does not explain {untold:?}");
}
