//! The backend `external`. The holder of the system's lease is the aggregator, and the lease's token is the counter
//! of its epoch. The system keeps only the newest checkpoint of the global model.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use replication::backend::{Options, Rules};
use replication::blobs::PinnedBlob;
use replication::config::{CommonOptions, Conditions, Config, ConfigError, Description, StorageMedium};
use replication::event::StoreEvent;
use replication::net::wire;
use replication::protocol::{
    Acknowledged, Context, Membership, Opening, Protocol, Quorum, QuorumRule, Replicas, Retained,
};
use replication::store::refill::Refill;
use replication::{
    Blob, Checkpoint, Epoch, Guarantee, Guarantees, NodeId, Query, Receipt, Record, Slot, Status, StoreError,
};
use serde::{Deserialize, Serialize};
use support::duration::exact_ms;
use tokio::sync::{OnceCell, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use transport::{Frame, Refusal};

use crate::host::{Host, HostError};
use crate::polling::Polling;
use crate::system::{Declared, Share, System, Tolerance};

/// How often the holder renews a lease within its duration. The other nodes ask for it equally often.
const RENEWALS_PER_LEASE: u32 = 8;

/// The options of the backend that stores checkpoints in an external system.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct External {
    pub system: System,
    /// The running adapter. Each node sets it before it opens its store.
    #[serde(skip)]
    pub host: Option<Arc<Host>>,
}

replication::register!(External);

impl External {
    fn declared(&self) -> Declared {
        self.system.manifest.guarantees
    }
}

impl Options for External {
    const DESCRIPTION: Description = Description {
        medium: StorageMedium::Disk,
        is_external: true,
        ..Description::new("external", "An external system, through an adapter.")
    };

    fn defaults(_common: &CommonOptions, _conditions: &Conditions) -> Self {
        Self::default()
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        Box::pin(Node::start(self.clone(), context))
    }

    fn refill(&self, _config: Config) -> Option<Box<dyn Refill>> {
        None
    }
}

impl Rules for External {
    fn detection_ns(&self, common: &CommonOptions) -> (u64, u64) {
        if self.declared().failover {
            (common.election_timeout.lo_ns(), common.election_timeout.hi_ns())
        } else {
            (0, 0)
        }
    }

    fn describe(&self, common: &CommonOptions) -> String {
        let lease = exact_ms(common.election_timeout.hi_ns());
        let election = if self.declared().failover {
            format!("{}, lease {lease}", common.timers())
        } else {
            "node 1 is the aggregator; no failover".into()
        };
        format!("{election} ({})", self.system.about())
    }

    fn quorum<'a>(&self, membership: &'a Membership) -> Quorum<'a> {
        let of = &membership.members;
        let lowest = membership.lowest();
        if !self.declared().failover && !lowest.iter().all(|node| membership.lives(*node)) {
            return Quorum { of: lowest, what: "nodes", needed: 1, why: QuorumRule::Aggregator };
        }
        let needed = of.len() - self.declared().tolerated_losses(of.len());
        Quorum { of, what: "nodes", needed, why: QuorumRule::Majority }
    }

    /// Where the system keeps its copies is not visible. Only the aggregator reports the checkpoint.
    fn replicas(&self, _membership: &Membership) -> Replicas {
        Replicas::AnyOf(1)
    }

    fn is_partition_safe(&self, _nodes: u64) -> bool {
        self.declared().partition_safe
    }
}

/// One period in which this node holds the lease.
struct Term {
    epoch: Epoch,
    /// Set once the system's newest checkpoint has replaced this node's own.
    loaded: OnceCell<()>,
    /// Held until the adapter has answered a put, so that a cancelled put cannot overtake a later one.
    writing: Arc<tokio::sync::Mutex<()>>,
}

struct Node {
    options: External,
    host: Arc<Host>,
    context: Context,
    leader: watch::Sender<Option<Epoch>>,
    term: Mutex<Option<Arc<Term>>>,
    retained: Mutex<Retained>,
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "external ({})", self.options.system.name())
    }
}

impl Node {
    async fn start(options: External, context: Context) -> Result<Arc<dyn Protocol>, ConfigError> {
        let reason = "the adapter was not started".into();
        let host = options.host.clone().ok_or(ConfigError::Library { library: "external", reason })?;
        let (retained, _) = Retained::open(&context, "external").await?;
        let node = Arc::new(Self {
            options,
            host,
            context,
            leader: watch::Sender::default(),
            term: Mutex::default(),
            retained: retained.into(),
        });
        let running = node.clone();
        node.context.spawn(async move {
            tokio::select! {
                reason = running.host.failure() => running.context.supervisor.fail(&reason),
                () = running.campaign() => {}
            }
        });
        Ok(node)
    }

