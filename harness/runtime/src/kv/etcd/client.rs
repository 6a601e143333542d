//! A minimal etcd client with its own connection. It uses HTTP/2 without TLS and hand-written gRPC for the
//! three calls that a key-value store needs (`Range`, `Put` and `DeleteRange` of `etcdserverpb.KV`). The
//! client need not find the leader, because etcd members forward writes to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use prost::Message as _;
use replication::NodeId;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout_at};
use workloads::keyvalue::history::Ended;
use workloads::keyvalue::load::{KeyValueStore, Load};

use super::message::{KeyRequest, PutRequest, value_of};
use crate::kv::load::Target;

/// Delay after a failed call and between connection attempts.
const PAUSE: Duration = Duration::from_millis(20);
/// Size of gRPC's message prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// A connection to a member.
#[derive(Debug)]
pub(super) struct Connection {
    authority: SocketAddr,
    requests: h2::client::SendRequest<Bytes>,
}

impl Connection {
    pub(super) async fn open(authority: SocketAddr) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(authority).await?;
        stream.set_nodelay(true)?;
        let (requests, connection) = h2::client::handshake(stream).await?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection to etcd ended");
            }
        });
        Ok(Self { authority, requests })
    }

    /// Calls `method`, for example `KV/Range`, and returns the response message.
    pub(super) async fn call(&self, method: &str, message: &[u8]) -> anyhow::Result<Bytes> {
        let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
        framed.put_u8(0);
        framed.put_u32(u32::try_from(message.len())?);
        framed.put_slice(message);
        let request = http::Request::post(format!("http://{}/etcdserverpb.{method}", self.authority))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let mut requests = self.requests.clone().ready().await?;
        let (response, mut stream) = requests.send_request(request, false)?;
        stream.send_data(framed.freeze(), true)?;
        let response = response.await?;
        accepted(response.headers())?;
        let mut body = response.into_body();
        let mut answer = BytesMut::new();
        while let Some(chunk) = body.data().await {
            let chunk = chunk?;
            body.flow_control().release_capacity(chunk.len())?;
            answer.put_slice(&chunk);
        }
        if let Some(trailers) = body.trailers().await? {
            accepted(&trailers)?;
        }
        anyhow::ensure!(answer.len() >= PREFIX_BYTES, "the gRPC response has no message");
        answer.advance(PREFIX_BYTES);
        Ok(answer.freeze())
    }
}

/// An etcd client. It sends all calls to one member, and switches to the next member after a failed call.
#[derive(Debug)]
pub(crate) struct EtcdClient {
    members: Arc<[(NodeId, SocketAddr)]>,
    /// Index of the current member.
    at: usize,
    /// The connection to the current member. `None` after a failed call.
    connection: Option<Connection>,
    within: Duration,
    asked: u64,
}

impl EtcdClient {
    /// Connects to the member at index `at`.
    async fn connect(
        members: Arc<[(NodeId, SocketAddr)]>,
        at: usize,
        within: Duration,
    ) -> anyhow::Result<Self> {
        let connection = Some(Connection::open(members[at].1).await?);
        Ok(Self { members, at, connection, within, asked: 0 })
    }

    /// Calls `method` and returns the response message. The error says whether the call may have taken
    /// effect.
    async fn call(&mut self, method: &str, message: &[u8], until: Instant) -> Result<Bytes, Ended> {
        self.asked += 1;
        let mut sent = false;
        let answer = timeout_at(until, async {
            let connection = match self.connection.take() {
                Some(connection) => connection,
                None => {
                    self.at = (self.at + 1) % self.members.len();
                    Connection::open(self.members[self.at].1).await?
                }
            };
            sent = true;
            let answer = connection.call(method, message).await?;
            self.connection = Some(connection);
            anyhow::Ok(answer)
        });
        match answer.await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => tracing::debug!("{method}: {error:#}"),
            Err(_) => tracing::debug!("{method}: no answer in time"),
        }
        sleep(PAUSE).await;
        // A request that was sent may have been applied.
        Err(if sent { Ended::Unknown } else { Ended::Failed })
    }

    async fn write(&mut self, method: &str, message: Vec<u8>) -> Result<(), Ended> {
        let until = Instant::now() + self.within;
        self.call(method, &message, until).await.map(drop)
    }
}

/// Returns an error for any gRPC status other than success.
fn accepted(headers: &http::HeaderMap) -> anyhow::Result<()> {
    let refused = headers.get("grpc-status").is_some_and(|status| status != "0");
    let reason = headers.get("grpc-message").and_then(|message| message.to_str().ok());
    anyhow::ensure!(!refused, "etcd refused the request: {}", reason.unwrap_or("no reason given"));
    Ok(())
}

impl KeyValueStore for EtcdClient {
    async fn get(&mut self, key: &str) -> Result<Option<Bytes>, Ended> {
        let message = KeyRequest { key: key.into() }.encode_to_vec();
        let until = Instant::now() + self.within;
        loop {
            match self.call("KV/Range", &message, until).await {
                Ok(answer) => return Ok(value_of(&answer)),
                // A read has no side effects, so it is safe to retry on another member.
                Err(_) if Instant::now() < until => {}
                Err(_) => return Err(Ended::Failed),
            }
        }
    }

    async fn set(&mut self, key: &str, value: Bytes) -> Result<(), Ended> {
        let message = PutRequest { key: key.into(), value }.encode_to_vec();
        self.write("KV/Put", message).await
    }

    async fn delete(&mut self, key: &str) -> Result<(), Ended> {
        let message = KeyRequest { key: key.into() }.encode_to_vec();
        self.write("KV/DeleteRange", message).await
    }

    fn last_node(&self) -> u64 {
        self.members[self.at].0.0
    }

    fn requests(&self) -> u64 {
        self.asked
    }
}

/// The client addresses of an etcd cluster's members.
#[derive(Debug)]
pub(super) struct Members(pub(super) Vec<(NodeId, SocketAddr)>);

impl Target for Members {
    type Client = EtcdClient;

    async fn connect(&mut self, load: Load) -> anyhow::Result<Vec<EtcdClient>> {
        let within = Duration::from_nanos(load.operation_timeout_ns);
        let members: Arc<[(NodeId, SocketAddr)]> = Arc::from(self.0.as_slice());
        let mut clients = Vec::new();
        for at in (0..members.len()).cycle().take(load.clients as usize) {
            clients.push(loop {
                match EtcdClient::connect(members.clone(), at, within).await {
                    Ok(client) => break client,
                    Err(error) => tracing::debug!("member {} does not listen yet: {error:#}", members[at].0),
                }
                sleep(PAUSE).await;
            });
        }
        // Wait until etcd has elected a leader. A linearizable read succeeds only then.
        let first = clients.first_mut().context("the load has no clients")?;
        while first.get("any").await.is_err() {
            sleep(PAUSE).await;
        }
        first.asked = 0;
        Ok(clients)
    }

    /// Always returns an empty list, as if all members had converged, because the harness does not compare
    /// the contents of etcd members.
    async fn converged(&mut self, _: &[NodeId]) -> anyhow::Result<Vec<NodeId>> {
        Ok(Vec::new())
    }

    async fn close(&mut self) {}
}
