//! The clients that cast votes for players on the leaderboard (not Raft voters). They run on dedicated
//! threads and generate an open-loop load: each vote is due at a fixed time, regardless of earlier votes. A
//! vote is retried with the same idempotency key until it is acknowledged or times out.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::Full;
use replication::NodeId;
use schema::plan::options::kv::DEFAULT_VOTES_PER_S;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use workloads::keyvalue::history::{Ended, Kind, Log, Operation, Stage};
use workloads::keyvalue::load::Load;
use workloads::leaderboard::RankingEntry;
use workloads::leaderboard::check::{RankingMismatch, VotesCast, check};
use workloads::leaderboard::rest::IDEMPOTENCY_KEY;

use super::http_client::{Answer, ask, get};
use crate::clock;
use crate::kv::load::{Clients, Stages, Tally, Verified};

/// Prefix of the nodes' names in the load balancer's configuration.
pub const SERVER_PREFIX: &str = "node-";
/// The response header in which the load balancer names the answering node.
const SERVED_BY: &str = "x-served-by";
/// Maximum number of votes in flight. Further votes are not sent and count as failed.
const MAX_UNDER_WAY: usize = 4096;
/// One in this many leaderboard votes is sent again after its acknowledgement, as if the client had missed
/// the response. This checks that a repeated vote is not counted twice.
const REPEAT_EVERY: u64 = 10;
/// Retry delay if the response has no Retry-After header.
const PAUSE: Duration = Duration::from_millis(100);
/// Timeout of a GET request to a node.
const LOOK_TIMEOUT: Duration = Duration::from_secs(5);
/// Total time limit for retrying votes of unknown outcome after the load.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the nodes' copies of the leaderboard may take to converge after the load.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Upper bound on the retry delay, regardless of Retry-After.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// A vote and its outcome.
#[derive(Debug, Clone)]
struct Vote {
    /// The vote as the client observed it.
    operation: Operation,
    /// Whether it was sent again after it was acknowledged.
    repeated: bool,
    /// Whether sending the vote again returned a different vote count than the first time, which is an error.
    altered: bool,
}

/// Returns the node id for a name in the load balancer's configuration.
#[must_use]
pub fn node_of(name: &str) -> Option<u64> {
    name.strip_prefix(SERVER_PREFIX)?.parse().ok()
}

/// Starts the clients of a leaderboard, as [`Clients::of_nodes`] does for a key-value store. They send their
/// votes to `targets`, and verify the result on `nodes`.
///
/// # Errors
/// If their thread cannot be started.
pub fn start(
    load: Load,
    targets: Vec<SocketAddr>,
    nodes: BTreeMap<NodeId, SocketAddr>,
    log: Log,
    network: Option<OwnedFd>,
) -> anyhow::Result<Clients> {
    Clients::start(Voters::new(load, targets, nodes, log), network)
}

/// The state shared by all clients that cast leaderboard votes.
#[derive(Debug)]
struct Ballot {
    load: Load,
    /// The addresses that votes are sent to: that of the load balancer or, without one, those of all nodes.
    targets: Vec<SocketAddr>,
    /// Receives each vote as soon as its outcome is known.
    log: Log,
}

/// The clients that cast leaderboard votes, and the outcomes of their votes.
#[derive(Debug)]
struct Voters {
    ballot: Arc<Ballot>,
    /// The address at which each node serves its own copy of the leaderboard.
    nodes: BTreeMap<NodeId, SocketAddr>,
    votes: Vec<Vote>,
}

impl Voters {
    fn new(load: Load, targets: Vec<SocketAddr>, nodes: BTreeMap<NodeId, SocketAddr>, log: Log) -> Self {
        Self { ballot: Arc::new(Ballot { load, targets, log }), nodes, votes: Vec::new() }
    }
}

impl Stages for Voters {
    const THREADS: usize = 2;