    fn renewal_interval(&self) -> Duration {
        self.host.lease() / RENEWALS_PER_LEASE
    }

    /// Keeps asking for the lease, and so also learns who holds it.
    async fn campaign(&self) {
        let local = self.context.local();
        let mut newest = None::<Epoch>;
        let mut confirmed_at = Instant::now();
        let mut polling = Polling::new(self.renewal_interval());
        let mut last_error = None;
        loop {
            let asked_at = Instant::now();
            let answer = self.host.acquire().await;
            let next_at = match &answer {
                Ok(lease) => polling.answered(asked_at, lease.epoch().is_some(), Instant::now()),
                Err(_) => polling.failed(Instant::now()),
            };

            match &answer {
                Ok(lease) => match lease.epoch() {
                    // A lease with an outdated token is left to expire, because its epoch has been used.
                    Some(epoch) if lease.acquired && newest.is_none_or(|old| epoch.counter > old.counter) => {
                        if let Some(old) = newest.replace(epoch).filter(|old| old.node != local) {
                            self.context.report_suspicion(Some(old), confirmed_at.elapsed());
                        }
                        let waited_ns = polling.available_for(asked_at).as_nanos() as u64;
                        self.context.observer.observe(StoreEvent::LeaseAcquired { epoch, waited_ns });
                        self.lead(epoch, asked_at).await;
                        polling = Polling::new(self.renewal_interval());
                    }
                    Some(epoch) if epoch.node != local && Some(epoch) >= newest => {
                        newest = Some(epoch);
                        confirmed_at = Instant::now();
                        self.context.publish_leader(&self.leader, epoch);
                    }
                    _ => {}
                },
                Err(error) if last_error.as_ref() == Some(error) => {}
                Err(error) => tracing::info!(%error, "the lease is unknown"),
            }
            last_error = answer.err();

            if confirmed_at.elapsed() > self.host.lease() {
                self.context.clear_leader(&self.leader);
            }
            sleep_until(next_at).await;
        }
    }

    /// Leads `epoch` until its lease, which was requested at `asked_at`, is lost or may have expired.
    async fn lead(&self, epoch: Epoch, mut asked_at: Instant) {
        *self.term.lock() = Some(Arc::new(Term { epoch, loaded: OnceCell::new(), writing: Arc::default() }));
        self.context.publish_leader(&self.leader, epoch);
        // Without failover nobody else can get the lease, so it cannot expire.
        let lease = if self.options.declared().failover { self.host.lease() } else { NEVER };

        let mut expires_at = asked_at + lease;
        loop {
            sleep_until(asked_at + self.renewal_interval()).await;
            asked_at = Instant::now();
            match timeout_at(expires_at, self.host.renew(epoch.counter)).await {
                Ok(Ok(true)) => expires_at = asked_at + lease,
                Ok(Err(error)) if asked_at < expires_at => {
                    tracing::info!(%error, "the lease was not renewed")
                }
                _ => break,
            }
        }
        *self.term.lock() = None;
        self.context.clear_leader(&self.leader);
    }

    fn term(&self) -> Option<Arc<Term>> {
        self.term.lock().clone()
    }

    /// Awaits a transfer of the system. The store cannot see it advance, so the adapter's timeout applies instead.
    async fn transfer<T>(&self, transfer: impl Future<Output = T>) -> T {
        let keep_waiting = async {
            loop {
                sleep(Duration::from_secs(1)).await;
                self.context.timers.record_remote_progress();
            }
        };
        tokio::select! {
            output = transfer => output,
            never = keep_waiting => never,
        }
    }

    /// Replaces what this node remembers from earlier terms by the system's newest checkpoint, once per term.
    async fn load(&self, term: &Term) -> Result<(), StoreError> {
        let load = async || {
            let mut records = Acknowledged::new(Retained::capacity(1));
            let mut _pinned = None;
            if let Some((record, bytes)) =
                self.transfer(self.host.latest()).await.map_err(StoreError::unavailable)?
            {
                let (record, blob) = self.verify(&record, bytes).await.map_err(StoreError::unavailable)?;
                _pinned = Some(self.context.blobs().import(&blob).await?);
                records.insert(record);
            }
            self.retained.lock().replace(records);
            Ok(())
        };
        term.loaded.get_or_try_init(load).await.copied()
    }

