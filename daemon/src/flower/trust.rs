//! Finds out which hosts a trainer may obey. [`Directory`] has the rules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use replication::NodeId;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use transport::{Refusal, Transport};

use crate::cluster::{Answers, Directory};
use crate::rpc;

/// How long a host's request waits for the other hosts to confirm its sender.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between polls while the hosts disagree, or one that is connected does not answer.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Why a trainer obeys no host, and the remedy.
pub(super) const UNCONFIRMED: &str = "fewer than a majority of the hosts that the trainer knows confirm each other. If \
     the others have moved or are gone for good, restart it with --cluster and a copy of a running host's store/node-N.roster, \
     or with a new file from `checkpoint-store trainer renew`";

/// A majority has confirmed that a host is a member.
#[derive(Debug, Clone, Copy)]
struct Confirmation {
    /// The host's process at that time.
    incarnation: Option<u64>,
    /// When the trainer began to ask.
    asked_at: Instant,
}

pub(super) struct Trust {
    transport: Arc<dyn Transport>,
    directory: watch::Sender<Directory>,
    /// The newest directory of a confirmed host. Only its addresses are used, to find hosts that have moved.
    rumour: watch::Sender<Option<Directory>>,
    /// A confirmation lasts until the host disconnects, or another host reports its removal.
    confirmed: watch::Sender<BTreeMap<NodeId, Confirmation>>,
    poll_wanted: Notify,
}

impl Trust {
    pub(super) fn new(transport: Arc<dyn Transport>, directory: Directory) -> Self {
        Self {
            transport,
            directory: watch::Sender::new(directory),
            confirmed: watch::Sender::default(),
            rumour: watch::Sender::default(),
            poll_wanted: Notify::new(),
        }
    }

    pub(super) fn directory(&self) -> watch::Receiver<Directory> {
        self.directory.subscribe()
    }

    pub(super) fn rumour(&self) -> watch::Receiver<Option<Directory>> {
        self.rumour.subscribe()
    }

    pub(super) fn trusts_any_host(&self) -> bool {
        !self.confirmed.borrow().is_empty()
    }

    /// Has the hosts polled again.
    pub(super) fn refresh(&self) {
        self.poll_wanted.notify_one();
    }

    /// Waits until `host` is confirmed as a member.
    pub(super) async fn check(&self, host: NodeId) -> Result<(), Refusal> {
        self.until_confirmed(host, None).await
    }

    /// Like [`check`](Self::check), but asks the hosts anew.
    pub(super) async fn check_again(&self, host: NodeId) -> Result<(), Refusal> {
        let now = Instant::now();
        self.refresh();
        self.until_confirmed(host, Some(now)).await
    }

    async fn until_confirmed(&self, host: NodeId, since: Option<Instant>) -> Result<(), Refusal> {
        let is_valid = |confirmation: &Confirmation| {
            self.is_same_process(host, confirmation)
                && since.is_none_or(|since| confirmation.asked_at >= since)
        };

        let mut confirmed = self.confirmed.subscribe();
        let confirmation = confirmed.wait_for(|all| all.get(&host).is_some_and(is_valid));
        match timeout(CONFIRMATION_TIMEOUT, confirmation).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Refusal(UNCONFIRMED.into())),
        }
    }

    fn is_same_process(&self, host: NodeId, confirmation: &Confirmation) -> bool {
        self.transport.incarnation(host) == confirmation.incarnation
    }

    /// Polls the hosts whenever one connects, disconnects or announces a change.
    pub(super) async fn maintain(&self) -> ! {
        let mut connected = self.transport.connected();
        loop {
            let known = self.directory.borrow().clone();
            let mut hosts = connected.borrow_and_update().clone();
            hosts.retain(|node| known.lists(*node));
            self.confirmed.send_modify(|all| {
                all.retain(|host, confirmation| {
                    hosts.contains(host) && self.is_same_process(*host, confirmation)
                });
            });

            let is_settled = self.poll(known, &hosts).await;
            tokio::select! {
                Ok(()) = connected.changed() => {}
                () = self.poll_wanted.notified() => {}
                () = sleep(RETRY_INTERVAL), if !is_settled => {}
            }
        }
    }

    /// Asks `hosts` for their directories, and acts on the answers. Returns whether all of them were confirmed.
    async fn poll(&self, mut known: Directory, hosts: &[NodeId]) -> bool {
        let asked_at = Instant::now();
        let candidate = |host: &NodeId| {
            (*host, Confirmation { incarnation: self.transport.incarnation(*host), asked_at })
        };
        let mut candidates: BTreeMap<NodeId, Confirmation> = hosts.iter().map(candidate).collect();
        let mut answers: Answers =
            join_all(hosts.iter().map(|host| self.ask(*host))).await.into_iter().flatten().collect();

        let trusted = self.confirmed.borrow().keys().copied().collect();
        if let Some(next) = known.successor(&answers, &trusted) {
            known = next;
            answers.retain(|host, _| known.lists(*host));
            self.directory.send_replace(known.clone());
        }

        let members = known.confirmed(&answers);
        candidates.retain(|host, _| members.contains(host));
        self.confirmed.send_modify(|all| {
            all.retain(|host, _| known.lists(*host) && !known.is_disputed(*host, &answers));
            all.extend(candidates);
        });

        // A removed host could otherwise aim the trainer at any address of its site's network.
        answers.retain(|host, _| self.confirmed.borrow().contains_key(host));
        let newer = answers.values().filter(|answer| answer.position > known.position);
        let newest = newer.max_by_key(|answer| answer.position);
        if self.rumour.borrow().as_ref() != newest {
            self.rumour.send_replace(newest.cloned());
        }
        members.len() == hosts.len()
    }

    async fn ask(&self, host: NodeId) -> Option<(NodeId, Directory)> {
        let reply = rpc::ask(&self.transport, host, Directory::message(), rpc::REPLY_TIMEOUT).await;
        Some((host, rpc::typed(reply).ok()?))
    }
}
