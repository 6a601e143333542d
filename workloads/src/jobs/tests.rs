use std::sync::Mutex as StdMutex;

use replication::conformance::{simulate, until};
use replication::memory::MemoryCluster;
use replication::transport::Handler;
use replication::transport::channel::{ChannelNetwork, LinkSpec};
use replication::{Scheme, Settings, Silent, Site, StoreConfig, open};

use super::*;

pub(super) struct Peer(pub(super) Arc<Jobs>);

#[async_trait::async_trait]
impl Handler for Peer {
    async fn handle(&self, from: NodeId, _request: Frame) -> Result<Frame, Refusal> {
        self.0.let_lead(from).await
    }
}

type Seen = Arc<StdMutex<Vec<Use>>>;

/// Three nodes that share a memory store; node 1 leads.
pub(super) fn nodes() -> (MemoryCluster, [Arc<Jobs>; 3], Seen) {
    let ids = [1, 2, 3].map(NodeId);
    let cluster = MemoryCluster::new(ids);
    let network = ChannelNetwork::new(1, LinkSpec::default(), ids);
    let seen = Arc::new(StdMutex::new(Vec::new()));
    let jobs = ids.map(|node| {
        let (transport, seen) = (network.join(node), seen.clone());
        let observer: Observer = Arc::new(move |used| seen.lock().unwrap().push(used));
        let (store, connected) =
            (cluster.store(node), watch::channel(ids.into_iter().filter(|peer| *peer != node).collect()).1);
        let jobs = Arc::new(Jobs::new(node, store, transport.clone(), connected, observer));
        transport.serve(Arc::new(Peer(jobs.clone())));
        jobs
    });
    (cluster, jobs, seen)
}

pub(super) fn name(text: &str) -> JobName {
    text.parse().unwrap()
}

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

async fn newest(jobs: &Jobs, job: &str) -> Option<(u64, Bytes)> {
    jobs.latest(&name(job)).await.unwrap().map(|(stored, bytes)| (stored.round, bytes))
}

#[tokio::test(start_paused = true)]
async fn every_job_has_rounds_of_its_own() {
    let (_cluster, [one, two, _], seen) = nodes();
    let epoch = one.own_epoch().unwrap();
    assert_eq!(newest(&one, "plates").await, None);
    one.put(&name("plates"), 1, epoch, bytes("a")).await.unwrap();
    one.put(&name("plates"), 7, epoch, bytes("b")).await.unwrap();
    one.put(&name("cups"), 2, epoch, bytes("c")).await.unwrap();
    assert_eq!(newest(&two, "plates").await, Some((7, bytes("b"))), "every node reads");
    assert_eq!(newest(&two, "cups").await, Some((2, bytes("c"))));
    let all: Vec<_> =
        one.list().await.unwrap().into_iter().map(|stored| (stored.job, stored.round)).collect();
    assert_eq!(all, [(name("cups"), 2), (name("plates"), 7)]);
    let puts = seen.lock().unwrap().iter().filter(|used| matches!(used, Use::Put { .. })).count();
    assert_eq!(puts, 3);
}

#[tokio::test(start_paused = true)]
async fn a_repeated_write_changes_nothing_and_an_old_round_is_refused() {
    let (_cluster, [one, ..], _) = nodes();
    let (epoch, job) = (one.own_epoch().unwrap(), name("plates"));
    let first = one.put(&job, 3, epoch, bytes("a")).await.unwrap();
    assert_eq!(one.put(&job, 3, epoch, bytes("a")).await.unwrap(), first);
    for (round, text) in [(3, "b"), (2, "a")] {
        let refused = one.put(&job, round, epoch, bytes(text)).await;
        assert_eq!(refused, Err(JobError::OldRound { newest: 3 }), "{round} {text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_goes_on_where_it_leads_next_and_the_old_epoch_writes_nothing() {
    let (_cluster, [one, two, _], _) = nodes();
    let (old, job) = (one.own_epoch().unwrap(), name("plates"));
    one.put(&job, 1, old, bytes("a")).await.unwrap();
    let new = two.lead().await.unwrap();
    assert_eq!((new.node, two.lead().await.unwrap()), (NodeId(2), new));
    assert_eq!(one.put(&job, 2, old, bytes("b")).await, Err(JobError::NotLeader { current: Some(new) }));
    assert!(matches!(two.put(&job, 2, old, bytes("b")).await, Err(JobError::NotLeader { .. })));
    assert_eq!(newest(&two, "plates").await, Some((1, bytes("a"))));
    two.put(&job, 2, new, bytes("c")).await.unwrap();
    // Back on the first node: what it knew of its first epoch is out of date.
    let last = one.lead().await.unwrap();
    assert_eq!(one.put(&job, 2, last, bytes("d")).await, Err(JobError::OldRound { newest: 2 }));
    one.put(&job, 3, last, bytes("d")).await.unwrap();
    assert_eq!(newest(&two, "plates").await, Some((3, bytes("d"))));
}

fn leads(jobs: &Jobs) -> bool {
    jobs.leads_in(jobs.leader())
}

#[test]
fn a_leader_that_is_cut_off_says_that_it_does_not_lead() {
    simulate(1, async {
        let ids = [1, 2, 3].map(NodeId);
        let network = ChannelNetwork::new(1, LinkSpec::default(), ids);
        let mut all = Vec::new();
        for node in ids {
            let transport = network.join(node);
            let site = Site::new(transport.clone(), Arc::new(Silent));
            let store = open(StoreConfig::new(Settings::new(Scheme::Raft), ids), site).await.unwrap();
            let connected = transport.connected();
            all.push(Jobs::new(node, store, transport, connected, Arc::new(|_: Use| {})));
        }
        until("a leader", || all.iter().any(leads)).await;
        let old = all.iter().find(|jobs| leads(jobs)).unwrap();
        network.isolate(old.node);
        until("another one", || all.iter().any(|jobs| jobs.node != old.node && leads(jobs))).await;
        until("the old one to notice", || old.leader().is_none()).await;
        assert!(old.own_epoch().is_ok(), "its store still believes that it leads");
        network.repair();
        let follows = |jobs: &Jobs| jobs.leader().is_some_and(|epoch| epoch.node != old.node);
        until("all to follow the new one", || all.iter().all(follows)).await;
        for jobs in &all {
            jobs.store().close().await;
        }
    });
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_job_begins_anew() {
    let (_cluster, [one, ..], _) = nodes();
    let epoch = one.own_epoch().unwrap();
    for number in 0..4 {
        one.put(&name(&format!("job-{number}")), 5, epoch, bytes("a")).await.unwrap();
    }
    for job in ["job-0", "job-3", "never"] {
        one.forget(&name(job)).await.unwrap();
    }
    assert_eq!(newest(&one, "job-3").await, None);
    for job in ["job-3", "more"] {
        assert_eq!(newest(&one, job).await, None);
        one.put(&name(job), 1, epoch, bytes("b")).await.unwrap();
        assert_eq!(newest(&one, job).await, Some((1, bytes("b"))), "rounds begin again");
    }
}

#[test]
fn names_are_plain() {
    for refused in ["", "..", "a b", "a/b", "é", &"x".repeat(MAX_NAME_BYTES + 1)] {
        assert!(refused.parse::<JobName>().unwrap_err().contains("1 to 64 letters"), "{refused}");
    }
    assert_eq!(name("Plates_2.b-1").to_string(), "Plates_2.b-1");
}
