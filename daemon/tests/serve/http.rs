//! Tests the HTTP interface for jobs.

use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, Request, StatusCode, header};
use checkpoint_store::http;
use checkpoint_store::jobs::{Jobs, Readiness};
use futures_util::stream;
use http_body_util::BodyExt as _;
use replication::NodeId;
use replication::testkit::conformance::parameters;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use crate::cluster::Cluster;

const JSON: &str = "application/json";
const TAR: &str = "application/x-tar";

/// Starts three nodes, and makes node 1 the leader.
async fn nodes() -> [Arc<Jobs>; 3] {
    let cluster = Cluster::new("raft", 3, 1);
    cluster.start_all();
    let nodes =
        [cluster.ready(NodeId(1)).await, cluster.ready(NodeId(2)).await, cluster.ready(NodeId(3)).await];
    nodes[0].lead().await.unwrap();
    cluster
        .until("all to follow", async || {
            nodes.iter().all(|jobs| jobs.leader() == nodes[0].leader()).then_some(())
        })
        .await;
    nodes
}

fn router(jobs: Arc<Jobs>) -> axum::Router {
    let readiness = Readiness::default();
    readiness.open(jobs);
    http::jobs(readiness)
}

async fn send(jobs: &Arc<Jobs>, request: Request<Body>) -> (StatusCode, HeaderMap, Bytes) {
    let (head, body) = router(jobs.clone()).oneshot(request).await.unwrap().into_parts();
    (head.status, head.headers, body.collect().await.unwrap().to_bytes())
}

fn request(method: &str, path: &str, body: &str) -> Request<Body> {
    let request = Request::builder().method(method).uri(path).header(header::HOST, "127.0.0.1:9465");
    request.header(header::CONTENT_TYPE, JSON).body(Body::from(body.to_owned())).unwrap()
}

async fn call_json(jobs: &Arc<Jobs>, method: &str, path: &str, body: &str) -> (u16, Value) {
    let (status, _, bytes) = send(jobs, request(method, path, body)).await;
    (status.as_u16(), serde_json::from_slice(&bytes).unwrap_or(Value::Null))
}

