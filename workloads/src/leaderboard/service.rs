//! Accepts votes on any node, and forwards each to the leader until it is acknowledged or times out.
//!
//! A vote keeps its idempotency key across retries, so it counts once. The HTTP layer is in `rest`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use transport::{Class, Transport, TransportError};

use super::board::{self, Invalid, MAX_PLAYERS, RankingEntry};
use crate::keyvalue::Server;
use crate::keyvalue::client::round;
use crate::keyvalue::message::{Effect, Refused, Request, Response, Status, decode, encode};

/// Timeout of a vote, after which the voter is asked to retry.
pub const VOTE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of one request to the leader, after which this node looks for the current leader again.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Initial and maximum pause between attempts to forward a vote. The pause grows exponentially, so that the
/// retries of hundreds of waiting votes do not slow down a leader election.
const PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(400);
/// Maximum number of concurrent votes. Beyond that the voter is asked to retry.
pub const MAX_CONCURRENT_VOTES: usize = 1024;

/// An acknowledged vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counted {
    /// The player's votes, this one included.
    pub votes: u64,
    /// The idempotency key of the vote.
    pub key: String,
}

/// Why a vote was rejected or not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VoteError {
    #[error(transparent)]
    Invalid(#[from] Invalid),
    #[error("this Idempotency-Key was used for a vote for another player")]
    KeyReused,
    #[error("the vote cannot be counted: {0}")]
    Uncountable(Refused),
    #[error("the board is full: it has {MAX_PLAYERS} players, and accepts no new ones")]
    BoardFull,
    #[error("too many votes at once; this one was not counted")]
    Busy,
    /// The vote was not acknowledged before the timeout.
    #[error("no leader found within {}{}", round(*.waited), if *.maybe { "; the vote may have been counted: repeat it with the same Idempotency-Key" } else { "" })]
    NoLeader {
        /// Time since the vote arrived.
        waited: Duration,
        /// Whether the vote may have been counted.
        maybe: bool,
        /// The idempotency key with which to repeat the vote.
        key: String,
    },
}

/// The leaderboard service of one node. It forwards votes to the leader and reads the ranking from the local
/// replica.
#[derive(Debug)]
pub struct VoteService {
    server: Server,
    transport: Arc<dyn Transport>,
    concurrent: Semaphore,
    /// A random number in every idempotency key that this service generates. It keeps these keys distinct
    /// from the keys of other nodes and of earlier runs of this node.
    nonce: u64,
    keys_issued: AtomicU64,
}

impl VoteService {
    /// Creates the service on the node of `server`. `transport` must reach the other nodes' servers, and
    /// `nonce` must be a fresh random number for each process.
    #[must_use]
    pub fn new(server: Server, transport: Arc<dyn Transport>, nonce: u64) -> Self {
        Self {
            server,
            transport,
            concurrent: Semaphore::new(MAX_CONCURRENT_VOTES),
            nonce,
            keys_issued: AtomicU64::new(0),
        }
    }

    /// Counts a vote for `player`, at most once per `key`. Generates a key if none is given.
    ///
    /// The check for a full board reads this node's replica, so concurrent votes may exceed the limit by a
    /// few players. The limit only serves to keep the service responsive.
    ///
    /// # Errors
    /// Fails if the vote is invalid, the board is full, the node is overloaded, or no leader acknowledges the
    /// vote within [`VOTE_TIMEOUT`].
    pub async fn vote(&self, player: &str, key: Option<String>) -> Result<Counted, VoteError> {
        let begun = Instant::now();
        let key = key.unwrap_or_else(|| self.key());
        let request = Request::Write(board::vote(player, &key)?);
        if self.server.read_replica(|machine| board::is_full_for(machine, player)) {
            return Err(VoteError::BoardFull);
        }

        let _permit = self.concurrent.try_acquire().map_err(|_| VoteError::Busy)?;
        let until = begun + VOTE_TIMEOUT;
        let mut unsure = false;
        let mut pause = PAUSE;
        loop {
            match timeout_at(until, self.attempt(&request)).await {
                Ok(Response::Written { effect, .. }) => return counted(effect, key),
                Ok(Response::Unavailable { maybe, .. }) => unsure |= maybe,
                Ok(_) => {}
                Err(_) => unsure = true,
            }

            if Instant::now() + pause >= until {
                return Err(VoteError::NoLeader { waited: begun.elapsed(), maybe: unsure, key });
            }
            sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    fn key(&self) -> String {
        format!(
            "{}-{:016x}-{}",
            self.transport.local(),
            self.nonce,
            self.keys_issued.fetch_add(1, Ordering::Relaxed)
        )
    }

    /// Sends the request to this node, and to the leader if this node redirects.
    async fn attempt(&self, request: &Request) -> Response {
        let response = self.server.answer(request.clone()).await;
        let Response::Redirect { leader: Some(leader) } = response else { return response };
        let unavailable = |maybe, reason: String| Response::Unavailable { maybe, reason };
        let asked = self.transport.request(leader, Class::LearningControl, encode(request));
        match timeout(REQUEST_TIMEOUT, asked).await {
            Ok(Ok(frame)) => decode(frame).unwrap_or_else(|refusal| unavailable(true, refusal.0)),
            Ok(Err(error)) => {
                unavailable(matches!(error, TransportError::Interrupted { .. }), error.to_string())
            }
            Err(_) => unavailable(true, format!("node {leader} did not respond")),
        }
    }

    /// Returns the ranking from this node's replica, which may be stale.
    #[must_use]
    pub fn ranking(&self) -> Vec<RankingEntry> {
        board::ranking(self.server.read_replica(board::players))
    }

    /// Returns the status of this node's key-value server.
    #[must_use]
    pub fn status(&self) -> Status {
        self.server.status()
    }
}

fn counted(effect: Effect, key: String) -> Result<Counted, VoteError> {
    match effect {
        Effect::Sum(votes) => Ok(Counted { votes: votes.unsigned_abs(), key }),
        Effect::Refused(Refused::KeyReused) => Err(VoteError::KeyReused),
        Effect::Refused(refused) => Err(VoteError::Uncountable(refused)),
        // A vote is an `Add` command, which never has these results.
        Effect::Opened(_) | Effect::Done { .. } => Err(VoteError::Uncountable(Refused::NotANumber)),
    }
}
