//! A trainer that tries to use up the request slots, the memory and the log of its own cluster's hosts, for
//! `scripts/bench-trainers`. Its argument is a trainer's file, whose hosts must be on the loopback interface.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use checkpoint_store::cluster::{Contact, TrainerFile};
use futures_util::future::join_all;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, Endpoint, TransportConfig};
use replication::NodeId;
use replication::blobs::Courier;
use serde_json::json;
use tokio::time::sleep;
use transport::frame::{self, HEADER_BYTES, Status};
use transport::identity::{Identity, Plane, server_name};
use transport::quic::{MAX_BULK_STREAMS, MAX_CONTROL_STREAMS};
use transport::{Class, Frame, Lane};

const PAUSE: Duration = Duration::from_secs(1);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let path = std::env::args_os().nth(1).context("usage: greedy_trainer TRAINER_FILE")?;
    let file = TrainerFile::read(path.as_ref())?;
    let identity = file.identity();
    let directory = file.directory;

    let mut hosts = Vec::new();
    for Contact { node, address, .. } in &directory.hosts {
        let address = SocketAddr::new(address.to_string().parse()?, directory.ports.learning);
        ensure!(address.ip().is_loopback(), "{address} is not on the loopback interface");
        hosts.push(Host { identity: &identity, node: *node, address });
    }
    join_all(hosts.iter().map(Host::burden)).await;
    Ok(())
}

struct Host<'a> {
    identity: &'a Identity,
    node: NodeId,
    address: SocketAddr,
}

impl Host<'_> {
    async fn burden(&self) {
        for attempt in 1..=u64::MAX {
            let connections =
                tokio::try_join!(self.connect(Lane::Control, attempt), self.connect(Lane::Bulk, attempt));
            if let Ok((control, bulk)) = connections {
                let small = (0..MAX_CONTROL_STREAMS).map(|_| hold_slot(&control, Class::LearningControl, 1));
                let sizes = (0..MAX_BULK_STREAMS).map(|stream| if stream < 2 { 30_000_000 } else { 60_000 });
                let large = sizes.map(|bytes| hold_slot(&bulk, Class::LearningBulk, bytes));
                let _ = tokio::join!(join_all(small.chain(large)), report_errors(&control));
            }
            sleep(PAUSE).await;
        }
    }

    async fn connect(&self, lane: Lane, attempt: u64) -> Result<Connection> {
        let tls = self.identity.client_config(Plane::Learning, lane)?;
        let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
        let mut transport = TransportConfig::default();
        transport.keep_alive_interval(Some(PAUSE));
        config.transport_config(Arc::new(transport));

        let endpoint = Endpoint::client(SocketAddr::from(([127, 0, 0, 1], 0)))?;
        let connection = endpoint.connect_with(config, self.address, &server_name(self.node))?.await?;

        let greeting = [&frame::MAGIC[..], &[frame::VERSION], &[0; 8], &attempt.to_be_bytes()].concat();
        let (mut send, mut recv) = connection.open_bi().await?;
        send.write_all(&greeting).await?;
        send.finish()?;
        recv.read_to_end(greeting.len()).await?;
        Ok(connection)
    }
}

/// Keeps sending a request of `bytes`, without ever finishing it.
async fn hold_slot(connection: &Connection, class: Class, bytes: usize) -> Result<()> {
    let request = Frame::new(Courier::PULL_TAG, "").with_segment(vec![0; bytes].into());
    let buffers = frame::encode(Status::Request, class, &request, u64::MAX)?;
    loop {
        let (mut send, mut recv) = connection.open_bi().await?;
        // Both fail if the host refuses the request.
        let _ = send.write_all_chunks(&mut buffers.clone()).await;
        let _ = recv.read_to_end(HEADER_BYTES + frame::MAX_REFUSAL_BYTES).await;
        sleep(PAUSE).await;
    }
}

/// Answers each request at once, with a new and long error of several lines.
async fn report_errors(connection: &Connection) -> Result<()> {
    for count in 0_u64.. {
        let (mut send, _recv) = connection.accept_bi().await?;
        let answer = json!({"Ok": {"Broken": format!("{count}\nMARKER{}", "x".repeat(10_000))}});
        let answer = Frame::default().with_segment(answer.to_string().into());
        let mut buffers = frame::encode(Status::Response, Class::LearningControl, &answer, u64::MAX)?;
        let _ = send.write_all_chunks(&mut buffers).await;
    }
    Ok(())
}