#[tokio::test(start_paused = true)]
async fn a_job_writes_on_the_leader_and_is_read_on_every_host() {
    let [one, two, _] = nodes().await;
    let (_, leader) = call_json(&one, "GET", "/v1/leader", "").await;
    assert_eq!((&leader["node"], &leader["here"]), (&1.into(), &true.into()), "{leader}");
    let epoch = leader["epoch"].as_str().unwrap();
    let path = |round: u64, epoch: &str| format!("/v1/jobs/plates/checkpoints/{round}?epoch={epoch}");
    assert_eq!(call_json(&two, "GET", "/v1/jobs/plates/checkpoints/latest", "").await.0, 404);
    let (status, stored) = call_json(&one, "PUT", &path(4, epoch), "weights").await;
    assert_eq!((status, &stored["round"], &stored["bytes"]), (200, &4.into(), &7.into()), "{stored}");
    let (_, headers, bytes) = send(&two, request("GET", "/v1/jobs/plates/checkpoints/latest", "")).await;
    assert_eq!((&bytes[..], headers["checkpoint-round"].to_str().unwrap()), (&b"weights"[..], "4"));
    let (status, refused) = call_json(&one, "PUT", &path(3, epoch), "older").await;
    assert_eq!((status, &refused["error"], &refused["newest"]), (409, &"old_round".into(), &4.into()));

    let (status, leader) = call_json(&two, "POST", "/v1/leader/claim", "{}").await;
    assert_eq!((status, &leader["node"], &leader["here"]), (200, &2.into(), &true.into()));
    replication::testkit::conformance::until("node 1 to follow", || one.leader() == two.leader()).await;
    let (status, refused) = call_json(&one, "PUT", &path(5, epoch), "older").await;
    assert_eq!((status, &refused["leader"]["node"]), (409, &2.into()), "{refused}");

    assert_eq!(call_json(&two, "GET", "/v1/jobs", "").await.1[0]["job"], "plates");
    assert_eq!(call_json(&one, "DELETE", "/v1/jobs/plates", "").await.0, 204);
    assert_eq!(call_json(&two, "GET", "/v1/jobs", "").await, (200, json!([])));
    let (status, leader) = call_json(&two, "POST", "/v1/leader/step-down", r#"{"to": 3}"#).await;
    assert_eq!((status, &leader["node"], &leader["here"]), (200, &3.into(), &false.into()));
    assert_eq!(call_json(&one, "GET", "/v1/openapi.json", "").await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn the_leader_stream_reports_every_change_and_heartbeats() {
    let [one, two, _] = nodes().await;
    let response = router(one).oneshot(request("GET", "/v1/leader?follow=true", "")).await.unwrap();
    let mut body = response.into_body();
    let mut line = async || {
        let frame = body.frame().await.unwrap().unwrap().into_data().unwrap();
        serde_json::from_slice::<Value>(&frame).unwrap()["node"].clone()
    };
    assert_eq!((line().await, line().await), (1.into(), 1.into()));
    two.lead().await.unwrap();
    while line().await != 2 {}
}

#[tokio::test(start_paused = true)]
async fn bad_input_is_refused_with_a_reason() {
    let [one, ..] = nodes().await;
    for (method, path, body, status, reason) in [
        ("PUT", "/v1/jobs/a/checkpoints/1?metric=low", "", 400, "metric"),
        ("PUT", "/v1/jobs/a/checkpoints/1?epoch=x", "", 400, "the epoch is invalid"),
        ("PUT", "/v1/jobs/a/retention", r#"{"last": 0}"#, 400, "last must be from 1"),
        ("POST", "/v1/jobs/a/lease", r#"{"progress_timeout_s": -1}"#, 400, "above 0"),
        ("PUT", "/v1/jobs/a/checkpoints/0", "", 400, "count from 1"),
        ("PUT", "/v1/jobs/a/checkpoints/x?epoch=1@1", "", 400, ""),
        ("PUT", "/v1/jobs/a%20b/checkpoints/1?epoch=1@1", "", 400, "the name of a job"),
        ("GET", "/v1/leader?follow=maybe", "", 400, ""),
        ("POST", "/v1/leader/claim", "", 400, "cannot parse the body"),
        ("POST", "/v1/leader/claim", r#"{"to": 1}"#, 400, "unknown field"),
        ("POST", "/v1/leader/step-down", r#"{"to": "x"}"#, 400, "cannot parse the body"),
    ] {
        let (code, body) = call_json(&one, method, path, body).await;
        assert_eq!((code, &body["error"]), (status, &"bad_request".into()), "{method} {path}: {body}");
        assert!(body["reason"].as_str().unwrap().contains(reason), "{method} {path}: {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_from_web_pages_are_refused() {
    let [one, ..] = nodes().await;
    let mut rebound = request("GET", "/v1/leader", "");
    rebound.headers_mut().insert(header::HOST, "evil.example:9465".parse().unwrap());
    assert_eq!(send(&one, rebound).await.0, StatusCode::FORBIDDEN);
    let mut simple = request("POST", "/v1/leader/step-down", "{}");
    simple.headers_mut().insert(header::CONTENT_TYPE, "text/plain".parse().unwrap());
    assert_eq!(send(&one, simple).await.0, StatusCode::BAD_REQUEST);
    for (origin, status) in [
        ("http://other.example", 403),
        ("null", 403),
        ("http://127.0.0.1:8000", 403),
        ("http://127.0.0.1:9465", 200),
    ] {
        let mut request = request("GET", "/v1/leader", "");
        request.headers_mut().insert(header::ORIGIN, origin.parse().unwrap());
        assert_eq!(send(&one, request).await.0, status, "{origin}");
    }
}

#[test]
fn the_openapi_document_defines_everything_it_refers_to() {
    let document = http::openapi();
    for reference in document.to_string().split("#/components/schemas/").skip(1) {
        let name = reference.split('"').next().unwrap();
        assert!(document["components"]["schemas"][name].is_object(), "{name}");
    }
    for (path, method) in [
        ("/v1/members", "get"),
        ("/v1/members", "post"),
        ("/v1/jobs/{job}/checkpoints/{round}/files/{path}", "get"),
    ] {
        // OpenAPI 3.1.0 (section 4.8.17.1) requires a description for every response, and utoipa 6.0.0 omits
        // it by default.
        assert_eq!(
            document["paths"][path][method]["responses"]["200"]["description"], "OK",
            "{method} {path}"
        );
    }
}

const LATEST: &str = "/v1/jobs/a/checkpoints/latest";

fn upload(jobs: &Jobs, round: u64, content_type: &str, body: Body) -> Request<Body> {
    let path = format!("/v1/jobs/a/checkpoints/{round}?epoch={}", jobs.own_epoch().unwrap());
    let mut request = request("PUT", &path, "");
    request.headers_mut().insert(header::CONTENT_TYPE, content_type.parse().unwrap());
    request.map(|_| body)
}

/// Builds a tar archive from `entries`. Names are not validated, so that tests can include unsafe paths.
fn tar(entries: &[(&str, tar::EntryType, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (name, kind, content) in entries {
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(*kind);
        header.set_size(content.len() as u64);
        header.set_cksum();
        builder.append(&header, *content).unwrap();
    }
    builder.into_inner().unwrap()
}

#[tokio::test]
async fn ranges_and_earlier_rounds_of_a_large_file_are_served() {
    let [one, two, _] = nodes().await;
    let content = parameters(1, 1_000_000);
    for (round, content) in [(1, content.clone()), (2, Bytes::new())] {
        assert_eq!(send(&one, upload(&one, round, "text/plain", content.into())).await.0, StatusCode::OK);
    }
    let (_, history) = call_json(&two, "GET", "/v1/jobs/a/checkpoints", "").await;
    assert_eq!((&history[0]["bytes"], &history[1]["bytes"]), (&0.into(), &1_000_000.into()), "{history}");
    for (range, status, part) in [
        ("bytes=100000-700000", 206, 100_000..700_001),
        ("bytes=-5", 206, 999_995..1_000_000),
        ("bytes=999999-2000000", 206, 999_999..1_000_000),
        ("bytes=1-2,4-5", 200, 0..1_000_000),
        ("bytes=1000000-", 416, 0..0),
    ] {
        let mut request = request("GET", "/v1/jobs/a/checkpoints/1", "");
        request.headers_mut().insert(header::RANGE, range.parse().unwrap());
        let (code, _, bytes) = send(&two, request).await;
        assert_eq!(code.as_u16(), status, "{range}");
        assert!(status == 416 || bytes == content[part], "{range}");
    }
    assert_eq!(call_json(&two, "GET", "/v1/jobs/a/checkpoints/3", "").await.0, 404);
}

#[tokio::test]
async fn a_folder_is_read_whole_or_by_file() {
    use tar::EntryType::{Directory, Regular};
    let [one, two, _] = nodes().await;
    let weights = parameters(1, 700_000);
    let archive =
        tar(&[("./", Directory, b""), ("./empty", Regular, b""), ("shards/1 of 2.bin", Regular, &weights)]);
    let (status, _, first) = send(&one, upload(&one, 1, TAR, archive.into())).await;
    assert_eq!(status, StatusCode::OK, "{first:?}");
    let (_, files) = call_json(&two, "GET", &format!("{LATEST}/files"), "").await;
    assert_eq!(
        files,
        json!([{"path": "empty", "bytes": 0}, {"path": "shards/1 of 2.bin", "bytes": 700_000}])
    );
    assert!(
        send(&two, request("GET", &format!("{LATEST}/files/shards/1%20of%202.bin"), "")).await.2 == weights
    );
    assert_eq!(call_json(&two, "GET", &format!("{LATEST}/files/shards"), "").await.0, 404);
    let (_, headers, archive) = send(&two, request("GET", LATEST, "")).await;
    assert_eq!(headers["content-length"], archive.len().to_string());
    assert_eq!(send(&one, upload(&one, 1, TAR, archive.into())).await.2, first, "it is the same checkpoint");
}

#[tokio::test]
async fn a_bad_or_incomplete_upload_stores_nothing() {
    use tar::EntryType::{Regular, Symlink};
    let [one, ..] = nodes().await;
    let content = parameters(1, 700_000);
    let whole = tar(&[("a", Regular, &content)]);
    let mut archives: Vec<Vec<u8>> =
        ["../a", "/a", "a/../../b"].iter().map(|name| tar(&[(name, Regular, b"x")])).collect();
    archives.extend([
        tar(&[("a", Symlink, b"")]),
        tar(&[("a", Regular, b"x"), ("a", Regular, b"y")]),
        tar(&[("a", Regular, b"x"), ("a/b", Regular, b"y")]),
        whole[..400_000].to_vec(),
        whole[..whole.len() - 1024].to_vec(),
    ]);
    let mut uploads: Vec<_> =
        archives.into_iter().map(|archive| upload(&one, 1, TAR, archive.into())).collect();
    let broken = stream::iter([Ok(content), Err(std::io::Error::other("connection reset"))]);
    uploads.push(upload(&one, 1, "text/plain", Body::from_stream(broken)));
    for (case, upload) in uploads.into_iter().enumerate() {
        let (status, _, reason) = send(&one, upload).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "case {case}: {reason:?}");
    }
    assert_eq!(call_json(&one, "GET", LATEST, "").await.0, 404);
    assert_eq!(one.store().blobs().total_bytes(), 0);
}
