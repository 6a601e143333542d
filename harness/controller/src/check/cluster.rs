//! The running nodes, their lease, and the checkpoints that a read may return.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use external::{Declared, Host, HostError, Setup, System, Tuning};
use futures_util::future::{join_all, select_all, try_join_all};
use replication::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use transport::identity;

use super::testbed::Testbed;

/// The lease of the default [`Tuning`].
pub(super) const LEASE: Duration = Duration::from_secs(2);
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);
pub(super) const LARGEST_BYTES: usize = 4_000_000;
/// How long a request is repeated while the system is unavailable. Garage needs over a minute to give up on a
/// silent node.
const TIMEOUT: Duration = Duration::from_secs(180);

/// What the system did instead of keeping a promise. Any other error is a failure of the check itself.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Violation(String);

impl From<HostError> for Violation {
    fn from(error: HostError) -> Self {
        Self(error.to_string())
    }
}

pub(super) fn expect(holds: bool, observed: impl FnOnce() -> String) -> Result<()> {
    if holds { Ok(()) } else { bail!(Violation(observed())) }
}

/// Repeats `attempt` until it returns a value. `awaited` names that value in the error.
pub(super) async fn until<T>(
    awaited: &str,
    mut attempt: impl AsyncFnMut() -> Result<Option<T>, HostError>,
) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let cause = match attempt().await {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => String::new(),
            Err(HostError::Unavailable(reason)) => format!("; {reason}"),
            Err(HostError::Broken(reason)) => bail!(Violation(reason)),
        };
        expect(Instant::now() < deadline, || format!("waited {TIMEOUT:?} for {awaited}{cause}"))?;
        sleep(RETRY_PAUSE).await;
    }
}

/// The content of one put.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Checkpoint {
    number: usize,
    record: String,
    bytes: Arc<[u8]>,
}

impl Checkpoint {
    /// The bytes are random, so that neither compression nor deduplication shortens a slow put.
    fn random(number: usize, size_bytes: usize) -> Self {
        let mut bytes = vec![0; size_bytes];
        rand::fill(&mut bytes[..]);
        let record = format!("{{\"put\": {number}, \"note\": \"größe \\\\ {size_bytes}\"}}");
        Self { number, record, bytes: bytes.into() }
    }

    pub(super) async fn put(&self, host: &Host, token: u64) -> Result<bool, HostError> {
        host.put(token, &self.record, self.bytes.clone()).await
    }
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "put {}", self.number)
    }
}

/// A node that has acquired the lease.
#[derive(Clone, Copy)]
pub(super) struct Holder {
    pub(super) node: NodeId,
    pub(super) token: u64,
}

/// A put that runs while a fault strikes.
pub(super) struct PendingPut {
    pub(super) writer: NodeId,
    pub(super) checkpoint: Checkpoint,
    response: JoinSet<Result<bool, HostError>>,
    is_acknowledged: bool,
}

impl PendingPut {
    /// Waits up to `patience` for the response, and returns whether the put is acknowledged.
    pub(super) async fn wait(&mut self, patience: Duration) -> bool {
        let response = timeout(patience, self.response.join_next()).await;
        self.is_acknowledged |= matches!(response, Ok(Some(Ok(Ok(true)))));
        self.is_acknowledged
    }
}

pub(super) struct Cluster<'a> {
    system: &'a System,
    pub(super) testbed: &'a Testbed,
    secret: String,
    hosts: BTreeMap<NodeId, Arc<Host>>,
    /// The node that is cut off. It is not asked for the lease or for reads.
    isolated: Option<NodeId>,
    /// The holder whose lease is being renewed.
    holder: Option<Holder>,
    renewals: JoinSet<()>,
    greatest_token: u64,
    /// All puts, of which the first has the number 1.
    puts: Vec<Checkpoint>,
    /// The number of the last acknowledged put, or 0. A read may return this put or a later one.
    acknowledged: usize,
}

impl<'a> Cluster<'a> {
    pub(super) fn new(system: &'a System, testbed: &'a Testbed) -> Result<Self> {
        Ok(Self {
            system,
            testbed,
            secret: identity::secret()?.iter().map(|byte| format!("{byte:02x}")).collect(),
            hosts: BTreeMap::new(),
            isolated: None,
            holder: None,
            renewals: JoinSet::new(),
            greatest_token: 0,
            puts: Vec::new(),
            acknowledged: 0,
        })
    }

    pub(super) fn guarantees(&self) -> Declared {
        self.system.guarantees()
    }

    pub(super) fn host(&self, node: NodeId) -> &Host {
        &self.hosts[&node]
    }

    fn reachable(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().filter(|node| Some(*node) != self.isolated).collect()
    }

    pub(super) async fn start(&mut self, nodes: &[NodeId]) -> Result<()> {
        for &node in nodes {
            let setup = Setup {
                node,
                nodes: self.testbed.peers(),
                dir: self.testbed.node_dir(node),
                shared_dir: self.testbed.shared_dir(),
                secret: self.secret.clone(),
                tuning: Tuning::default(),
                checkpoint_bytes: LARGEST_BYTES as u64,
                log: Some(self.testbed.node_dir(node).with_extension("log")),
            };
            self.testbed.enter(node)?;
            let host = Host::start(self.system, setup).await.map_err(Violation::from)?;
            self.hosts.insert(node, Arc::new(host));
        }
        try_join_all(nodes.iter().map(|node| self.host(*node).connect())).await.map_err(Violation::from)?;
        Ok(())
    }

