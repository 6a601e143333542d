//! Checks this host's disk and its connections, and carries out the decisions of [`Fitness`](super::Fitness).

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use replication::net::Timers;
use replication::{CheckpointStoreExt as _, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use transport::{Class, TransportError};

use super::claims::Circumstances;
use super::fitness::{Condition, Contact, Problem, Survey, is_slow_disk};
use super::{CLAIM_INTERVAL, Jobs, REQUEST_TAG, Request};
use crate::rpc;

/// Pause between two test writes to the disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How many test writes pass between two that write a page and so wear the disk, on a leader and on a follower.
/// A host with a lease always writes a page, because it waits out a disk problem before it ends the lease.
const PROBES_PER_PAGE: [u32; 2] = [3, 30];
/// The interval of surveys, and the time that a peer has to answer one. The latter is extended on links with
/// long round trips.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);

impl Jobs {
    /// Returns why this host cannot store checkpoints now, with the remedy: its disk has failed, hangs or is
    /// full, or one of its ports is blocked. A cluster without a quorum is not a problem of this host.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.node.disk_trouble().or_else(|| self.problem.borrow().clone())
    }

    /// Returns whether the last survey has found a leader that reaches a quorum of working hosts.
    pub(crate) fn has_quorum(&self) -> bool {
        self.fitness.lock().cluster_has_quorum()
    }

    /// Subscribes to changes of the [problem](Self::problem).
    pub(crate) fn problems(&self) -> watch::Receiver<Option<String>> {
        self.problem.subscribe()
    }

    pub(super) fn condition(&self) -> Condition {
        let progress = self.node.progress();
        self.fitness.lock().condition(progress, Instant::now())
    }

    /// Runs forever. Each activity has its own loop, because all but the decisions may wait for a long time.
    pub(super) async fn monitor(&self) -> ! {
        tokio::select! {
            biased;
            never = self.keep_probing_disk() => never,
            never = self.keep_surveying() => never,
            never = self.keep_deciding() => never,
            never = self.transfer_leadership_when_unfit() => never,
        }
    }

    async fn keep_probing_disk(&self) -> ! {
        let mut since_page = 0;
        loop {
            since_page += 1;
            let [as_leader, as_follower] = PROBES_PER_PAGE;
            let due = if self.own_epoch().is_ok() { as_leader } else { as_follower };
            // Only further pages can show that an idle disk is fast again.
            let may_be_slow = self.node.flush_time().is_some_and(|time| is_slow_disk(time, Duration::ZERO));
            let writes_page =
                since_page >= due || may_be_slow || self.claims.holds_lease() || self.problem().is_some();
            if writes_page {
                since_page = 0;
            }
            self.node.probe_disk(writes_page).await;
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn keep_surveying(&self) -> ! {
        let timers = [&self.node.planes.learning, &self.node.planes.replication]
            .map(|plane| Timers::new(plane.clone()));
        loop {
            let begun = Instant::now();
            let [learning, replication] =
                timers.each_ref().map(|timers| timers.reply_timeout(SURVEY_INTERVAL));
            let survey = self.survey(learning.max(replication)).await;
            self.fitness.lock().record(survey);
            sleep_until(begun + if self.is_bystander() { 2 * SURVEY_INTERVAL } else { SURVEY_INTERVAL })
                .await;
        }
    }

    /// Returns whether this host is a follower that reaches its leader and claims no lease, so that no job depends on it.
    fn is_bystander(&self) -> bool {
        let leader = self.store().aggregator().borrow().map(|epoch| epoch.node);
        self.claims.is_empty() && leader.is_some_and(|leader| self.fitness.lock().reached(leader))
    }

    async fn keep_deciding(&self) -> ! {
        let mut progress = 0;
        loop {
            self.decide(&mut progress);
            sleep(CLAIM_INTERVAL).await;
        }
    }

    async fn transfer_leadership_when_unfit(&self) -> ! {
        let mut problems = self.problems();
        loop {
            // A problem is acted on at once. A slow disk is none, and can wait for the next survey.
            let _ = timeout(SURVEY_INTERVAL, problems.wait_for(Option::is_some)).await;
            let successor = self.fitness.lock().successor(Instant::now());
            if successor.is_none() && problems.borrow().is_none() {
                continue;
            }
            if successor.is_some() && self.step_down(successor).await.is_ok() {
                self.fitness.lock().transferred_leadership();
            }
            sleep(SURVEY_INTERVAL).await;
        }
    }

    /// Updates this host's problem, and ends leases. `progress` is the last value of the transfer counters.
    fn decide(&self, progress: &mut u64) {
        let disk = self.node.disk_trouble();
        let leads = self.own_epoch().is_ok();
        let now = Instant::now();
        let own_progress = if self.claims.is_empty() { 0 } else { self.node.progress() };

        let mut fitness = self.fitness.lock();
        fitness.update(disk, leads, now);
        fitness.update_flush_time(self.node.flush_time(), now);
        self.store().set_fit(fitness.wants_to_lead(now));
        // Once the leader has fetched a checkpoint from this host, only the leader sees its bytes move.
        let total = own_progress.wrapping_add(fitness.leader().map_or(0, |(_, leader)| leader.progress));
        let circumstances = Circumstances {
            problem: fitness.ends_leases(now).map(ToString::to_string),
            has_quorum: fitness.cluster_has_quorum(),
            has_moved_bytes: std::mem::replace(progress, total) != total,
        };
        let is_cut_off = fitness.problem() == Some(&Problem::NoReplication);
        let problem = fitness.problem().map(ToString::to_string);
        drop(fitness);

        self.outage.lock().observe(self.leader().is_some(), now);
        let is_new = self.problem.send_if_modified(|old| std::mem::replace(old, problem.clone()) != problem);
        if is_new && self.claims.has_standbys() {
            self.claims.changed.notify_one();
        }

        if is_new && is_cut_off && leads {
            // A firewall usually blocks only incoming packets. The followers then still get this leader's
            // heartbeats, and would elect no successor until the connections time out.
            let transport = &self.node.planes.replication;
            transport.peers().into_iter().for_each(|peer| transport.disconnect(peer));
        }

        self.claims.expire(&circumstances, now);
    }

    async fn survey(&self, timeout: Duration) -> Survey {
        let begun = Instant::now();
        let peers = self.node.planes.replication.peers();
        let leader = self.store().aggregator().borrow().map(|epoch| epoch.node);
        // As long as all is well, a follower asks only the leader, so that the traffic grows linearly with
        // the number of hosts.
        let is_well = |leader: &NodeId| self.fitness.lock().reached(*leader);
        let peers = leader.filter(is_well).map_or(peers, |leader| vec![leader]);
        let candidates = self.store().candidates();
        let heartbeats = self.store().status().last_contact;
        let contact = async |peer| {
            let has_answered = heartbeats.get(&peer).is_some_and(|at| at.elapsed() < SURVEY_INTERVAL / 2);
            let contact = self.contact(peer, has_answered, timeout).await;
            (peer, Contact { is_candidate: candidates.contains(&peer), ..contact })
        };
        let contacts = BTreeMap::from_iter(join_all(peers.into_iter().map(contact)).await);
        Survey { begun, timeout, quorum: self.quorum(), contacts }
    }

    /// Asks `peer` for its condition. It is also pinged on the replication plane, unless it `has_answered` a heartbeat.
    async fn contact(&self, peer: NodeId, has_answered: bool, within: Duration) -> Contact {
        let request = rpc::encode(REQUEST_TAG, &Request::Condition);
        let asked = self.node.planes.learning.request(peer, Class::LearningControl, request);
        let ping = async { has_answered || self.node.ping(peer).await };
        let (pinged, answer) = tokio::join!(timeout(within, ping), timeout(within, asked));
        let on_learning = matches!(answer, Ok(Ok(_) | Err(TransportError::Refused { .. })));
        let reply = answer.ok().and_then(|answer| rpc::decode(answer.ok()?).ok());
        let condition = reply.and_then(|reply| rpc::typed(reply).ok());
        Contact { is_candidate: false, on_replication: pinged == Ok(true), on_learning, condition }
    }
}
