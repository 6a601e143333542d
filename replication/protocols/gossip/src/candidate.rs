//! Runs this node's elections. As a candidate, the node asks its peers to promise its new epoch, which is
//! like requesting votes in Raft. If enough of them do, it fetches their newest checkpoints and announces
//! itself as the aggregator.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use replication::blobs::stall_timeout;
use replication::net::wire;
use replication::protocol::members::Members;
use replication::{Epoch, NodeId, Slot};
use tokio::time::Instant;
use transport::liveness::Follower;
use transport::{Class, Frame};

use super::announce::Announcement;
use super::core::{Core, State};
use super::election::Decision;
use super::messages::{PromiseRequest, PromiseResponse};
use super::tag;

/// A candidate waits for promises (votes) for two heartbeat intervals plus this duration.
const PROMISE_GRACE: Duration = Duration::from_millis(250);

/// Starts an election whenever there is no working aggregator and it is this node's turn to be a candidate.
pub(super) async fn run(core: Arc<Core>) {
    // When this node last confirmed that it reaches a quorum.
    let mut checked_at = None::<Instant>;
    loop {
        let mut wait = None;
        let turn = core.changes.until(|| {
            let state = &mut *core.state();
            if !state.members.contains(core.local) {
                return None;
            }
            let live = state.live_members(core.local);
            let is_behind = state.is_behind();
            state.election.set_behind(is_behind);
            match state.election.decide(&live, &state.profiles, Instant::now(), &mut state.rng) {
                Decision::Idle => None,
                Decision::WaitUntil(until) => Some(Turn::WaitUntil(until)),
                Decision::StartElection
                    if state.election.is_failover(Instant::now())
                        && checked_at.is_none_or(|at| at.elapsed() > state.suspicions.timeout()) =>
                {
                    Some(Turn::PreVote)
                }
                // Start the election under the same lock as the decision, so that this node cannot promise
                // another candidate's epoch in between.
                Decision::StartElection => Some(Turn::Election(Started::new(&core, state))),
            }
        });

        match turn.await {
            Turn::WaitUntil(until) => wait = Some(until),
            Turn::PreVote => checked_at = core.reaches_quorum().await.then(Instant::now),
            Turn::Election(election) => run_election(&core, election).await,
        }
        if let Some(until) = wait {
            let mut first = true;
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(until) => {}
                () = core.changes.until(|| if std::mem::take(&mut first) { None } else { Some(()) }) => {}
            }
        }
    }
}

/// Watches the liveness connection to the aggregator until the store closes.
pub(super) async fn watch_liveness(core: Arc<Core>, mut liveness: Follower) {
    let mut aggregator = core.aggregator.subscribe();
    loop {
        liveness.follow(*aggregator.borrow_and_update());
        tokio::select! {
            biased;
            changed = aggregator.changed() => if changed.is_err() { return },
            epoch = liveness.ended() => core.on_liveness_end(epoch),
        }
    }
}

enum Turn {
    WaitUntil(Instant),
    /// Check first that this node reaches a quorum. A candidate that cannot win must not ask for promises,
    /// because that would delay the other candidates.
    PreVote,
    Election(Started),
}

/// An election that this node has started.
struct Started {
    epoch: Epoch,
    transfer: Option<Epoch>,
    /// The epoch that this node had promised before the election. It is restored if the election fails.
    before: Epoch,
    members: Members,
}

impl Started {
    fn new(core: &Core, state: &mut State) -> Self {
        let before = state.election.promised();
        let (epoch, transfer) = state.election.start(Instant::now());
        core.keep_promises(state);
        Self { epoch, transfer, before, members: state.members.clone() }
    }
}

