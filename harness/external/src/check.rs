//! Tests an adapter and its system against the protocol and the guarantees in `store.toml`, on three nodes at loopback
//! addresses. Nodes are killed with SIGKILL, which cannot show whether the system flushes its writes.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::try_join_all;
use replication::NodeId;
use replication::net::transport::identity;
use tokio::time::{Instant, sleep};

use crate::host::{Host, HostError, Peer, RETRY_PAUSE, Setup};
use crate::system::{Declared, System};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const LEASE: Duration = Duration::from_secs(2);
/// How long a request is repeated while the system is unavailable.
const TIMEOUT: Duration = Duration::from_secs(60);
const SIZES: [usize; 4] = [0, 248_024, 4_000_000, 1000];

/// The outcome of one property.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Holds,
    /// `store.toml` does not promise the property.
    NotPromised,
    /// What was observed instead.
    Violated(String),
}

/// Checks the properties in order and reports each verdict, until one is violated. Returns whether none was.
///
/// The nodes keep their data and their logs (`node-N.log`) in the empty folder `dir`, an absolute path. Poll this future
/// on the main thread; see [`Host::start`].
pub async fn run(system: &System, dir: &Path, mut report: impl FnMut(&str, &Verdict)) -> bool {
    let Declared { tolerates, failover, fencing, durable, .. } = system.manifest.guarantees;
    let mut cluster = Cluster::new(system, dir);
    let mut holds = true;

    macro_rules! check {
        ($($property:literal if $is_promised:expr => $method:ident,)*) => {$(
            if holds {
                let verdict = match $is_promised {
                    true => cluster.$method().await.map_or_else(Verdict::Violated, |()| Verdict::Holds),
                    false => Verdict::NotPromised,
                };
                holds = !matches!(verdict, Verdict::Violated(_));
                report($property, &verdict);
            }
        )*};
    }

    check! {
        "three nodes start and connect" if true => starts,
        "a new store has no checkpoint" if true => is_empty,
        "a renewed lease is exclusive, and all nodes see its holder" if true => lease_is_exclusive,
        "every node reads the last put" if true => puts_are_read_back,
        "an expired lease passes to another node, with a greater token" if failover => lease_expires,
        "a put with an outdated token is refused" if failover && fencing => outdated_puts_are_refused,
        "a checkpoint survives the loss of the node that wrote it" if tolerates.of(NODES.len()) > 0 => survives_a_loss,
        "a checkpoint survives a restart of all nodes" if durable => survives_a_restart,
    }

    for node in NODES {
        cluster.kill(node).await;
    }
    holds
}

type Checked<T = ()> = Result<T, String>;

fn ensure(holds: bool, observed: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(observed()) }
}

/// Repeats `attempt` until it returns a value. `awaited` names that value in the error.
async fn until<T>(
    awaited: &str,
    mut attempt: impl AsyncFnMut() -> Result<Option<T>, HostError>,
) -> Checked<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let cause = match attempt().await {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => String::new(),
            Err(HostError::Unavailable(reason)) => format!("; {reason}"),
            Err(HostError::Broken(reason)) => return Err(reason),
        };
        ensure(Instant::now() < deadline, || format!("waited {TIMEOUT:?} for {awaited}{cause}"))?;
        sleep(RETRY_PAUSE).await;
    }
}

/// Runs `work` while `host` renews the lease with `token`.
async fn renewing<T>(host: &Host, token: u64, work: impl Future<Output = T>) -> T {
    let renewals = async {
        loop {
            let _ = host.renew(token).await;
            sleep(LEASE / 8).await;
        }
    };
    tokio::select! {
        output = work => output,
        never = renewals => never,
    }
}