    async fn connect(&mut self) -> anyhow::Result<()> {
        led(&self.ballot.targets).await;
        Ok(())
    }

    async fn fill(&mut self) -> anyhow::Result<()> {
        Ok(())
    }

    async fn load(&mut self, begin: Instant) -> anyhow::Result<u64> {
        self.votes = self.ballot.clone().run(begin).await?;
        Ok(0)
    }

    async fn verify(&mut self, nodes: &[NodeId]) -> anyhow::Result<Verified> {
        let mut living = self.nodes.clone();
        living.retain(|node, _| nodes.contains(node));
        let tally = judge_boards(&self.ballot, &self.votes, living).await;
        Ok(Verified { differing: Vec::new(), tally: Some(tally) })
    }

    async fn close(&mut self) {}
}

fn player(number: u32) -> String {
    format!("player-{number:04}")
}

/// The outcome of one request.
enum Attempt {
    /// The vote was counted; `node` reports that the player now has `votes`.
    Counted { votes: u64, node: u64 },
    /// The vote was rejected and must not be retried.
    Refused(String),
    /// The vote was not acknowledged but may have been counted; retry `after` a delay.
    Again { after: Duration },
}

impl Ballot {
    async fn run(self: Arc<Self>, begin: Instant) -> anyhow::Result<Vec<Vote>> {
        let rate = self.load.rate.unwrap_or(DEFAULT_VOTES_PER_S);
        let mut under_way = JoinSet::new();
        let mut done = Vec::new();
        for nth in 0.. {
            let due = Duration::from_secs_f64(nth as f64 / rate);
            if due.as_nanos() >= u128::from(self.load.duration_ns) {
                break;
            }
            sleep_until(begin + due).await;
            while let Some(ended) = under_way.try_join_next() {
                done.push(ended.context("a voter failed")?);
            }
            let due_ns = clock::monotonic_ns().saturating_sub((begin + due).elapsed().as_nanos() as u64);
            if under_way.len() < MAX_UNDER_WAY {
                let ballot = self.clone();
                under_way.spawn(async move { ballot.vote(nth, due_ns).await });
            } else {
                let operation = Operation { ended: Ended::Failed, ..self.operation(nth, due_ns) };
                self.log.add(operation);
                done.push(Vote { operation, repeated: false, altered: false });
            }
        }

        while let Some(ended) = under_way.join_next().await {
            done.push(ended.context("a voter failed")?);
        }
        Ok(done)
    }

    fn operation(&self, nth: u64, due_ns: u64) -> Operation {
        let now_ns = clock::monotonic_ns();
        Operation {
            stage: Stage::Load,
            client: (nth % u64::from(self.load.clients.max(1))) as u32,
            key: (nth % u64::from(self.load.entries)) as u32,
            kind: Kind::Set,
            value: Some(nth),
            intended_ns: due_ns,
            start_ns: now_ns,
            end_ns: now_ns,
            ended: Ended::Unknown,
            node: 0,
            attempts: 0,
        }
    }

    /// Casts a vote, retrying until it is acknowledged or times out.
    async fn vote(&self, nth: u64, due_ns: u64) -> Vote {
        let mut under_way = self.log.begin(self.operation(nth, due_ns));
        let within = Duration::from_nanos(self.load.operation_timeout_ns);
        let counted = self.persist(&mut under_way.operation, within).await;
        let mut vote = Vote { operation: under_way.operation, repeated: false, altered: false };
        drop(under_way);
        if let Some(votes) = counted
            && nth.is_multiple_of(REPEAT_EVERY)
            && let Attempt::Counted { votes: again, .. } = self.attempt(&vote.operation, within).await
        {
            vote.repeated = true;
            vote.altered = again != votes;
        }
        vote
    }

    /// Retries a vote of unknown outcome for up to `within`. Returns whether it was acknowledged.
    async fn settle(&self, vote: &Vote, within: Duration) -> bool {
        let mut operation = vote.operation;
        self.persist(&mut operation, within).await.is_some()
    }

