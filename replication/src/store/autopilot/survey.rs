//! Measures links for the leader, and answers the leader's requests to do so.
//!
//! Writes cannot tell which follower would be a better leader, because followers send little to each other. So a node
//! times an *echo*: a probe that its peer sends back, which covers both directions of the path.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use support::NodeId;
use tokio::time::{Instant, sleep};
use transport::{Class, Frame};

use super::links::{Check, Group, MAX_PROBE_BYTES, Ranking, SURVEY_PAUSE, Sample, screening_paths};
use crate::net::wire;
use crate::protocol::Context;

/// How long a peer has to answer, and how long the echoes of one measurement may take.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The resolution of the timers.
const MIN_ECHO_TIME: Duration = Duration::from_millis(1);
/// Traffic is averaged over at least this time, because buffers accept a burst faster than the link carries it.
const MIN_TRAFFIC_WINDOW: Duration = Duration::from_secs(15);
/// The pause between two surveys is at least the age of the check divided by this, so a long check stays cheap.
const PAUSES_PER_CHECK: u32 = 6;

/// A request of the leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum LinkRequest {
    /// Asks for a [`Report`].
    Report,
    /// Asks for the result of [`measure`].
    Measure { peer: NodeId, bytes: u64 },
    /// Announces that the application has named the receiver as the next leader, whatever its link.
    Appoint,
    /// Asks for an empty answer, which a node refuses if its disk cannot store checkpoints.
    Ping,
}

/// What a node tells the leader about itself.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(super) is_fit: bool,
    sent_bytes: u64,
    received_bytes: u64,
}

impl Report {
    pub(super) fn new(context: &Context, is_fit: bool) -> Self {
        let mut report = Self { is_fit, sent_bytes: 0, received_bytes: 0 };
        for transport in context.learning.iter().chain([&context.transport]) {
            let bulk = transport.traffic().bulk;
            report.sent_bytes += bulk.sent_bytes;
            report.received_bytes += bulk.received_bytes;
        }
        report
    }

    /// Returns the bytes that have moved in the busier direction since the report `earlier`.
    fn bytes_since(self, earlier: Self) -> u64 {
        let sent = self.sent_bytes.saturating_sub(earlier.sent_bytes);
        sent.max(self.received_bytes.saturating_sub(earlier.received_bytes))
    }
}

fn bytes_per_s(bytes: u64, time: Duration) -> u64 {
    (bytes as f64 / time.as_secs_f64()) as u64
}

/// Returns how long a probe of `bytes` may take. A large one gets more time, because a probe that times out makes
/// its link look faster than it is.
fn probe_timeout(bytes: u64) -> Duration {
    const BYTES_PER_TIMEOUT: u64 = 32 * 1024;
    const MAX_TIMEOUTS: u64 = 4;
    TIMEOUT * (bytes / BYTES_PER_TIMEOUT).clamp(1, MAX_TIMEOUTS) as u32
}

pub(super) async fn ask<T: DeserializeOwned>(
    context: &Context,
    peer: NodeId,
    request: LinkRequest,
) -> Option<T> {
    let timeout =
        if let LinkRequest::Measure { bytes, .. } = request { 2 * probe_timeout(bytes) } else { TIMEOUT };
    let answer =
        context.transport.request(peer, Class::Election, Frame::new(wire::LINKS, wire::encode(&request)));
    wire::decode(&context.timers.reply(timeout, answer).await.ok()?.ok()?.head).ok()
}

/// Returns the reports of this node and of the peers that answer.
async fn reports(context: &Context) -> BTreeMap<NodeId, Report> {
    let own = (context.local(), Report::new(context, true));
    let peers = context.transport.connected().borrow().clone();
    let report = async |peer| Some((peer, ask(context, peer, LinkRequest::Report).await?));
    join_all(peers.into_iter().map(report)).await.into_iter().flatten().chain([own]).collect()
}

fn fit_among(reports: &BTreeMap<NodeId, Report>) -> BTreeSet<NodeId> {
    reports.iter().filter(|(_, report)| report.is_fit).map(|(node, _)| *node).collect()
}