    async fn verify(&self, record: &str, bytes: Vec<u8>) -> Result<(Record, Blob), HostError> {
        let record: Record =
            serde_json::from_str(record).map_err(|_| self.host.reject("a record that was never stored"))?;
        let digest = record.digest;
        let blob = tokio::task::spawn_blocking(move || Blob::verified(digest, bytes.into())).await;
        Ok((
            record,
            blob.ok().flatten().ok_or_else(|| self.host.reject("bytes that do not match their record"))?,
        ))
    }

    async fn read_as_leader(
        &self,
        term: &Term,
        query: Query,
    ) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        self.load(term).await?;
        self.retained.lock().read(query)
    }
}

/// Longer than any run.
const NEVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

#[async_trait]
impl Protocol for Node {
    fn leader(&self) -> watch::Receiver<Option<Epoch>> {
        self.leader.subscribe()
    }

    async fn propose(&self, checkpoint: &Checkpoint<PinnedBlob>) -> Result<Receipt, StoreError> {
        let id = checkpoint.id();
        if id.slot != Slot::Global {
            return Err(StoreError::unavailable("an external system stores only the global model"));
        }

        let ended = || StoreError::unavailable(format!("the lease of epoch {} has ended", id.epoch));
        let term = self.term().filter(|term| term.epoch == id.epoch).ok_or_else(ended)?;
        self.load(&term).await?;
        let writing = self.transfer(term.writing.clone().lock_owned()).await;
        if self.retained.lock().begin(checkpoint.record())? {
            let record = serde_json::to_string(checkpoint.record()).expect("a record is plain data");
            let bytes = checkpoint.blob().load().await?.bytes().clone();
            let host = self.host.clone();
            let (respond, response) = oneshot::channel();
            let observer = self.context.observer.clone();
            self.context.spawn(async move {
                // An aggregator stops waiting when its lease ends, which must not hide a system that does not fence.
                if let Err(Ok(true)) = respond.send(host.put(id.epoch.counter, &record, bytes).await) {
                    observer.observe(StoreEvent::AcknowledgedLate { id });
                }
                drop(writing);
            });
            if !self.transfer(response).await.map_err(|_| ended())?.map_err(StoreError::unavailable)? {
                return Err(ended());
            }
            self.retained.lock().acknowledge(id);
        }
        let guarantee = self.guarantees().acknowledged;
        let replicas = vec![self.context.local()];
        Ok(Receipt { id, digest: checkpoint.digest(), guarantee, replicas })
    }

    fn records(&self) -> Vec<Record> {
        self.retained.lock().records()
    }

    async fn read(&self, query: Query) -> Result<Option<Checkpoint<PinnedBlob>>, StoreError> {
        match self.term() {
            Some(term) => self.read_as_leader(&term, query).await,
            None => self.context.read_from_leader(self.leader(), query).await,
        }
    }

    async fn transfer_leadership(&self, _epoch: Epoch, _to: Option<NodeId>) -> Result<Epoch, StoreError> {
        Err(StoreError::unavailable("the lease of an external system cannot be transferred"))
    }

    async fn handle(&self, _from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match (request.tag, self.term()) {
            (wire::READ, Some(term)) => {
                Context::answer_read(self.read_as_leader(&term, wire::decode(&request.head)?).await)
            }
            (tag, _) => Err(Refusal(format!("unexpected message {tag}"))),
        }
    }

    fn guarantees(&self) -> Guarantees {
        let declared = self.options.declared();
        let Declared { tolerates, failover, fencing, partition_safe, durable, .. } = declared;
        let nodes = self.context.config.nodes.len();
        let linear = fencing && partition_safe;
        let replicas = declared.replicas(nodes) as u32;
        let tolerated_losses = declared.tolerated_losses(nodes) as u32;
        let (acknowledged, quorum) = match tolerates {
            Tolerance::Share(Share::Minority) if linear => {
                (Guarantee::Majority { of: replicas }, replicas - tolerated_losses)
            }
            _ => (Guarantee::Replicas { replicas: tolerated_losses + 1 }, tolerated_losses + 1),
        };
        Guarantees {
            acknowledged,
            quorum,
            replicas: None,
            tolerated_losses,
            linear,
            minority_refuses: partition_safe,
            fails_over: failover,
            survives_full_restart: durable,
            reuses_chunks: false,
            in_order: true,
        }
    }

    fn status(&self) -> Status {
        Status {
            held: self.retained.lock().held(),
            knows_all_records: self.term().is_some(),
            ..Status::default()
        }
    }

    async fn close(&self) {
        self.host.kill().await;
    }
}