    /// Sends a vote until it is acknowledged, and records the outcome in `operation`. Returns the player's
    /// count from the response.
    async fn persist(&self, operation: &mut Operation, within: Duration) -> Option<u64> {
        let until = Instant::now() + within;
        let nth = operation.value.unwrap_or(0);
        let counted = loop {
            operation.attempts += 1;
            let left = until.saturating_duration_since(Instant::now());
            match self.attempt(operation, left).await {
                Attempt::Counted { votes, node } => {
                    operation.ended = Ended::Ok;
                    operation.node = node;
                    break Some(votes);
                }
                Attempt::Refused(reason) => {
                    tracing::warn!(nth, reason, "a vote was refused");
                    // An earlier attempt may have been counted even though its response was lost.
                    operation.ended = if operation.attempts > 1 { Ended::Unknown } else { Ended::Failed };
                    break None;
                }
                Attempt::Again { after } => {
                    if Instant::now() + after >= until {
                        operation.ended = Ended::Unknown;
                        break None;
                    }
                    sleep(after).await;
                }
            }
        };
        operation.end_ns = clock::monotonic_ns();
        counted
    }

    /// Sends a vote once.
    async fn attempt(&self, vote: &Operation, within: Duration) -> Attempt {
        let nth = vote.value.unwrap_or(0);
        let to = self.targets[((nth + vote.attempts) % self.targets.len() as u64) as usize];
        let body = format!("{{\"player\": \"{}\"}}", player(vote.key));
        let request = Request::post("/add_vote")
            .header(header::HOST, to.to_string())
            .header(header::CONTENT_TYPE, "application/json")
            .header(IDEMPOTENCY_KEY, format!("{:016x}-{nth}", self.load.seed))
            .body(Full::new(Bytes::from(body)));
        let request = match request {
            Ok(request) => request,
            Err(error) => return Attempt::Refused(error.to_string()),
        };
        match ask(to, request, within).await {
            Ok(answer) => judge(&answer),
            Err(error) => {
                tracing::debug!(nth, error = format!("{error:#}"), "not answered");
                Attempt::Again { after: PAUSE }
            }
        }
    }
}

fn judge(answer: &Answer) -> Attempt {
    let text = |name: &str| answer.headers.get(name).and_then(|value| value.to_str().ok());
    match answer.status {
        StatusCode::OK => {
            let returned: Option<serde_json::Value> = serde_json::from_slice(&answer.body).ok();
            let votes = returned.and_then(|returned| returned["votes"].as_u64());
            let node = text(SERVED_BY).and_then(node_of).unwrap_or(0);
            // If the response lacks the player's vote count, retry. The idempotency key ensures that the vote
            // is not counted twice.
            votes.map_or(Attempt::Again { after: PAUSE }, |votes| Attempt::Counted { votes, node })
        }
        // The load balancer did not receive the request in time.
        StatusCode::REQUEST_TIMEOUT => Attempt::Again { after: PAUSE },
        status if status.is_client_error() => {
            Attempt::Refused(format!("{status}: {}", String::from_utf8_lossy(&answer.body)))
        }
        _ => {
            let returned =
                text("retry-after").and_then(|seconds| seconds.parse().ok()).map(Duration::from_secs);
            Attempt::Again { after: returned.unwrap_or(PAUSE).min(MAX_PAUSE) }
        }
    }
}

/// Waits until a node reports a leader.
async fn led(targets: &[SocketAddr]) {
    for turn in 0.. {
        let to = targets[turn % targets.len()];
        match fetch(to, "/healthz").await {
            Ok(health) if !health["leader"].is_null() => return,
            Ok(_) => {}
            Err(error) => tracing::debug!(error = format!("{error:#}"), "not ready"),
        }
        sleep(PAUSE).await;
    }
}

