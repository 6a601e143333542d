//! Lets the other hosts send a large model to some of the trainers, so that the server's host does not send
//! every copy.
//!
//! ```text
//!   server --- 1. Fetch from me, and let trainer 1 read it ---> helper (another host)
//!          --- 2. Fetch from the helper ----------------------> trainer 1
//!          --- 3. Deliver ------------------------------------> trainer 1
//! ```
//!
//! A helper usually has the model's chunks already, from the checkpoint. Steps 1 and 2 only fill the trainer's
//! chunk store. If they fail or take too long, step 3 fetches the missing chunks from the server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use replication::NodeId;
use replication::blobs::{BlobRef, Transfer};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::host::Host;
use super::name_of;
use super::protocol::Request;

/// Smaller arrays are not worth the two extra round trips.
const MIN_BYTES: u64 = 1024 * 1024;
/// A helper may have to download the arrays first, which does not pay off for a single trainer.
const MIN_TRAINERS_PER_HOST: usize = 2;
/// A helper may take this many times as long as the server needs for its own trainers, plus [`GRACE`].
const MAX_SLOWDOWN: u32 = 3;
const GRACE: Duration = Duration::from_secs(5);
/// A helper that was too slow is left out for this many times the time that it was given. That limits its
/// cost to a small part of the job's duration.
const REST_FACTOR: u32 = 10;

/// Closes when a trainer has the arrays, or should fetch the rest from the server.
pub(super) type Prefetched = oneshot::Receiver<!>;

/// Trainers that download from one host, each with the other end of its [`Prefetched`].
type Group = Vec<(NodeId, oneshot::Sender<!>)>;

/// Divides `trainers` into one group for the server, which comes first and is never the largest, and one for
/// each helper that is used. Returns no groups if no helper is worth using.
fn divide(bytes: u64, trainers: &[NodeId], helpers: usize) -> Vec<Vec<NodeId>> {
    let hosts = (helpers + 1).min(trainers.len() / MIN_TRAINERS_PER_HOST);
    if bytes < MIN_BYTES || hosts < 2 {
        return Vec::new();
    }
    (0..hosts).rev().map(|first| trainers.iter().copied().skip(first).step_by(hosts).collect()).collect()
}

/// Shares the downloads of one session's messages among the hosts.
pub(super) struct Sharing {
    host: Arc<Host>,
    token: u64,
    /// Until when each slow helper is left out.
    resting: Mutex<BTreeMap<NodeId, Instant>>,
}

/// Which trainers download one message's arrays from which host.
pub(super) struct Plan {
    arrays: BlobRef,
    own: Group,
    pub(super) helpers: BTreeMap<NodeId, Group>,
}

impl Sharing {
    pub(super) fn new(host: Arc<Host>, token: u64) -> Self {
        Self { host, token, resting: Mutex::default() }
    }

    /// Plans how `arrays` reach `trainers`, with the help of the other `hosts`. The trainers must not have
    /// unanswered messages, because they may lose the right to read those.
    pub(super) fn plan(
        &self,
        arrays: BlobRef,
        mut trainers: Vec<NodeId>,
        mut hosts: Vec<NodeId>,
    ) -> Option<(Plan, BTreeMap<NodeId, Prefetched>)> {
        let connected = self.host.jobs.node().planes.learning.connected();
        let now = Instant::now();
        let is_connected = |node: &NodeId| connected.borrow().contains(node);
        hosts
            .retain(|host| is_connected(host) && self.resting.lock().get(host).is_none_or(|end| *end <= now));
        trainers.retain(|trainer| is_connected(trainer) && !self.host.has_sent(*trainer, arrays.digest));
        trainers.sort_unstable();
        trainers.dedup();
        let mut prefetched = BTreeMap::new();
        let mut groups = divide(arrays.bytes, &trainers, hosts.len()).into_iter().map(|trainers| {
            let enrol = |trainer| {
                self.host.record_sent(trainer, arrays.digest);
                let (sender, receiver) = oneshot::channel();
                prefetched.insert(trainer, receiver);
                (trainer, sender)
            };
            trainers.into_iter().map(enrol).collect::<Group>()
        });
        let plan = Plan { arrays, own: groups.next()?, helpers: hosts.into_iter().zip(groups).collect() };
        Some((plan, prefetched))
    }

