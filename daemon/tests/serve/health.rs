//! Tests hosts that cannot store checkpoints, with every backend, in simulated time.

use std::time::Duration;

use checkpoint_store::Error;
use checkpoint_store::jobs::{Fence, LeaseState, Terms};
use futures_util::{StreamExt as _, stream};
use replication::NodeId;
use replication::testkit::conformance::{parameters, simulate};
use storage::DiskFault;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::{BOUND, Cluster, RETRY_PAUSE, STORES, job};
use crate::leases::{Trainer, on_every_store};

/// The time within which a host must give up its leadership and its leases.
const LIMIT: Duration = Duration::from_secs(15);
const SLOW_FLUSH: Duration = Duration::from_secs(2);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(6);

/// More than one chunk, so its upload writes to the chunk file.
const CHUNKED_BYTES: usize = 300_000;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Disk(DiskFault),
    /// Incoming packets are dropped, as by a firewall.
    ReplicationPort,
    LearningPort,
}

impl Fault {
    fn inject(self, cluster: &Cluster, node: NodeId) {
        match self {
            Self::Disk(fault) => cluster.host(node).disk.clone().set_fault(Some(fault)),
            Self::ReplicationPort => cluster.planes[0].omit(node, false, true),
            Self::LearningPort => cluster.planes[1].omit(node, true, true),
        }
    }

    fn message(self) -> &'static str {
        match self {
            Self::Disk(DiskFault::Failed) => "Input/output error",
            Self::Disk(DiskFault::ReadOnly) => "Read-only file system",
            Self::Disk(DiskFault::Hung | DiskFault::Busy | DiskFault::Slow(_)) => "does not respond",
            Self::ReplicationPort => "replication port",
            Self::LearningPort => "learning port",
        }
    }
}

/// Repairs all faults, and restarts the hosts that have exited.
fn repair(cluster: &Cluster) {
    for node in &cluster.nodes {
        let disk = cluster.host(*node).disk.clone();
        disk.set_fault(None);
    }
    cluster.network(|plane| plane.repair());
    cluster.start_all();
}

fn state(trainer: &Trainer) -> LeaseState {
    trainer.claim.state.borrow().clone()
}

/// Repeats a put of a chunked checkpoint until it succeeds or the lease has ended.
fn keep_putting(trainer: &Trainer, token: u64) {
    let jobs = trainer.jobs.clone();
    tokio::spawn(async move {
        let bytes = parameters(2, CHUNKED_BYTES);
        while let Err(Error::Unavailable(_)) = jobs.put(&job(), 2, Fence::Lease(token), bytes.clone()).await {
            sleep(RETRY_PAUSE).await;
        }
    });
}

/// Injects `fault` on the host of a lease holder, which leads or follows, and is idle or writes.
fn gives_up_leadership_and_leases(fault: Fault) {
    for (leads, writes) in [(true, false), (true, true), (false, false), (false, true)] {
        println!("leads: {leads}, writes: {writes}");
        on_every_store(async |cluster, [leader, one, two]| {
            let node = if leads { leader } else { one };
            let mut holder = Trainer::on(cluster, node).await;
            let token = holder.token().await;
            let mut standby = Trainer::on(cluster, two).await;
            let begun = Instant::now();
            fault.inject(cluster, node);
            if writes {
                keep_putting(&holder, token);
            }
            sleep_until(begun + LIMIT).await;
            let problem = holder.jobs.problem().unwrap_or_default();
            assert!(problem.contains(fault.message()), "{problem:?}");
            // The leases of a host that has exited end with their connections.
            if cluster.host(node).failure.is_none() {
                let is_told = |reason: &str| reason.contains(fault.message()) || reason.contains("now held");
                assert!(
                    matches!(state(&holder), LeaseState::Lost { reason } if is_told(&reason)),
                    "{:?}",
                    state(&holder)
                );
            }
            assert!(!holder.jobs.leads_in(holder.jobs.leader()) || cluster.host(node).failure.is_some());
            let leader = standby.jobs.leader();
            assert!(leader.is_some_and(|epoch| epoch.node != node), "{leader:?}");
            let token = standby.token().await;
            standby.put(token, 3).await.unwrap();
            println!("stored after {:?}", begun.elapsed());
            assert_eq!(standby.jobs.problem(), None);

            let late = Trainer::on(cluster, node).await;
            drop(standby);
            sleep(LIMIT).await;
            assert_eq!(state(&late), LeaseState::Waiting);
            drop(late);
            repair(cluster);
            let mut recovered = Trainer::on(cluster, node).await;
            let token = recovered.token().await;
            recovered.put(token, 4).await.unwrap();
            assert_eq!(recovered.jobs.problem(), None);
        });
    }
}