async fn run_election(core: &Arc<Core>, Started { epoch, transfer, before, members }: Started) {
    // Persist the new epoch before asking for promises, so that this node does not reuse it after a restart.
    let kept = core
        .archive
        .flush_state()
        .await
        .inspect_err(|error| tracing::warn!(%error, "election cancelled: cannot persist the promise"));
    let promised = kept.is_ok()
        && match request_promises(core, PromiseRequest { epoch, transfer, members: members.clone() }).await {
            Some(newest) => inherit_all(core, newest).await,
            None => false,
        };
    let won = promised && {
        let state = core.state();
        // This node may have promised a higher epoch meanwhile.
        let same_members = state.members.place() == members.place() && members.epoch() < epoch;
        state.election.promised() == epoch && state.election.current() < Some(epoch) && same_members
    };
    if !won {
        let state = &mut *core.state();
        state.election.abandon(epoch, before, Instant::now(), &mut state.rng);
        core.keep_promises(state);
        return;
    }
    let base = core.global_base();
    core.state().base = base;
    core.follow(epoch);
    core.install(&members.renewed(epoch));
    let connected = core.state().connected();
    core.announce_leadership(connected);
}

/// The checkpoints that a candidate must fetch before it leads: the newest one of each slot except the
/// workers' slots, each with a node that holds it.
type Newest = BTreeMap<Slot, (Announcement, NodeId)>;

/// Asks the reachable members to promise the candidate's epoch. If this node wins, returns the newest
/// checkpoint of each slot among the members that promised.
async fn request_promises(core: &Arc<Core>, request: PromiseRequest) -> Option<Newest> {
    let mut newest = Newest::new();
    let peers = &core.state().connected() & request.members.nodes();

    let frame = Frame::new(tag::PROMISE, wire::encode(&request));
    let mut answers: FuturesUnordered<_> = peers
        .iter()
        .map(|peer| {
            let response = core.context.transport.request(*peer, Class::Election, frame.clone());
            async move { (*peer, response.await) }
        })
        .collect();

    let until =
        Instant::now() + core.context.timers.reply_timeout(core.config.interval() * 2 + PROMISE_GRACE);
    let mut granted = 0;
    while let Ok(Some((peer, answer))) = tokio::time::timeout_at(until, answers.next()).await {
        let Some(promised) = answer.ok().and_then(|answer| wire::decode(&answer.head).ok()) else { continue };
        match promised {
            PromiseResponse::Granted { holds } => {
                granted += 1;
                for announced in holds {
                    let slot = announced.id.slot;
                    let inherited =
                        !matches!(slot, Slot::Worker { .. }) && announced.id.epoch < request.epoch;
                    if inherited
                        && newest.get(&slot).is_none_or(|(known, _)| announced.order() > known.order())
                    {
                        newest.insert(slot, (announced, peer));
                    }
                    core.learn(announced, None, Some(peer));
                }
            }
            PromiseResponse::Refused { promised, current, members } => {
                core.install(&members);
                core.state().election.defer_to(promised, current, Instant::now());
                if let Some(current) = current {
                    core.on_peer_epoch(current);
                }
            }
        }

        if core.state().election.wins(granted) {
            break;
        }
    }

    core.state().election.wins(granted).then_some(newest)
}

/// Fetches the checkpoints in `newest`, which the new aggregator must hold before it leads. Returns false if
/// a fetch fails.
async fn inherit_all(core: &Arc<Core>, newest: Newest) -> bool {
    let fetched =
        join_all(newest.into_values().map(|(newest, replica)| inherit(core, newest, replica))).await;
    !fetched.contains(&false)
}

/// Fetches the checkpoint `newest`, which `replica` holds, unless this node already holds it or a later one
/// of the same slot. Returns false if the fetch fails.
async fn inherit(core: &Arc<Core>, newest: Announcement, replica: NodeId) -> bool {
    {
        let catalogue = &mut core.state().catalogue;
        let held = catalogue.newest_first(newest.id.slot).find(|entry| entry.held);
        if held.is_some_and(|held| held.announced.order() >= newest.order()) {
            return true;
        }
        // Forget announced checkpoints that are later than `newest`. They were never acknowledged, and must
        // not evict `newest` from the catalogue.
        catalogue.forget_after(&newest);
    }
    core.learn(newest, None, Some(replica));
    let fetched = core.context.timers.transfer(None, stall_timeout(newest.bytes), core.bytes(&newest)).await;
    matches!(fetched, Ok(Some(_)))
}
