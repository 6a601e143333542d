//! Tracks which nodes are available to the ServerApp.

use std::time::Duration;

use futures_util::future::join_all;
use replication::NodeId;
use replication::net::Timers;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::{Ending, Session};
use crate::cluster::Trainers;
use crate::flower::delivery::Absence;
use crate::flower::gate::{self, Pace};
use crate::flower::machines::Presences;
use crate::flower::protocol::{DECLINES, Presence, Request, ToPython};
use crate::flower::{Participants, name_of};

/// Before a session starts the ServerApp, it asks each node whether its ClientApp is ready, and waits this
/// long for the answers. The timeout is extended on links with long round-trip times.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// Once the other nodes have answered, how long a session still waits for the host that ran the previous
/// ServerApp. The wait is short because that host has probably failed.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_millis(50);
/// How long the first session of a submitted app waits for machines that are still downloading or importing it.
const LOAD_TIMEOUT: Duration = Duration::from_secs(300);
/// After this part of the wait, the log names those machines.
const QUIET_LOAD_TIME: Duration = Duration::from_secs(10);
/// Pause before a node that did not answer is polled again. The pause ends early if a connection opens or
/// closes.
const ABSENT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a run whose ClientApps are all broken may hold up the queue. Each machine tries again in this time.
const BROKEN_TIMEOUT: Duration = Duration::from_secs(35);

/// If a ClientApp is broken and no other is ready or loading, returns its error.
fn why_none_trains(presences: &Presences) -> Option<String> {
    let mut answers = presences.values().flatten();
    if answers.clone().any(|presence| matches!(presence, Presence::Ready | Presence::Loading)) {
        return None;
    }
    answers.find_map(
        |presence| if let Presence::Broken(reason) = presence { Some(reason.clone()) } else { None },
    )
}

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Nodes {
    /// The nodes that train or are expected to train.
    pub(super) trainers: Vec<NodeId>,
    /// Those of them that accept messages now.
    pub(super) ready: Vec<NodeId>,
}

impl Session {
    pub(super) async fn watch_nodes(&self) -> ! {
        let mut participants = self.host.participants.clone();
        loop {
            let Participants { nodes } = participants.borrow_and_update().clone();
            self.presences.send_modify(|presences| presences.retain(|node, _| nodes.contains(node)));
            self.contacts.retain(&nodes);
            tokio::select! {
                Ok(()) = participants.changed() => {}
                _ = join_all(nodes.iter().map(|node| self.watch_node(*node))) => {}
            }
        }
    }

    /// Waits until this run holds up other submitted runs although no machine can train, and returns why.
    pub(super) async fn until_blocking_queue(&self) -> String {
        if self.host.app.run.is_none() {
            return std::future::pending().await;
        }
        let mut presences = self.presences.subscribe();
        loop {
            let _ = presences.wait_for(|all| why_none_trains(all).is_some()).await;
            let recovery = async { drop(presences.wait_for(|all| why_none_trains(all).is_none()).await) };
            if timeout_at(Instant::now() + BROKEN_TIMEOUT, recovery).await.is_err()
                && self.host.jobs.queued_runs().await.is_ok_and(|runs| runs.len() > 1)
                && let Some(reason) = why_none_trains(&presences.borrow())
            {
                return format!("no machine can train, and other runs are waiting: {reason}");
            }
        }
    }

    async fn watch_node(&self, node: NodeId) -> ! {
        let transport = &self.host.jobs.node().planes.learning;
        let mut connected = transport.connected();
        let mut known = None;
        let mut pace = Pace::default();
        loop {
            connected.mark_unchanged();
            let request = Request::Watch {
                token: self.token,
                code: self.host.app.project.code.clone(),
                run_config: self.host.app.project.run_config.clone(),
                run: self.host.app.run.clone().map(|run| (run, self.host.jobs.leader().unwrap_or_default())),
                known,
            };

            let answer = self.host.ask(node, request).await.map_err(|error| error.to_string());
            known = answer.clone().ok();
            let answer = answer.map(|presence| self.take_warning(node, gate::escape_presence(presence)));

            let name = name_of(node);
            let now = Instant::now();
            let Err(reason) = &answer else {
                if let Some(away) = self.contacts.answered(node, answer == Ok(Presence::Ready), now) {
                    self.log(format!("{name} has reconnected after {} s", away.as_secs()));
                }
                self.record(node, answer);
                if gate::is_trainer(node) {
                    pace.wait().await;
                }
                continue;
            };

            // A node that is awaited stays ready, so that the strategy still samples it.
            match self.contacts.unanswered(node, now) {
                // A removed node loses its connection at once, but stays a participant until the roster is on disk.
                Absence::Begun(_) if !transport.peers().contains(&node) => {}
                Absence::Begun(limit) => self.log(format!(
                    "{name} is unreachable; waiting up to {} s for it to reconnect (--reconnect-timeout)",
                    limit.as_secs()
                )),
                Absence::Awaited => {}
                Absence::Overdue(limit) => {
                    self.record(node, Err(format!("it did not reconnect within {} s", limit.as_secs())));
                }
                Absence::Gone => self.record(node, Err(reason.clone())),
            }
            let _ = timeout_at(now + ABSENT_INTERVAL, connected.changed()).await;
        }
    }

    /// Shows the warning in `presence` to the operator, and returns the presence without it.
    fn take_warning(&self, node: NodeId, presence: Presence) -> Presence {
        let Presence::ReadyWithWarning(warning) = presence else {
            self.training.set_warning(node, None);
            return presence;
        };
        if self.training.set_warning(node, Some(&warning)) {
            self.log(format!("warning: on {}, {warning}", name_of(node)));
        }
        Presence::Ready
    }

