//! Tests that a trainer's credential is refused for requests that only cluster members may make, and whom a
//! trainer dials. Real Flower apps are tested in the Python package.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use checkpoint_store::cluster::{Directory, TrainerFile};
use checkpoint_store::flower::protocol;
use replication::blobs::{BlobRef, Courier};
use replication::{Digest, NodeId};
use serde_json::json;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::timeout;
use transport::identity::Plane;
use transport::quic::{QuicConfig, QuicTransport};
use transport::{Class, Frame, Handler, Refusal, Transport};

use crate::hosts::{Hosts, wait_for};

/// A fake Python that reports the app as imported and then does nothing.
const PYTHON: &str = r#"#!/bin/sh
echo '[{"type":"ready","protocol":6},[]]' >&0
exec cat >/dev/null
"#;
const PROJECT: &str = r#"
project.name = "app"
tool.flwr.app.components = { serverapp = "app:server", clientapp = "app:client" }
"#;
const TIMEOUT: Duration = Duration::from_secs(60);
const HOST: NodeId = NodeId(1);

/// Starts the trainer in the folder of host 1.
const TRAIN: &str = "checkpoint-store serve --trainer trainer-1.toml --flower . --python ./python";

/// Creates three hosts and a trainer. The folder of host 1 has an app.
fn machines_with_app() -> Hosts {
    let hosts = Hosts::three("--trainers 1");
    let dir = hosts.dir(1);
    fs::write(dir.join("python"), PYTHON).unwrap();
    fs::set_permissions(dir.join("python"), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(dir.join("pyproject.toml"), PROJECT).unwrap();
    hosts
}

/// Starts two of three hosts. Host 1 runs an app.
fn hosts_with_app() -> Hosts {
    let mut hosts = machines_with_app();
    hosts.ok(1, "printf update > update");
    hosts.start(1, "--node 1 --bootstrap --flower . --python ./python");
    hosts.start(2, "--node 2");
    hosts.logs(1, "runs the ServerApp");
    hosts
}

/// Answers every request with a long error of two lines.
struct Verbose;

#[async_trait]
impl Handler for Verbose {
    async fn handle(&self, _: NodeId, _: Frame) -> Result<Frame, Refusal> {
        let answer = json!({"Ok": {"Broken": format!("no data\nMARKER{}", "x".repeat(10_000))}});
        Ok(Frame::default().with_segment(answer.to_string().into()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trainer_can_neither_send_large_requests_nor_forge_log_lines() {
    let hosts = hosts_with_app();
    let trainer = TrainerFile::read(&hosts.dir(1).join("trainer-1.toml")).unwrap().identity();
    let transport = hosts.dial(trainer, Plane::Learning, &[1]);
    transport.serve(Arc::new(Verbose));

    hosts.logs(1, r"trainer 1 cannot train: no data\nMARKER");
    assert!(hosts.read(1, "serve.log").lines().all(|line| line.len() < 1200));

    let large = Frame::new(Courier::PULL_TAG, "").with_segment(vec![0; 1_000_000].into());
    let refusal = transport.request(HOST, Class::LearningBulk, large).await.unwrap_err();
    assert!(refusal.to_string().contains("at most 65536 bytes"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trainer_can_neither_vote_nor_use_the_store_nor_read_what_was_not_sent_to_it() {
    let hosts = hosts_with_app();
    let dir = hosts.dir(1);
    hosts.ok(1, "checkpoint-store put --job other update");

    let trainer = TrainerFile::read(&dir.join("trainer-1.toml")).unwrap().identity();
    // As a control, check that the same requests succeed for a cluster member. Use the identity of host 3,
    // which is not running.
    let member = hosts.identity(3);
    let code = json!({"job": "app", "digest": "0"});
    let watch = json!({"Watch": {"token": 0, "code": code, "run_config": {}, "known": null}});
    let requests = [
        (checkpoint_store::jobs::REQUEST_TAG, json!("List")),
        (protocol::REQUEST_TAG, watch),
        (0x73, json!({"Survey": [0, 0]})),
    ];
    for (identity, is_allowed) in [(member, true), (trainer.clone(), false)] {
        let file = dir.join(format!("{is_allowed}.redb"));
        let transport = hosts.dial(identity, Plane::Learning, &[1]);
        timeout(TIMEOUT, transport.ready(&[HOST])).await.unwrap();
        for (tag, request) in &requests {
            let frame = Frame::new(*tag, "").with_segment(request.to_string().into());
            let response = transport.request(HOST, Class::LearningControl, frame).await;
            assert_eq!(response.is_ok(), is_allowed, "{request}: {response:?}");
        }
        let courier = Courier::standalone(transport.clone(), file).await.unwrap();
        let fetched = courier.fetch(HOST, BlobRef { digest: Digest::of(b"update"), bytes: 6 }, None).await;
        assert_eq!(fetched.is_ok(), is_allowed, "{fetched:?}");
        transport.close().await;
    }

    let transport = hosts.dial(trainer, Plane::Replication, &[1]);
    timeout(TIMEOUT, transport.refusals().wait_for(|refusals| refusals.by_peers > 0)).await.unwrap().unwrap();
    assert!(transport.connected().borrow().is_empty());
}

#[test]
fn a_trainer_refuses_a_doubtful_proxy_without_quoting_it() {
    let hosts = machines_with_app();
    for password in ["a@MARKER", "12#MARKER", "12/MARKER", "a MARKER"] {
        let proxy = format!("HTTPS_PROXY='http://me:{password}@{}9:3128'", hosts.network);
        let script = format!("env -u no_proxy -u NO_PROXY {proxy} timeout 20 {TRAIN}");
        let output = hosts.exits(1, &script, 2, "HTTPS_PROXY is not the URL of an HTTP proxy");
        assert!(!output.contains("MARKER") && !hosts.dir(1).join("trainer-1.state").exists(), "{output}");
    }
}

#[test]
fn a_trainer_tells_a_missing_proxy_password_from_a_refused_one() {
    for (user, remedy) in [
        ("", "set https_proxy to http://USER:PASSWORD@HOST:PORT"),
        ("MARKER:MARKER@", "the proxy has refused the user or the password"),
    ] {
        let hosts = machines_with_app();
        let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        proxy.set_nonblocking(true).unwrap();
        let variable = format!("https_proxy={user}{}", proxy.local_addr().unwrap());
        let _trainer =
            hosts.spawn(1, &format!("env -u no_proxy -u NO_PROXY {variable} {TRAIN}"), "trainer.log");

        let log = wait_for("the refusal", || {
            if let Ok((stream, _)) = proxy.accept() {
                BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
                let _ = (&stream).write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n");
            }
            Some(hosts.read(1, "trainer.log")).filter(|log| log.contains(remedy))
        });
        assert!(!log.contains("MARKER"), "{log}");
    }
}

/// Stands in for a host, and answers every request with a directory.
struct StandIn {
    directory: watch::Sender<Directory>,
    answers: watch::Sender<usize>,
}

#[async_trait]
impl Handler for StandIn {
    async fn handle(&self, _: NodeId, _: Frame) -> Result<Frame, Refusal> {
        let response = self.directory.borrow().response();
        self.answers.send_modify(|count| *count += 1);
        Ok(response)
    }
}

impl StandIn {
    fn start(
        hosts: &Hosts,
        host: u8,
        file: &TrainerFile,
        directory: Directory,
    ) -> (Arc<Self>, Arc<QuicTransport>) {
        let address = format!("{}{host}:{}", hosts.network, directory.ports.learning).parse().unwrap();
        let identity = hosts.identity(host);
        let transport =
            QuicTransport::bind(QuicConfig::new(identity.clone(), Plane::Learning, address)).unwrap();

        let stand_in =
            Arc::new(Self { directory: watch::Sender::new(directory), answers: watch::Sender::new(0) });
        transport.serve(stand_in.clone());
        transport.reconfigure(identity, [(file.identity().node(), Vec::new())].into()).unwrap();
        (stand_in, transport)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trainer_dials_a_new_address_only_on_the_word_of_a_confirmed_host() {
    let hosts = machines_with_app();
    let file = TrainerFile::read(&hosts.dir(1).join("trainer-1.toml")).unwrap();
    let new_place = UdpSocket::bind(format!("{}9:7001", hosts.network)).await.unwrap();
    let mut moved = Directory { position: (0, 99), ..file.directory.clone() };
    moved.hosts[0].address = format!("{}9:7000", hosts.network).parse().unwrap();

    // Host 3 is alone, so it may have been removed.
    let (third, _third) = StandIn::start(&hosts, 3, &file, moved);
    let _trainer = hosts.spawn(1, &format!("env NO_PROXY='*' {TRAIN}"), "serve.log");
    let mut answers = third.answers.subscribe();
    tokio::select! {
        _ = new_place.readable() => panic!("the trainer has dialled the address"),
        // These polls outlast an attempt to reach host 1.
        polled = timeout(TIMEOUT, answers.wait_for(|count| *count >= 5)) => assert!(polled.is_ok()),
    }

    let _second = StandIn::start(&hosts, 2, &file, file.directory.clone());
    timeout(TIMEOUT, new_place.readable()).await.unwrap().unwrap();
}