#[test]
fn a_host_with_a_failed_disk_gives_up_leadership_and_leases() {
    gives_up_leadership_and_leases(Fault::Disk(DiskFault::Failed));
}

#[test]
fn a_host_with_a_read_only_disk_gives_up_leadership_and_leases() {
    gives_up_leadership_and_leases(Fault::Disk(DiskFault::ReadOnly));
}

#[test]
fn a_host_with_a_hung_disk_gives_up_leadership_and_leases() {
    gives_up_leadership_and_leases(Fault::Disk(DiskFault::Hung));
}

#[test]
fn a_host_with_a_blocked_replication_port_gives_up_leadership_and_leases() {
    gives_up_leadership_and_leases(Fault::ReplicationPort);
}

#[test]
fn a_host_with_a_blocked_learning_port_gives_up_leadership_and_leases() {
    gives_up_leadership_and_leases(Fault::LearningPort);
}

#[test]
fn a_failed_chunk_write_stops_its_host_with_the_cause() {
    on_every_store(async |cluster, [leader, ..]| {
        let disk = cluster.host(leader).disk.clone();
        disk.set_fault(Some(DiskFault::Failed));
        cluster.try_put(2, parameters(2, CHUNKED_BYTES)).await.unwrap_err();
        // No probe and no database write sees the fault.
        disk.set_fault(None);
        let failure = cluster.until("a failure", async || cluster.host(leader).failure.clone()).await;
        assert!(failure.contains("Input/output error"), "{failure}");
    });
}

#[test]
fn a_slow_disk_costs_neither_leadership_nor_a_lease() {
    on_every_store(async |cluster, [leader, ..]| {
        let mut holder = Trainer::of(cluster, leader, job(), Some(PROGRESS_TIMEOUT)).await;
        let token = holder.token().await;
        let epoch = cluster.epoch();
        Fault::Disk(DiskFault::Busy).inject(cluster, leader);
        keep_putting(&holder, token);
        for _ in 0..40 {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(
                (holder.jobs.problem(), state(&holder)),
                (None, LeaseState::Held { token, stop: false })
            );
        }
        repair(cluster);
        let stored = async || {
            holder.jobs.catalog(&job(), None).await.ok()?.newest().filter(|it| it.round == 2).cloned()
        };
        assert_eq!(Some(cluster.until("round 2", stored).await.epoch), epoch);
    });
}

#[test]
fn a_leader_with_slow_flushes_hands_over_and_keeps_its_lease() {
    on_every_store(async |cluster, [leader, ..]| {
        let mut holder = Trainer::of(cluster, leader, "cups".parse().unwrap(), None).await;
        let token = holder.token().await;

        Fault::Disk(DiskFault::Slow(SLOW_FLUSH)).inject(cluster, leader);
        cluster.until("another leader", async || cluster.epoch().filter(|epoch| epoch.node != leader)).await;
        sleep(LIMIT).await;

        let begun = Instant::now();
        cluster.put(2).await;
        assert!(begun.elapsed() < SLOW_FLUSH, "{:?}", begun.elapsed());
        assert_eq!(state(&holder), LeaseState::Held { token, stop: false });
    });
}

#[test]
fn leadership_does_not_keep_moving_if_every_leader_becomes_slow() {
    simulate(1, async {
        let cluster = Cluster::running("raft").await;
        let mut leaders = Vec::new();
        for _ in 0..200 {
            let leader = cluster.leader().await;
            leaders.push(leader);
            for node in &cluster.nodes {
                let disk = cluster.host(*node).disk.clone();
                disk.set_fault((*node == leader).then_some(DiskFault::Slow(SLOW_FLUSH / 4)));
            }
            sleep(Duration::from_secs(1)).await;
        }
        leaders.dedup();
        assert_eq!(leaders.len(), 3, "each host gets one turn: {leaders:?}");
    });
}

#[test]
fn a_fault_of_all_hosts_does_not_pass_leadership_and_leases_around() {
    let hung = Fault::Disk(DiskFault::Hung);
    for (fault, flaps) in [(hung, false), (hung, true), (Fault::LearningPort, false)] {
        println!("{fault:?}, flaps: {flaps}");
        on_every_store(async |cluster, [leader, one, two]| {
            let mut trainers = Vec::new();
            for node in [leader, one, two] {
                trainers.push(Trainer::on(cluster, node).await);
            }
            let mut seen = Vec::new();
            for _ in 0..10 {
                cluster.nodes.iter().for_each(|node| fault.inject(cluster, *node));
                sleep(Duration::from_secs(14)).await;
                if flaps {
                    repair(cluster);
                    sleep(RETRY_PAUSE).await;
                }
                for trainer in trainers.iter_mut().filter(|trainer| state(trainer).is_final()) {
                    trainer.claim = trainer.jobs.claim(job(), Terms::default());
                }
                let epochs: Vec<_> = trainers.iter().map(|trainer| trainer.jobs.leader()).collect();
                seen.push((epochs, trainers.iter().map(state).collect::<Vec<_>>()));
            }
            assert!(seen[5..].iter().all(|later| *later == seen[5]), "{seen:?}");
            drop(trainers);
            repair(cluster);
            cluster.put(2).await;
        });
    }
}