    /// Carries out `plan`. `relaying` is the transfer that brings the arrays to the helpers, if there is one.
    pub(super) async fn run(&self, Plan { arrays, own, helpers }: Plan, relaying: Option<&Transfer>) {
        let server = self.host.jobs.node().id();
        let started = Instant::now();
        let mut direct = Some(Box::pin(self.prefetch(server, arrays, own, None)));

        let served: BTreeMap<_, _> = helpers.keys().map(|helper| (*helper, AtomicBool::new(false))).collect();
        let helping =
            join_all(helpers.into_iter().zip(served.values()).map(|((helper, group), served)| async move {
                if let Some(relaying) = relaying {
                    relaying.reached(helper).await;
                }
                // The list includes each trainer's previous arrays, which are the base for delta compression.
                let readable = |trainer: NodeId| (trainer, self.host.sent_to(trainer));
                let readers = group.iter().map(|(trainer, _)| readable(*trainer)).collect();
                let request = Request::Fetch { token: self.token, source: server, arrays, readers };
                match self.host.ask::<()>(helper, request).await {
                    Ok(()) => self.prefetch(helper, arrays, group, Some(served)).await,
                    Err(error) => {
                        (self.host.log)(format!("{} cannot help to send the model: {error}", name_of(helper)))
                    }
                }
                served.store(true, Ordering::Relaxed);
            }));

        let overdue = async {
            if let Some(direct) = &mut direct {
                direct.await;
            }
            direct = None;
            sleep_until(started + started.elapsed() * MAX_SLOWDOWN + GRACE).await;
        };

        tokio::select! {
            _ = helping => {}
            () = overdue => {}
        }

        for (helper, _) in served.iter().filter(|(_, served)| !served.load(Ordering::Relaxed)) {
            let rest = started.elapsed() * REST_FACTOR;
            self.resting.lock().insert(*helper, Instant::now() + rest);
            let name = name_of(*helper);
            let seconds = rest.as_secs();
            (self.host.log)(format!(
                "{name} sends the model too slowly; this host takes its share for {seconds} s"
            ));
        }

        if let Some(direct) = direct {
            direct.await;
        }
    }

    /// Has the trainers of `group` download `arrays` from `source`. Sets `served` once one of them has them,
    /// which shows that a delay of the others is not the fault of `source`.
    async fn prefetch(&self, source: NodeId, arrays: BlobRef, group: Group, served: Option<&AtomicBool>) {
        join_all(group.into_iter().map(|(trainer, mut delivery)| async move {
            let request = Request::Fetch { token: self.token, source, arrays, readers: Vec::new() };
            tokio::select! {
                fetched = self.host.ask::<()>(trainer, request) => {
                    served.inspect(|served| _ = served.fetch_or(fetched.is_ok(), Ordering::Relaxed));
                }
                () = delivery.closed() => {}
            }
        }))
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_arrays_are_shared_evenly_among_hosts_that_get_several_trainers() {
        let sizes = |bytes, trainers: u64, helpers| {
            let trainers: Vec<NodeId> = (0..trainers).map(NodeId).collect();
            let groups = divide(bytes, &trainers, helpers);
            let mut all = groups.concat();
            all.sort_unstable();
            assert!(groups.is_empty() || all == trainers);
            groups.iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(MIN_BYTES, 12, 2), [4, 4, 4]);
        assert_eq!(sizes(MIN_BYTES, 8, 2), [2, 3, 3]);
        assert_eq!(sizes(MIN_BYTES, 5, 4), [2, 3]);
        for (bytes, trainers, helpers) in [(MIN_BYTES - 1, 12, 2), (MIN_BYTES, 3, 2), (MIN_BYTES, 12, 0)] {
            assert!(sizes(bytes, trainers, helpers).is_empty());
        }
    }
}
