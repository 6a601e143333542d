//! Targets for the JSON lines between controller, nodes and hosts, and for HTTP requests to the leaderboard.

use std::fmt::Debug;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode};
use controller::host::probe::{Answer, Question};
use http_body_util::BodyExt as _;
use node::control::codec::{LineError, LineReader, LineWriter, MAX_LINE_BYTES};
use node::control::{FromNode, Message, ToNode};
use replication::NodeId;
use replication::testkit::memory::MemoryCluster;
use serde_json::Value;
use tower::ServiceExt as _;
use transport::channel::{ChannelNetwork, LinkSpec};
use workloads::keyvalue::Server;
use workloads::leaderboard::{VoteService, router};

use super::{block_on, selected};

/// Fuzzes the control messages between controller, nodes and hosts. The first byte selects the message type;
/// the rest is a stream of JSON lines.
pub(crate) fn control(bytes: &[u8]) -> bool {
    let Some((selector, rest)) = selected(bytes) else { return false };
    match selector {
        b'n' => block_on(messages::<ToNode>(rest)),
        b'c' => block_on(messages::<FromNode>(rest)),
        b'q' => block_on(messages::<Question>(rest)),
        b'a' => block_on(messages::<Answer>(rest)),
        _ => false,
    }
}

/// Reads the stream to its end. Returns whether it had at least one line and all lines were valid messages.
async fn messages<T: Message + PartialEq + Debug + Sync>(bytes: &[u8]) -> bool {
    let mut open = LineReader::new(bytes);
    let mut secret = LineReader::secret(bytes);
    let mut lines = 0;
    let mut good = 0;
    loop {
        let read = open.next::<T>().await;
        let unseen = secret.next::<T>().await;
        match (read, unseen) {
            (Ok(None), Ok(None)) => return good > 0 && good == lines,
            (Ok(Some(message)), Ok(Some(same))) => {
                assert_eq!(message, same);
                let mut written = Vec::new();
                LineWriter::new(&mut written)
                    .send(&message)
                    .await
                    .expect("a parsed message is within the limit");
                let read = LineReader::new(&written[..]).next::<T>().await;
                assert_eq!(read.expect("the message round-trips").as_ref(), Some(&message));
                good += 1;
            }
            (Err(told), Err(kept)) => {
                assert!(told.is_skippable() && kept.is_skippable());
                if let LineError::Garbage { excerpt, .. } = &told {
                    assert!(excerpt.len() <= 4 * MAX_LINE_BYTES && !excerpt.chars().any(char::is_control));
                }
                if let LineError::Garbage { excerpt, .. } = &kept {
                    assert!(excerpt.is_empty());
                }
            }
            (read, unseen) => panic!("{read:?} and {unseen:?}"),
        }
        lines += 1;
        assert!(lines <= bytes.len());
    }
}

const OPENAPI: &str = include_str!("../../../workloads/src/leaderboard/openapi.json");

/// Fuzzes the leaderboard's HTTP API. The input is a request as text (method and path, headers, an empty
/// line, the body). The response must be listed in the service's OpenAPI description.
pub(crate) fn rest(bytes: &[u8]) -> bool {
    let Some(request) = request(bytes) else { return false };
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    let (status, body) = block_on(asked(request));
    let described: Value = serde_json::from_str(OPENAPI).expect("a description");
    // HTTP methods are case-sensitive.
    let name = [Method::GET, Method::POST].contains(&method).then(|| method.as_str().to_lowercase());
    let answers = &described["paths"][&path][name.unwrap_or_default()]["responses"];
    if answers.is_null() {
        assert!(
            [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED, StatusCode::OK].contains(&status),
            "{status}"
        );
    } else {
        assert!(answers[status.as_str()].is_object(), "{method} {path}: {status} is not described");
    }
    if !status.is_success() && method != Method::HEAD {
        let told: Value = serde_json::from_slice(&body).expect("a reason");
        assert!(told["reason"].as_str().is_some_and(|reason| !reason.is_empty()));
    }
    status.is_success()
}

fn request(bytes: &[u8]) -> Option<Request<Body>> {
    let end = bytes.windows(2).position(|pair| pair == b"\n\n")?;
    let mut head = bytes[..end].split(|byte| *byte == b'\n');
    let (method, path) = std::str::from_utf8(head.next()?).ok()?.split_once(' ')?;
    let mut request = Request::builder().method(Method::from_bytes(method.as_bytes()).ok()?).uri(path);
    for line in head {
        let colon = line.iter().position(|byte| *byte == b':')?;
        request = request.header(&line[..colon], line[colon + 1..].trim_ascii());
    }
    request.body(Body::from(bytes[end + 2..].to_vec())).ok()
}

/// Returns the response of a single-node cluster to `request`.
async fn asked(request: Request<Body>) -> (StatusCode, Vec<u8>) {
    let node = NodeId(1);
    let network = ChannelNetwork::new(1, LinkSpec::default(), [node]);
    let server = Server::new(node, MemoryCluster::new([node]).store(node), String::new());
    let transport = network.join(node);
    transport.serve(Arc::new(server.clone()));
    let service = VoteService::new(server.clone(), transport, 7);
    let running = tokio::spawn(async move { server.run().await });
    let response = router(Arc::new(service)).oneshot(request).await.expect("a router answers");
    let status = response.status();
    let body = response.into_body().collect().await.expect("a whole body").to_bytes();
    running.abort();
    (status, body.to_vec())
}

/// Fuzzes the parsers of the Flower runtime. The input is parsed as a server's request to a worker, as a
/// worker's reply, as an app bundle, as a trainer file, and as a run config.
pub(crate) fn flower(bytes: &[u8]) -> bool {
    use checkpoint_store::cluster::TrainerFile;
    use checkpoint_store::flower::protocol::{Letter, Request};
    use checkpoint_store::flower::{RunConfig, check_bundle};

    // Without an equals sign, the text may name a file to read.
    let is_run_config = |text: &str| text.contains('=') && RunConfig::parse(&[text.into()]).is_ok();
    serde_json::from_slice::<Request>(bytes).is_ok()
        || serde_json::from_slice::<Letter>(bytes).is_ok()
        || check_bundle(std::io::Cursor::new(bytes)).is_ok()
        || std::str::from_utf8(bytes)
            .is_ok_and(|text| TrainerFile::parse(text).is_ok() || is_run_config(text))
}