    fn record(&self, node: NodeId, now: Result<Presence, String>) {
        let before = self.presences.borrow().get(&node).cloned();
        let name = name_of(node);
        match (&before, &now) {
            (Some(before), now) if before.as_ref().ok() == now.as_ref().ok() => {}
            (_, Ok(Presence::Differs(what))) => {
                self.log(format!(
                    "{name} was rejected: its {what} differs from this host's; update it to match and restart it"
                ));
            }
            (_, Ok(Presence::Broken(reason))) => self.log(format!("{name} cannot train: {reason}")),
            (_, Ok(Presence::Declines)) => self.log(format!("{name} takes no part: {DECLINES}")),
            (Some(_), Ok(Presence::Ready)) => self.log(format!("{name} is ready to train")),
            (Some(Ok(Presence::Ready)), Err(reason)) => {
                self.log(format!("{name} is unreachable and was excluded from training: {reason}"))
            }
            _ => {}
        }
        self.presences.send_modify(|presences| drop(presences.insert(node, now)));
    }

    pub(super) fn nodes(&self) -> Nodes {
        let presences = self.presences.borrow();
        let mut trainers = self.host.participants.borrow().nodes.clone();
        trainers.retain(|node| match presences.get(node) {
            Some(Ok(Presence::ServesOnly | Presence::Declines)) => false,
            Some(Ok(Presence::Ready | Presence::Loading | Presence::Broken(_))) => true,
            // For a host whose state is unknown, assume that it has the same `--no-train` setting as this
            // host.
            _ => self.host.app.environment.trains || Trainers::number(*node).is_some(),
        });
        let ready = trainers
            .iter()
            .copied()
            .filter(|node| presences.get(node) == Some(&Ok(Presence::Ready)))
            .collect();
        Nodes { trainers, ready }
    }

    /// Waits for the nodes to answer before the ServerApp starts. Otherwise the first round would have too
    /// few clients, because a Flower strategy samples from the nodes that are present when the round starts.
    pub(super) async fn gather(&self, start_up: Option<Instant>) -> Result<(), Ending> {
        let mut presences = self.presences.subscribe();
        let nodes = self.host.participants.borrow().nodes.clone();
        let timers = Timers::new(self.host.jobs.node().planes.learning.clone());
        for (limit, skipped) in [(ANSWER_TIMEOUT, self.predecessor), (PREDECESSOR_TIMEOUT, None)] {
            let have_answered =
                |all: &Presences| nodes.iter().all(|node| all.contains_key(node) || Some(*node) == skipped);
            let _ = timers.reply(limit, async { drop(presences.wait_for(have_answered).await) }).await;
        }

        let absent = |all: &Presences| -> Vec<String> {
            nodes
                .iter()
                .filter(|node| !matches!(all.get(node), Some(Ok(_))))
                .map(|node| name_of(*node))
                .collect()
        };
        let awaited = absent(&presences.borrow());
        if let Some(deadline) = start_up.filter(|deadline| !awaited.is_empty() && Instant::now() < *deadline)
        {
            let seconds = (deadline - Instant::now()).as_secs() + 1;
            self.log(format!("waiting up to {seconds} s for {}", awaited.join(", ")));
            let _ = timeout_at(deadline, presences.wait_for(|all| absent(all).is_empty())).await.map(drop);
        }

        if start_up.is_some() {
            let loading = |all: &Presences| -> Vec<String> {
                let loading = all.iter().filter(|(_, presence)| **presence == Ok(Presence::Loading));
                loading.map(|(node, _)| name_of(*node)).collect()
            };
            let began = Instant::now();
            let have_loaded = |all: &Presences| loading(all).is_empty();
            if timeout_at(began + QUIET_LOAD_TIME, presences.wait_for(have_loaded)).await.map(drop).is_err() {
                let seconds = (LOAD_TIMEOUT - QUIET_LOAD_TIME).as_secs();
                let awaited = loading(&presences.borrow()).join(", ");
                self.log(format!("waiting up to {seconds} s for {awaited} to load the app"));
                let _ = timeout_at(began + LOAD_TIMEOUT, presences.wait_for(have_loaded)).await.map(drop);
            }
        }

        let all = presences.borrow();
        for (node, reason) in all.iter().filter_map(|(node, presence)| Some((node, presence.as_ref().err()?)))
        {
            self.log(format!("starting without {}: {reason}", name_of(*node)));
        }

        let hosts = all
            .iter()
            .filter(|(node, _)| Trainers::number(**node).is_none())
            .flat_map(|(_, presence)| presence)
            .filter(|presence| **presence != Presence::Declines);
        let (differ, agree): (Vec<_>, Vec<_>) =
            hosts.partition(|presence| matches!(presence, Presence::Differs(_)));
        match differ.first() {
            Some(Presence::Differs(what)) if differ.len() > agree.len() => Err(Ending::Unfit(format!(
                "its {what} differs from that of most hosts; update it to match and restart it"
            ))),
            _ => Ok(()),
        }
    }

    /// Tells Python whenever the available nodes change. `nodes` are those that it knows already.
    pub(super) async fn announce_nodes(
        &self,
        mut presences: watch::Receiver<Presences>,
        mut nodes: Nodes,
    ) -> ! {
        while presences.changed().await.is_ok() {
            let current = self.nodes();
            if current != nodes {
                nodes = current.clone();
                let Nodes { trainers, ready } = current;
                self.send(ToPython::Nodes { trainers, ready }, None).await;
            }
        }
        std::future::pending().await
    }
}
