//! Distributed averaging. The parameters are split into index ranges, called *slices*. Each worker averages
//! some of the slices over the trained parameters (*updates*) of all workers, and the aggregator concatenates
//! the results.
//!
//! ```text
//!   workers    --slices of their updates--> each other     about one copy in and one out per worker
//!   workers    --averaged slices----------> aggregator     one copy in total
//! ```
//!
//! No link carries more than one copy of the parameters, whereas central averaging sends every update over
//! the aggregator's link. The result is bit-identical (see [`Average`](super::Average)). An aggregator that trains is
//! also one of the workers, and so receives about two copies.
//!
//! The aggregator chooses one set of updates for all slices. If an update is unavailable, all slices are
//! averaged again without it. A worker receives a new slice whenever it returns one, so workers with faster
//! links do more of the work, and the slices of a failed worker are reassigned.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use replication::NodeId;
use replication::blobs::Courier;
use replication::net::Timers;
use support::pool::Assembly;
use transport::{Class, Transport, TransportError};

use super::leadership::{Leadership, RETRY_PAUSE};
use super::model;
use super::protocol::{self, Cause, Contribution, FitResult, Missing, SliceOrder};
use super::worker::Worker;

/// Target number of slices per worker. More slices adapt better to link speeds but need more messages.
const SLICES_PER_WORKER: usize = 32;
/// Minimum parameters per slice, except for the last. Below this size, message overhead dominates the
/// transfer time.
const LEAST_PER_SLICE: usize = 7 * 1024;
/// Number of slices assigned to a worker at a time. With two, the worker can download the data for one slice
/// while it returns the result of the other.
const SLICES_AT_ONCE: usize = 2;
/// Maximum concurrent downloads per slice. More would overflow the worker's receive buffer.
const FETCHES_AT_ONCE: usize = 2;

/// How long a download may stall before it is abandoned.
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);
const FETCH_ATTEMPTS: u32 = 3;

/// How long a worker may take to respond to a reachability probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum size of the parameters for distributed averaging. Smaller updates are returned with the workers' results,
/// which saves the round trips for assigning and fetching slices.
const LEAST_BYTES: u64 = 512 * 1024;

/// Returns whether `workers` should average parameters of this size among themselves. That saves all copies over
/// the aggregator's link but one, and costs a few round trips for every slice.
pub(super) fn is_worthwhile(courier: &Courier, parameter_bytes: u64, workers: &[NodeId]) -> bool {
    if !courier.may_relay() || parameter_bytes < LEAST_BYTES || workers.len() < 2 {
        return false;
    }
    let others = workers.len() - 1;
    let parameters = parameter_bytes as usize / size_of::<f32>();
    let slices = parameters.div_ceil(workers.len() * LEAST_PER_SLICE).min(SLICES_PER_WORKER);
    let round_trips = slices.div_ceil(SLICES_AT_ONCE) * (1 + others.div_ceil(FETCHES_AT_ONCE));
    courier.round_trip(workers) * (round_trips as u32) < courier.copy_time(parameter_bytes) * others as u32
}