/// Returns a record, and `size` bytes that differ for every `number`.
fn checkpoint(number: u64, size: usize) -> (String, Vec<u8>) {
    let byte = |at: usize| {
        ((at as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_mul(2 * number + 1) >> 56) as u8
    };
    (format!("{{\"put\": {number}, \"note\": \"größe \\\\ {size}\"}}"), (0..size).map(byte).collect())
}

struct Cluster<'a> {
    system: &'a System,
    dir: PathBuf,
    peers: Vec<Peer>,
    secret: String,
    hosts: BTreeMap<NodeId, Host>,
    /// The node that acquired the lease last, and its token.
    holder: (NodeId, u64),
    /// The holder before that.
    previous: (NodeId, u64),
    puts: u64,
    acknowledged: Option<(String, Vec<u8>)>,
}

impl<'a> Cluster<'a> {
    fn new(system: &'a System, dir: &Path) -> Self {
        // Addresses that follow from the process id let several checks run at once.
        let [.., high, low] = std::process::id().to_be_bytes();
        let peer =
            |node: NodeId| Peer { node, address: Ipv4Addr::new(127, high | 0x80, low, 10 + node.0 as u8) };
        let holder = (NODES[0], 0);
        Self {
            system,
            dir: dir.into(),
            peers: NODES.map(peer).into(),
            secret: String::new(),
            hosts: BTreeMap::new(),
            holder,
            previous: holder,
            puts: 0,
            acknowledged: None,
        }
    }

    async fn start(&mut self, nodes: &[NodeId]) -> Checked {
        for &node in nodes {
            let setup = Setup {
                node,
                nodes: self.peers.clone(),
                dir: self.dir.join(format!("node-{node}")),
                shared_dir: self.dir.join("shared"),
                secret: self.secret.clone(),
                tuning: crate::Tuning::default(),
                checkpoint_bytes: SIZES.into_iter().max().unwrap_or(0) as u64,
                log: Some(self.dir.join(format!("node-{node}.log"))),
            };
            self.hosts
                .insert(node, Host::start(self.system, setup).await.map_err(|error| error.to_string())?);
        }
        let connected = try_join_all(nodes.iter().map(|node| self.hosts[node].connect())).await;
        connected.map(drop).map_err(|error| error.to_string())
    }

    async fn kill(&mut self, node: NodeId) {
        if let Some(host) = self.hosts.remove(&node) {
            host.kill().await;
        }
    }

    /// Waits until `node` acquires the lease, and checks that its token is the greatest so far.
    async fn acquire(&mut self, node: NodeId) -> Checked {
        let attempt = async || {
            let lease = self.hosts[&node].acquire().await?;
            Ok(lease.epoch().filter(|_| lease.acquired))
        };
        let token = until(&format!("node {node} to get the lease"), attempt).await?.counter;
        let last = self.holder.1;
        ensure(token > last, || {
            format!("node {node} got the token {token}, which is not greater than {last}")
        })?;
        self.previous = std::mem::replace(&mut self.holder, (node, token));
        Ok(())
    }

    /// Stores a new checkpoint through the holder of the lease, which acquires it again if it has expired.
    async fn put(&mut self, size: usize) -> Checked {
        self.puts += 1;
        let (record, bytes) = checkpoint(self.puts, size);
        for _ in 0..3 {
            let host = &self.hosts[&self.holder.0];
            let token = self.holder.1;
            let attempt = async || host.put(token, &record, bytes.clone()).await.map(Some);
            if renewing(host, token, until("a put", attempt)).await? {
                self.acknowledged = Some((record, bytes));
                return Ok(());
            }
            self.acquire(self.holder.0).await?;
        }
        Err(format!("three puts of {size} bytes were refused, each with a new lease"))
    }

    /// Checks that every running node reads the last acknowledged put.
    async fn read(&self) -> Checked {
        let show = |found: &Option<(String, Vec<u8>)>| match found {
            Some((record, bytes)) => format!("{} bytes with the record {record}", bytes.len()),
            None => "no checkpoint".into(),
        };
        for (node, host) in &self.hosts {
            let found =
                until(&format!("a read on node {node}"), async || host.latest().await.map(Some)).await?;
            let seen = show(&found);
            let expected = show(&self.acknowledged);
            ensure(seen == expected, || format!("node {node} read {seen}, instead of {expected}"))?;
            ensure(found == self.acknowledged, || format!("node {node} read other bytes than were stored"))?;
        }
        Ok(())
    }