    /// Kills `nodes` at the same time.
    pub(super) async fn kill(&mut self, nodes: &[NodeId]) {
        let hosts: Vec<_> = nodes.iter().filter_map(|node| self.hosts.remove(node)).collect();
        join_all(hosts.iter().map(|host| host.kill())).await;
        if self.holder.is_some_and(|holder| nodes.contains(&holder.node)) {
            self.stop_renewing();
        }
    }

    pub(super) fn isolate(&mut self, node: NodeId) -> Result<()> {
        self.isolated = Some(node);
        self.testbed.isolate(node)
    }

    pub(super) fn heal(&mut self) -> Result<()> {
        self.isolated = None;
        self.testbed.heal()
    }

    fn stop_renewing(&mut self) {
        self.holder = None;
        self.renewals = JoinSet::new();
    }

    /// Lets the lease expire, waits until one of `candidates` acquires it, and renews it from then on.
    pub(super) async fn pass_lease(&mut self, candidates: &[NodeId]) -> Result<Holder> {
        self.stop_renewing();
        let campaigns = candidates.iter().map(|node| Box::pin(self.campaign(*node)));
        let holder = select_all(campaigns).await.0?;

        let Holder { node, token } = holder;
        let last = std::mem::replace(&mut self.greatest_token, token);
        expect(token > last, || {
            format!("node {node} got the token {token}, which is not greater than {last}")
        })?;

        let host = self.hosts[&node].clone();
        self.renewals.spawn(async move {
            loop {
                let _ = host.renew(token).await;
                sleep(LEASE / 8).await;
            }
        });
        self.holder = Some(holder);
        Ok(holder)
    }

    async fn campaign(&self, node: NodeId) -> Result<Holder> {
        let attempt = async || {
            let lease = self.host(node).acquire().await?;
            Ok(lease.epoch().filter(|_| lease.acquired))
        };
        let epoch = until("a node to get the lease", attempt).await?;
        Ok(Holder { node, token: epoch.counter })
    }

    /// Returns the holder of the lease. If there is none, all reachable nodes compete for it, as in a run.
    pub(super) async fn holder(&mut self) -> Result<Holder> {
        match self.holder {
            Some(holder) => Ok(holder),
            None => self.pass_lease(&self.reachable()).await,
        }
    }

    /// Returns the content of the next put.
    pub(super) fn next_checkpoint(&mut self, size_bytes: usize) -> Checkpoint {
        let checkpoint = Checkpoint::random(self.puts.len() + 1, size_bytes);
        self.puts.push(checkpoint.clone());
        checkpoint
    }

    /// Stores a new checkpoint. Returns its writer as soon as it is acknowledged.
    pub(super) async fn put(&mut self, size_bytes: usize) -> Result<Holder> {
        let checkpoint = self.next_checkpoint(size_bytes);
        for _ in 0..3 {
            let holder = self.holder().await?;
            let attempt = async || checkpoint.put(self.host(holder.node), holder.token).await.map(Some);
            if until("a put", attempt).await? {
                self.acknowledged = checkpoint.number;
                return Ok(holder);
            }
            self.stop_renewing();
        }
        bail!(Violation(format!("three puts of {size_bytes} bytes were refused, each with a new lease")))
    }

    /// Starts one attempt to store a new checkpoint.
    pub(super) fn begin_put(&mut self, holder: Holder, size_bytes: usize) -> PendingPut {
        let checkpoint = self.next_checkpoint(size_bytes);
        let host = self.hosts[&holder.node].clone();
        let sent = checkpoint.clone();
        let mut response = JoinSet::new();
        response.spawn(async move { sent.put(&host, holder.token).await });
        PendingPut { writer: holder.node, checkpoint, response, is_acknowledged: false }
    }

    /// Waits up to `patience` for `put`. If it is acknowledged, later reads must reflect that.
    pub(super) async fn finish_put(&mut self, put: &mut PendingPut, patience: Duration) {
        if put.wait(patience).await {
            self.acknowledged = self.acknowledged.max(put.checkpoint.number);
        }
    }

    /// Checks that `node` has read the last acknowledged put or a later one, intact, and returns it.
    pub(super) fn verify(&self, node: NodeId, read: Option<(String, Vec<u8>)>) -> Result<Option<Checkpoint>> {
        let acknowledged = self.acknowledged;
        let outdated = |seen: &dyn fmt::Display| {
            format!("node {node} read {seen}, although put {acknowledged} was acknowledged")
        };
        let Some((record, bytes)) = read else {
            return expect(acknowledged == 0, || outdated(&"no checkpoint")).map(|()| None);
        };
        let Some(put) = self.puts.iter().find(|put| put.record == record) else {
            bail!(Violation(format!("node {node} read a record that was never stored: {record}")));
        };
        expect(put.number >= acknowledged, || outdated(put))?;
        expect(*put.bytes == *bytes, || format!("node {node} read other bytes than were stored by {put}"))?;
        Ok(Some(put.clone()))
    }

    /// Reads on `node`, and [verifies](Self::verify) the result.
    pub(super) async fn read(&self, node: NodeId) -> Result<Option<Checkpoint>> {
        let attempt = async || self.host(node).latest().await.map(Some);
        self.verify(node, until(&format!("a read on node {node}"), attempt).await?)
    }

    /// Reads on every reachable node.
    pub(super) async fn read_everywhere(&self) -> Result<()> {
        for node in self.reachable() {
            self.read(node).await?;
        }
        Ok(())
    }
}