/// Downloads a slice of an update. The request is idempotent, so it is retried on failure.
///
/// # Errors
/// Returns the error of the last attempt.
pub(super) async fn fetch(
    learning: &Arc<dyn Transport>,
    Contribution { worker, update, .. }: Contribution,
    slice: &Range<u64>,
) -> Result<Bytes, Missing> {
    let request = protocol::frame(protocol::FETCH_UPDATE, &(update, slice));
    let timers = Timers::new(learning.clone());
    let mut failure = Missing::new(worker, Cause::Unreachable, "");

    for _ in 0..FETCH_ATTEMPTS {
        let response = learning.request(worker, Class::LearningBulk, request.clone());
        match timers.transfer(Some(worker), FETCH_TIMEOUT, response).await {
            Ok(Ok(response)) => return Ok(response.into_body()),
            // Retry a refusal too, because the request may have been corrupted in transit.
            Ok(Err(TransportError::Refused { reason, .. })) => {
                failure = Missing::new(worker, Cause::Refused, reason)
            }
            Ok(Err(error)) => failure = Missing::new(worker, Cause::Unreachable, error),
            Err(_) => {
                return Err(Missing::new(
                    worker,
                    Cause::Late,
                    format!("its update made no progress for {FETCH_TIMEOUT:?}"),
                ));
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    Err(failure)
}

impl Worker {
    /// Averages a slice of the parameters. Returns the encoded slice, or the list of missing updates.
    pub(super) async fn average(&self, order: &SliceOrder) -> Result<Bytes, Vec<Missing>> {
        let SliceOrder { slice, updates, .. } = order;

        // Each worker starts with the update of the next higher node id, so that the workers do not all fetch
        // from the same node first.
        let begin = updates.partition_point(|update| update.worker <= self.node());
        let (before, after) = updates.split_at(begin);
        let in_order: Vec<Contribution> = after.iter().chain(before).copied().collect();
        let mut fetched = stream::iter(in_order)
            .map(|of| async move {
                if of.worker != self.node() {
                    return (of, fetch(self.learning(), of, slice).await);
                }
                let own = self.update_slice(of.update, slice);
                (of, own.map_err(|reason| Missing::new(of.worker, Cause::Refused, reason)))
            })
            .buffer_unordered(FETCHES_AT_ONCE);

        let mut average = self.learner().average(slice.start as usize..slice.end as usize);
        let mut missing = Vec::new();
        while let Some((of, bytes)) = fetched.next().await {
            let added = bytes.and_then(|bytes| {
                let added = average.add_encoded(bytes, of.update, of.examples);
                added.map_err(|reason| Missing::new(of.worker, Cause::Unusable, reason))
            });
            missing.extend(added.err());
        }

        if !missing.is_empty() {
            return Err(missing);
        }
        average.finish_encoded().ok_or(missing)
    }
}

/// Splits `parameters` parameters into consecutive slices for `workers` workers. Each starts at a multiple of
/// `alignment`.
fn slices(parameters: usize, workers: usize, alignment: usize) -> Vec<Range<u64>> {
    let width = parameters.div_ceil(SLICES_PER_WORKER * workers.max(1)).max(LEAST_PER_SLICE);
    let width = width.next_multiple_of(alignment);
    (0..parameters).step_by(width).map(|begin| begin as u64..(begin + width).min(parameters) as u64).collect()
}

/// The updates that a worker could not fetch, keyed by their owner. Empty if the worker itself failed.
type Missed = BTreeMap<NodeId, Missing>;

/// Returns the updates to exclude from the average. `missed` lists, for each worker, the updates that it
/// could not fetch. A report is ignored if the reporting worker's own link is the likely cause. This applies
/// if a supposedly unreachable worker answers the aggregator (it is in `reachable`), or if the reporting
/// worker timed out on most updates.
fn excluded(
    missed: &BTreeMap<NodeId, Missed>,
    updates: usize,
    reachable: &BTreeSet<NodeId>,
) -> BTreeMap<NodeId, Missing> {
    let mut excluded = BTreeMap::new();
    for missing in missed.values() {
        let late = missing.values().filter(|missing| missing.cause == Cause::Late).count();
        let counts = |missing: &&Missing| match missing.cause {
            Cause::Refused | Cause::Unusable => true,
            Cause::Unreachable => !reachable.contains(&missing.worker),
            Cause::Late => 2 * late <= updates,
        };
        excluded.extend(missing.values().filter(counts).map(|missing| (missing.worker, missing.clone())));
    }
    excluded
}

/// The progress of averaging in slices: which slices are still to be assigned, which are done, and what
/// failed.
#[derive(Default)]
struct Progress {
    waiting: VecDeque<Range<u64>>,
    /// The output buffer for all slices. `done` counts the slices filled in so far.
    averaged: Assembly,
    done: usize,
    /// The missing updates, keyed by the worker that reported them.
    missed: BTreeMap<NodeId, Missed>,
}

impl Leadership<'_> {
    /// Averages the updates of `results` in slices. Removes unavailable updates from `results` and reports
    /// each to `on_excluded`. Returns the encoded parameters, or `None` if too few updates remain.
    pub(super) async fn average_in_slices(
        &self,
        results: &mut BTreeMap<NodeId, FitResult>,
        mut on_excluded: impl FnMut(Missing),
    ) -> Option<Bytes> {
        let mut averagers: BTreeSet<NodeId> =
            results.keys().copied().filter(|node| *node != self.epoch.node).collect();
        // A number in a client's model may take two words.
        let alignment = if self.config().client.is_some() { 2 } else { 1 };
        let slices = slices(self.config().parameters(), averagers.len(), alignment);
        let start = || Progress {
            waiting: slices.clone().into(),
            averaged: Assembly::new(self.config().parameters() * size_of::<f32>()),
            ..Progress::default()
        };
        let progress = Mutex::new(start());

        while results.len() >= self.config().min_fit_clients as usize {
            // If no worker is left to average slices, the aggregator averages them itself.
            let own = BTreeSet::from([self.epoch.node]);
            let asked = if averagers.is_empty() { &own } else { &averagers };
            let updates: Vec<Contribution> = results
                .iter()
                .map(|(worker, result)| Contribution {
                    worker: *worker,
                    update: result.update,
                    examples: result.examples,
                })
                .collect();

            let lanes = asked.iter().flat_map(|worker| std::iter::repeat_n(*worker, SLICES_AT_ONCE));
            join_all(lanes.map(|worker| self.assign_slices(worker, &updates, &progress))).await;

            let missed = std::mem::take(&mut progress.lock().missed);
            if progress.lock().done == slices.len() {
                return Some(std::mem::take(&mut progress.lock().averaged).finish());
            }
            let out = if averagers.is_empty() {
                missed.into_values().flatten().collect()
            } else {
                self.exclude_failed(&missed, results.len(), &mut averagers).await
            };

            if !out.is_empty() {
                results.retain(|worker, _| !out.contains_key(worker));
                *progress.lock() = start();
            }
            out.into_values().for_each(&mut on_excluded);
        }
        None
    }

    /// Lets `worker` average one waiting slice after another, until none is left or it fails.
    async fn assign_slices(&self, worker: NodeId, updates: &[Contribution], progress: &Mutex<Progress>) {
        while !progress.lock().missed.contains_key(&worker) {
            let Some(slice) = progress.lock().waiting.pop_front() else { return };
            let order = SliceOrder { epoch: self.epoch, slice, updates: updates.to_vec() };
            let averaged = self.ask_for_slice(worker, &order).await;

            let mut progress = progress.lock();
            match averaged {
                Ok(averaged) => {
                    let begin = order.slice.start as usize * size_of::<f32>();
                    progress.averaged.write(begin, &averaged);
                    progress.done += 1;
                }
                Err(missing) => {
                    progress.waiting.push_front(order.slice);
                    let missing = missing.into_iter().map(|missing| (missing.worker, missing));
                    progress.missed.entry(worker).or_default().extend(missing);
                }
            }
        }
    }

    /// Returns which of the `updates` to exclude from the average, and removes the `averagers` that have failed.
    async fn exclude_failed(
        &self,
        missed: &BTreeMap<NodeId, Missed>,
        updates: usize,
        averagers: &mut BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, Missing> {
        let missing = missed.values().flat_map(BTreeMap::values);
        let unreachable = missing.filter(|missing| missing.cause == Cause::Unreachable);
        let reachable = self.reachable(unreachable.map(|missing| missing.worker).collect()).await;
        let out = excluded(missed, updates, &reachable);

        // Assign no more slices to a worker that failed or whose own update was excluded. Also drop a
        // worker that could not fetch an update that stays included, because it would fail again.
        let is_explained =
            |missing: &Missed| !missing.is_empty() && missing.keys().all(|worker| out.contains_key(worker));
        averagers.retain(|node| !out.contains_key(node) && missed.get(node).is_none_or(is_explained));
        out
    }

    async fn ask_for_slice(&self, worker: NodeId, order: &SliceOrder) -> Result<Bytes, Vec<Missing>> {
        if worker == self.epoch.node {
            return self.aggregator.worker.average(order).await;
        }
        let request = protocol::frame(protocol::AVERAGE, order);

        let expected = (order.slice.end - order.slice.start) as usize;
        let in_order = |missing: &Missing| order.updates.iter().any(|update| update.worker == missing.worker);
        for _ in 0..FETCH_ATTEMPTS {
            let response = self.aggregator.learning.request(worker, Class::LearningBulk, request.clone());
            // No timeout is needed: the worker abandons stalled downloads, and an unresponsive worker is
            // disconnected.
            if let Ok(response) = response.await
                && let Ok(missing) = protocol::head::<Vec<Missing>>(&response)
            {
                let averaged = response.into_body();
                if missing.is_empty() && model::decode_sized(&averaged, expected).is_ok() {
                    return Ok(averaged);
                }
                return Err(missing.into_iter().filter(in_order).collect());
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(Vec::new())
    }

    /// Returns the `workers` that respond to a probe, plus the aggregator.
    async fn reachable(&self, workers: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let timers = Timers::new(self.aggregator.learning.clone());
        let answers = join_all(workers.into_iter().map(async |worker| {
            let request = protocol::frame(protocol::PROBE, &());
            let answer = self.aggregator.learning.request(worker, Class::LearningControl, request);
            matches!(timers.reply(PROBE_TIMEOUT, answer).await, Ok(Ok(_))).then_some(worker)
        }));
        answers.await.into_iter().flatten().chain([self.epoch.node]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing(worker: u64, cause: Cause) -> Missing {
        Missing::new(NodeId(worker), cause, "a reason")
    }

    /// Returns which updates of nodes 1 to 5 are excluded, given these reports. The aggregator can reach
    /// nodes 1 to 3.
    fn out(missed: &[(u64, Vec<Missing>)]) -> Vec<u64> {
        let by_worker = |missing: &Vec<Missing>| {
            missing.iter().map(|missing| (missing.worker, missing.clone())).collect()
        };
        let missed = missed.iter().map(|(by, missing)| (NodeId(*by), by_worker(missing))).collect();
        let reachable = (1..=3).map(NodeId).collect();
        excluded(&missed, 5, &reachable).into_keys().map(|node| node.0).collect()
    }

    #[test]
    fn slices_cover_every_parameter_exactly_once() {
        for (parameters, workers) in [(1, 3), (7, 2), (62_006, 9), (2_000_000, 9), (2_000_000, 1), (5, 0)] {
            let slices = slices(parameters, workers, 1);
            assert_eq!((slices[0].start, slices.last().unwrap().end), (0, parameters as u64));
            assert!(
                slices.windows(2).all(|pair| pair[0].end == pair[1].start && pair[0].start < pair[0].end)
            );
            assert!(slices.len() <= SLICES_PER_WORKER * workers.max(1));
        }
    }

    #[test]
    fn an_unavailable_update_is_excluded() {
        assert_eq!(out(&[(1, vec![missing(4, Cause::Unreachable)])]), [4]);
        assert_eq!(
            out(&[(1, vec![missing(2, Cause::Refused)]), (2, vec![missing(3, Cause::Unusable)])]),
            [2, 3]
        );
    }

    #[test]
    fn reports_from_a_worker_with_a_faulty_link_are_ignored() {
        assert!(out(&[(1, vec![missing(2, Cause::Unreachable)])]).is_empty(), "the aggregator reaches it");
        let all_but_itself = (2..=5).map(|worker| missing(worker, Cause::Late)).collect();
        assert_eq!(out(&[(1, all_but_itself), (2, vec![missing(5, Cause::Late)])]), [5]);
        assert!(out(&[(1, vec![])]).is_empty());
    }
}