/// Returns the nodes that report now that they are fit.
pub(super) async fn fit_nodes(context: &Context) -> BTreeSet<NodeId> {
    fit_among(&reports(context).await)
}

async fn echo(context: &Context, peer: NodeId, bytes: usize) -> Option<Duration> {
    let probe = Frame::new(wire::ECHO, Vec::new()).with_segment(vec![0; bytes].into());
    let begun = Instant::now();
    let answer = context.transport.request(peer, Class::Blob, probe).await.ok()?;
    (answer.body_len() == bytes).then(|| begun.elapsed())
}

/// Returns the rate of the path to `peer` in bytes per second, from an echo of `bytes`, or `None` if it is broken.
pub(super) async fn measure(context: &Context, peer: NodeId, bytes: u64) -> Option<u64> {
    let bytes = bytes.min(MAX_PROBE_BYTES);
    let timing = async {
        // The empty echoes open the connection, and tell the latency, which must not count as a low rate.
        let before = echo(context, peer, 0).await?;
        let loaded = echo(context, peer, bytes as usize).await?;
        let after = echo(context, peer, 0).await?;
        let latency = before.min(after).min(context.timers.round_trip(peer));
        Some(loaded.saturating_sub(latency).max(MIN_ECHO_TIME))
    };

    let timeout = probe_timeout(bytes);
    let time = context.timers.reply(timeout, timing).await.unwrap_or(Some(timeout))?;
    Some(bytes_per_s(2 * bytes, time))
}

/// Measures `paths` one after the other, so that the probes do not compete on a shared medium.
async fn probe(context: &Context, paths: Vec<[NodeId; 2]>, bytes: u64) -> Vec<Sample> {
    let mut samples = Vec::new();
    for ends @ [from, peer] in paths {
        let rate = if from == context.local() {
            measure(context, peer, bytes).await
        } else {
            ask(context, from, LinkRequest::Measure { peer, bytes }).await.flatten()
        };
        samples.extend(rate.map(|bytes_per_s| Sample { ends, bytes_per_s }));
    }
    samples
}

/// Runs one [`Check`] on the leader. `group` returns the current group, given the nodes that are fit.
pub(super) async fn rank(
    context: &Context,
    checkpoint_bytes: u64,
    is_thorough: bool,
    group: impl Fn(BTreeSet<NodeId>) -> Group,
    rng: &mut ChaCha8Rng,
) -> Ranking {
    let begun = Instant::now();
    let first_reports = reports(context).await;
    let first_group = group(fit_among(&first_reports));
    let known_slow = context.slow_nodes();
    let is_leader_fast = !known_slow.is_empty() && !known_slow.contains(&context.local());
    let mut check = Check::new(&first_group, checkpoint_bytes, known_slow);
    if is_thorough {
        check.make_thorough();
    }

    if !is_leader_fast {
        let mut nodes: Vec<NodeId> = first_reports.keys().copied().collect();
        nodes.shuffle(rng);
        nodes.sort_by_key(|node| *node != context.local());
        let samples = probe(context, screening_paths(&nodes), check.probe_bytes()).await;
        if !check.screen(&samples, &first_group) {
            return Ranking::default();
        }
    }

    loop {
        let elapsed = begun.elapsed();
        let reports = reports(context).await;
        for (node, report) in reports.iter().filter(|_| elapsed >= MIN_TRAFFIC_WINDOW) {
            let Some(first) = first_reports.get(node) else { continue };
            check.record_rate(*node, bytes_per_s(report.bytes_since(*first), elapsed));
        }

        let surveyed = probe(context, check.survey_paths(reports.keys().copied()), check.probe_bytes()).await;
        check.record_survey(&surveyed);
        let verified = probe(context, check.verifying_paths(context.local()), check.probe_bytes()).await;
        check.record(&verified);
        tracing::debug!(?check, "surveyed the links");

        if let Some(ranking) = check.conclude(&group(fit_among(&reports)), elapsed) {
            return ranking;
        }
        check.adapt_probes();
        sleep(SURVEY_PAUSE.max(elapsed / PAUSES_PER_CHECK)).await;
    }
}