    async fn starts(&mut self) -> Checked {
        for (Peer { address, .. }, port) in
            self.peers.iter().flat_map(|peer| self.ports().map(move |port| (peer, port)))
        {
            TcpListener::bind((*address, port))
                .map_err(|error| format!("cannot use {address}:{port}: {error}"))?;
        }
        let secret = identity::secret().map_err(|error| error.to_string())?;
        self.secret = secret.iter().map(|byte| format!("{byte:02x}")).collect();
        self.start(&NODES).await
    }

    fn ports(&self) -> impl Iterator<Item = u16> {
        self.system.manifest.ports.values().copied()
    }

    async fn is_empty(&mut self) -> Checked {
        self.read().await
    }

    async fn lease_is_exclusive(&mut self) -> Checked {
        self.acquire(NODES[0]).await?;
        let (holder, token) = self.holder;
        let ends_at = Instant::now() + 2 * LEASE;
        let rivals = async {
            while Instant::now() < ends_at {
                for node in &NODES[1..] {
                    let ask = async || {
                        Ok(Some(self.hosts[node].acquire().await?).filter(|it| it.epoch().is_some()))
                    };
                    let seen = until(&format!("node {node} to see the holder"), ask).await?.epoch();
                    let seen = seen.map(|epoch| (epoch.node, epoch.counter)).unwrap_or_default();
                    ensure(seen == (holder, token), || {
                        let (other, its_token) = seen;
                        format!(
                            "node {holder} holds token {token}, but node {node} reports node {other} with {its_token}"
                        )
                    })?;
                }
                sleep(RETRY_PAUSE).await;
            }
            Ok(())
        };
        renewing(&self.hosts[&holder], token, rivals).await
    }

    async fn puts_are_read_back(&mut self) -> Checked {
        for size in SIZES {
            self.put(size).await?;
            renewing(&self.hosts[&self.holder.0], self.holder.1, self.read()).await?;
        }
        Ok(())
    }

    async fn lease_expires(&mut self) -> Checked {
        self.acquire(NODES[1]).await?;
        let (node, token) = self.previous;
        let held = until("a renewal", async || self.hosts[&node].renew(token).await.map(Some)).await?;
        ensure(!held, || {
            format!("node {node} renewed the lease with token {token} after another node had acquired it")
        })
    }

    /// The successor has not written yet, so a system that compares tokens only among puts fails.
    async fn outdated_puts_are_refused(&mut self) -> Checked {
        let (node, token) = self.previous;
        let (record, bytes) = checkpoint(0, 1000);
        let attempt = async || self.hosts[&node].put(token, &record, bytes.clone()).await.map(Some);
        let stored = until("the refusal of a put", attempt).await?;
        ensure(!stored, || {
            format!("a put with token {token} was stored after token {} had been granted", self.holder.1)
        })?;
        self.read().await
    }

    async fn survives_a_loss(&mut self) -> Checked {
        self.put(SIZES[1]).await?;
        let writer = self.holder.0;
        self.kill(writer).await;
        self.read().await?;
        if self.system.manifest.guarantees.failover {
            self.acquire(NODES[2]).await?;
            self.put(SIZES[1]).await?;
        }
        self.start(&[writer]).await?;
        self.read().await
    }

    async fn survives_a_restart(&mut self) -> Checked {
        for node in NODES {
            self.kill(node).await;
        }
        self.start(&NODES).await?;
        self.read().await?;
        self.acquire(NODES[0]).await?;
        self.put(SIZES[1]).await?;
        self.read().await
    }
}