#[test]
fn a_lease_outlasts_a_short_loss_of_quorum_although_its_puts_fail() {
    for blocks_ports in [false, true] {
        on_every_store(async |cluster, [_, one, _]| {
            let mut holder = Trainer::of(cluster, one, job(), Some(PROGRESS_TIMEOUT)).await;
            let token = holder.token().await;
            for node in cluster.others(one) {
                if blocks_ports { Fault::ReplicationPort.inject(cluster, node) } else { cluster.kill(node) }
            }
            keep_putting(&holder, token);
            sleep(Duration::from_secs(25)).await;
            assert_eq!(state(&holder), LeaseState::Held { token, stop: false });
            assert_eq!(holder.jobs.problem().is_some(), blocks_ports);
        });
    }
}

#[test]
fn a_put_that_hangs_or_keeps_failing_is_no_progress() {
    for hangs in [true, false] {
        on_every_store(async |cluster, [_, one, _]| {
            let mut holder = Trainer::of(cluster, one, job(), Some(PROGRESS_TIMEOUT)).await;
            let token = holder.token().await;
            sleep(PROGRESS_TIMEOUT * 3 / 4).await;
            holder.jobs.begin(&job(), Fence::Lease(token)).unwrap().succeeded();
            let begun = Instant::now();
            if hangs {
                Fault::Disk(DiskFault::Hung).inject(cluster, one);
                keep_putting(&holder, token);
            }
            // The job already has round 1, so each attempt sends its bytes to the leader and is refused.
            for attempt in (0..100).filter(|_| !hangs) {
                holder.jobs.put(&job(), 1, Fence::Lease(token), parameters(attempt, 2000)).await.unwrap_err();
                sleep(RETRY_PAUSE).await;
                if state(&holder).is_final() {
                    break;
                }
            }
            let ended = holder.until(LeaseState::is_final).await;
            assert!(
                matches!(&ended, LeaseState::Lost { reason } if reason.contains("no progress")),
                "{ended:?}"
            );
            assert!(begun.elapsed() < PROGRESS_TIMEOUT + Duration::from_secs(1), "{:?}", begun.elapsed());
        });
    }
}

#[test]
fn only_its_own_bytes_are_progress_for_an_upload() {
    on_every_store(async |cluster, [_, one, _]| {
        let mut holder = Trainer::of(cluster, one, job(), Some(PROGRESS_TIMEOUT)).await;
        let token = holder.token().await;
        let jobs = holder.jobs.clone();
        let begun = Instant::now();

        let activity = jobs.begin(&job(), Fence::Lease(token)).unwrap();
        let slow_then_hung = stream::iter([PROGRESS_TIMEOUT / 2; 4]).then(sleep).chain(stream::pending());
        let other_job = async {
            for round in 1..100 {
                let bytes = parameters(round, CHUNKED_BYTES);
                jobs.put(&"cups".parse().unwrap(), round, Fence::Unleased, bytes).await.unwrap();
                sleep(Duration::from_secs(1)).await;
            }
        };

        tokio::select! {
            biased;
            _ = holder.until(LeaseState::is_final) => {}
            _ = activity.receiving(slow_then_hung.boxed()).count() => {}
            () = other_job => {}
        }
        assert_eq!(begun.elapsed().as_secs(), 3 * PROGRESS_TIMEOUT.as_secs());
    });
}

#[test]
fn a_slow_put_is_progress_while_any_host_moves_its_bytes() {
    for store in STORES {
        simulate(1, async {
            println!("with {store}");
            // With five hosts, the leader's copy and the trainer's are not enough for most backends.
            let cluster = Cluster::new(store, 5, 1);
            cluster.start_all();
            let follower = cluster.others(cluster.put(1).await.epoch.node)[0];
            cluster.set_link(50, Some(20_000));
            sleep(BOUND).await;
            let mut holder = Trainer::of(&cluster, follower, job(), Some(PROGRESS_TIMEOUT)).await;
            let token = holder.token().await;
            let begun = Instant::now();
            holder.jobs.put(&job(), 2, Fence::Lease(token), parameters(2, 600_000)).await.unwrap();
            assert!(begun.elapsed() > 3 * PROGRESS_TIMEOUT, "{:?}", begun.elapsed());
            assert_eq!(state(&holder), LeaseState::Held { token, stop: false });
        });
    }
}