async fn fetch(from: SocketAddr, path: &str) -> anyhow::Result<Value> {
    let answer = ask(from, get(from, path)?, LOOK_TIMEOUT).await?;
    anyhow::ensure!(answer.status.is_success(), "{}", answer.status);
    Ok(serde_json::from_slice(&answer.body)?)
}

/// Retries the votes of unknown outcome, then compares every node's leaderboard with the votes that were
/// cast.
async fn judge_boards(ballot: &Ballot, votes: &[Vote], nodes: BTreeMap<NodeId, SocketAddr>) -> Tally {
    let mut tally = Tally::default();
    let mut cast: BTreeMap<String, VotesCast> = BTreeMap::new();
    let until = Instant::now() + SETTLE_TIMEOUT;
    for vote in votes {
        let cast = cast.entry(player(vote.operation.key)).or_default();
        tally.repeated += u64::from(vote.repeated);
        match vote.operation.ended {
            Ended::Ok => cast.acknowledged += 1,
            Ended::Failed => {}
            Ended::Unknown => {
                let left = until.saturating_duration_since(Instant::now());
                let settled = !left.is_zero() && ballot.settle(vote, left).await;
                tally.settled += u64::from(settled);
                *(if settled { &mut cast.acknowledged } else { &mut cast.unknown }) += 1;
            }
        }
    }

    let altered = votes.iter().filter(|vote| vote.altered).count();
    if altered > 0 {
        tally.failure = Some(format!("{altered} repeated votes returned a different count"));
    }

    let until = Instant::now() + CONVERGE_TIMEOUT;
    for (node, at) in nodes {
        if let Err(problem) = agrees(at, &cast, until).await {
            tally.failure.get_or_insert_with(|| format!("node {node}: {problem:#}"));
        }
    }
    tally
}

/// Waits until the leaderboard on the node at address `at` matches the votes in `cast`.
async fn agrees(at: SocketAddr, cast: &BTreeMap<String, VotesCast>, until: Instant) -> anyhow::Result<()> {
    loop {
        let board = fetch(at, "/player_rankings").await.and_then(|mut returned| {
            Ok(serde_json::from_value::<Vec<RankingEntry>>(returned["standings"].take())?)
        });
        let problem = match board {
            Ok(board) => match check(&board, cast) {
                Ok(()) => return Ok(()),
                // A vote was counted twice. Fail at once: counts only grow, so waiting cannot correct this.
                Err(problem @ RankingMismatch::Doubled { .. }) => return Err(problem.into()),
                Err(problem) => problem.into(),
            },
            Err(error) => error,
        };
        if Instant::now() >= until {
            return Err(problem);
        }
        sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;

    use super::*;

    #[test]
    fn responses_are_classified_as_counted_refused_or_retried() {
        let answer = |status: u16, headers: &[(&'static str, &str)], body: &'static str| {
            let mut map = HeaderMap::new();
            for (name, value) in headers {
                map.insert(*name, value.parse().unwrap());
            }
            judge(&Answer {
                status: StatusCode::from_u16(status).unwrap(),
                headers: map,
                body: Bytes::from_static(body.as_bytes()),
            })
        };
        let counted = answer(200, &[("x-served-by", "node-3")], r#"{"votes": 7}"#);
        assert!(matches!(counted, Attempt::Counted { votes: 7, node: 3 }));
        assert!(matches!(answer(200, &[], "{}"), Attempt::Again { .. }));
        assert!(matches!(answer(408, &[], ""), Attempt::Again { .. }));
        assert!(matches!(answer(422, &[], ""), Attempt::Refused(_)));
        let after = |attempt| match attempt {
            Attempt::Again { after } => after,
            _ => Duration::MAX,
        };
        assert_eq!(after(answer(503, &[("retry-after", "1")], "")), Duration::from_secs(1));
        assert_eq!(after(answer(503, &[("retry-after", "900")], "")), MAX_PAUSE);
        assert_eq!(after(answer(502, &[], "")), PAUSE);
    }
}
