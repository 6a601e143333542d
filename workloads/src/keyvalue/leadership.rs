//! The leader's work during one epoch. It writes queued commands in batches, with one batch in flight at a
//! time; answers reads after the store confirms its leadership; and writes snapshots when they are due.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use replication::{
    AnyStore, Checkpoint, CheckpointStoreExt as _, Confirmation, Epoch, Outcome, Receipt, StoreError,
};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::journal::SnapshotPolicy;
use super::message::{Change, Command, Effect, Freshness, Response};
use super::replica::{SinceSnapshot, may_diverge};
use super::shared::{Leadership, PAUSE, Read, Shared, Write, look_up, unavailable};

pub(super) const MAX_BATCH_COMMANDS: usize = 1024;
/// Size in bytes at which a batch is full.
pub(super) const MAX_BATCH_BYTES: usize = 1024 * 1024;
/// Capacity of the leader's write queue and of its read queue. Further requests wait until there is room.
const WAITING: usize = 4096;
/// If the leader expects fewer commands than this for the next batch, it writes the batch without waiting for
/// more.
const FEW_COMMANDS: usize = 8;
/// Maximum time that the leader waits for more commands before it writes a batch. It waits half as long as
/// the previous batch took to write, up to this limit.
const MAX_BATCH_WAIT: Duration = Duration::from_millis(10);
/// Maximum number of reads served by one leadership confirmation.
const MAX_READS: usize = 1024;

impl Shared {
    /// Serves as the leader of `epoch` until the store refuses a batch or a confirmation.
    pub(super) async fn lead(&self, epoch: Epoch) {
        let (writes, waiting_writes) = mpsc::channel(WAITING);
        let (reads, waiting_reads) = mpsc::channel(WAITING);
        *self.leadership.lock() = Some(Leadership { writes, reads });
        let error = tokio::select! {
            error = self.write_batches(epoch, waiting_writes) => error,
            error = self.answer_reads(epoch, waiting_reads) => error,
        };
        *self.leadership.lock() = None;
        tracing::info!(%epoch, %error, "leadership ended");
        sleep(PAUSE).await;
    }

    async fn write_batches(&self, epoch: Epoch, mut queue: mpsc::Receiver<Write>) -> StoreError {
        if may_diverge(self.store.as_ref())
            && let Err(Failed { error, .. }) = self.begin(epoch).await
        {
            return error;
        }

        let policy = SnapshotPolicy::of(self.store.guarantees());
        let mut waiting = VecDeque::new();
        let mut snapshots = SnapshotWriter::default();
        let mut wait = BatchWait::default();

        loop {
            wait.receive(&mut queue, &mut waiting).await;
            let begun = Instant::now();
            let (commands, replies) = take(&mut waiting);
            let answered = commands.len();
            let (effects, first) = match self.append(epoch, commands).await {
                Ok(applied) => applied,
                Err(Failed { error, maybe }) => {
                    let refused = Response::Unavailable { maybe, reason: error.to_string() };
                    replies.into_iter().for_each(|reply| drop(reply.send(refused.clone())));
                    return error;
                }
            };

            for ((effect, index), reply) in effects.into_iter().zip(first..).zip(replies) {
                // The client may have stopped waiting.
                let _ = reply.send(written(effect, index));
            }

            wait = BatchWait::after(answered, waiting.len() + queue.len(), begun.elapsed());
            if let Err(error) = snapshots.keep_up(self, epoch, policy).await {
                return error;
            }
        }
    }

    /// Writes a snapshot at the start of `epoch`. On backends without a log, the histories of two leaders can
    /// diverge; this snapshot tells all nodes which history to continue from.
    async fn begin(&self, epoch: Epoch) -> Result<(), Failed> {
        // Write an empty batch first, so that this snapshot gets a higher number than every earlier snapshot.
        self.append(epoch, Vec::new()).await?;
        let snapshot = self.replica.lock().snapshot().to_checkpoint(epoch);
        put(&self.store, snapshot).await?;
        self.replica.lock().note_snapshot(SinceSnapshot::default());
        Ok(())
    }

    /// Writes a batch and applies it; returns the result of each command, and the index of the first.
    async fn append(&self, epoch: Epoch, commands: Vec<Command>) -> Result<(Vec<Effect>, u64), Failed> {
        let (batch, number) = self.replica.lock().next(commands);
        let checkpoint = batch.to_checkpoint(epoch, number);
        let id = checkpoint.id();
        let bytes = checkpoint.parameters().len() as u64;
        put(&self.store, checkpoint).await?;
        self.rates.lock().note(Instant::now(), |bucket| bucket.appends += 1);
        let mut replica = self.replica.lock();
        let first = replica.machine().index() + 1;
        Ok((replica.apply(id, bytes, &batch), first))
    }

    async fn answer_reads(&self, epoch: Epoch, mut queue: mpsc::Receiver<Read>) -> StoreError {
        let mut waiting = Vec::new();
        loop {
            if queue.recv_many(&mut waiting, MAX_READS).await == 0 {
                // The queue cannot close here, because `Leadership` holds its sender while this function
                // runs.
                std::future::pending::<()>().await;
            }

            let lease = waiting.iter().all(|read| read.freshness == Freshness::Lease);
            match self.confirm(epoch, lease).await {
                Ok(()) => {
                    let replica = self.replica.lock();
                    for Read { query, reply, .. } in waiting.drain(..) {
                        let _ = reply.send(look_up(replica.machine(), &query));
                    }
                }
                Err(error @ (StoreError::NotAggregator { .. } | StoreError::Closed { .. })) => return error,
                Err(error) => {
                    for Read { reply, .. } in waiting.drain(..) {
                        let _ = reply.send(unavailable(&error));
                    }
                }
            }
        }
    }

    async fn confirm(&self, epoch: Epoch, lease: bool) -> Result<(), StoreError> {
        if lease && self.store.confirm(epoch, Confirmation::Lease).await.is_ok() {
            return Ok(());
        }
        self.store.confirm(epoch, Confirmation::Index).await
    }
}

pub(super) fn written(effect: Effect, index: u64) -> Response {
    Response::Written { effect, index }
}

/// How long to wait for further writes before a batch is written. A batch of fifty commands costs every node
/// about as much as a batch of one, so it pays to wait for clients that are about to write again.
#[derive(Default)]
struct BatchWait {
    /// Expected number of commands in the next batch: one from each client that the last batch answered, plus
    /// the commands already queued.
    expected: usize,
    timeout: Duration,
}

impl BatchWait {
    /// Computes the wait before the next batch. The previous batch had `answered` commands and was written in
    /// the time `took`. `waiting` is the number of commands that are already queued.
    fn after(answered: usize, waiting: usize, took: Duration) -> Self {
        let expected = (answered + waiting).min(MAX_BATCH_COMMANDS);
        let timeout = if expected < FEW_COMMANDS { Duration::ZERO } else { (took / 2).min(MAX_BATCH_WAIT) };
        Self { expected, timeout }
    }

    /// Receives writes until the expected number is queued or the wait is over.
    async fn receive(&self, queue: &mut mpsc::Receiver<Write>, waiting: &mut VecDeque<Write>) {
        if waiting.is_empty() {
            waiting.push_back(next(queue).await);
        }
        let mut ended = pin!(sleep(self.timeout));
        loop {
            while waiting.len() < MAX_BATCH_COMMANDS
                && let Ok(write) = queue.try_recv()
            {
                waiting.push_back(write);
            }
            if waiting.len() >= self.expected || self.timeout.is_zero() || bytes(waiting) >= MAX_BATCH_BYTES {
                return;
            }
            tokio::select! {
                biased;
                write = next(queue) => waiting.push_back(write),
                () = &mut ended => return,
            }
        }
    }
}

fn bytes(waiting: &VecDeque<Write>) -> usize {
    waiting.iter().map(|write| write.command.change().map_or(0, Change::bytes)).sum()
}

async fn next(queue: &mut mpsc::Receiver<Write>) -> Write {
    match queue.recv().await {
        Some(write) => write,
        // The queue cannot close here, because `Leadership` holds its sender while this function runs.
        None => std::future::pending().await,
    }
}

/// Removes the commands of the next batch from the queue, with the channels for their responses.
fn take(waiting: &mut VecDeque<Write>) -> (Vec<Command>, Vec<oneshot::Sender<Response>>) {
    let mut commands = Vec::new();
    let mut replies = Vec::new();
    let mut bytes = 0;
    while bytes < MAX_BATCH_BYTES
        && let Some(Write { command, reply }) = waiting.pop_front()
    {
        bytes += command.change().map_or(0, Change::bytes);
        commands.push(command);
        replies.push(reply);
    }
    (commands, replies)
}

struct Failed {
    error: StoreError,
    /// Whether the checkpoint may have been written despite the error.
    maybe: bool,
}

/// Retries a put until its outcome is known. This is safe because puts are idempotent.
async fn put(store: &AnyStore, checkpoint: Checkpoint) -> Result<Receipt, Failed> {
    let mut maybe = false;
    loop {
        match store.put(checkpoint.clone()).await {
            Ok(receipt) => return Ok(receipt),
            Err(error) if error.outcome() == Outcome::DidNotHappen => return Err(Failed { error, maybe }),
            Err(error) => tracing::debug!(%error, id = %checkpoint.id(), "put not acknowledged; retrying"),
        }
        maybe = true;
        sleep(PAUSE).await;
    }
}

/// Writes snapshots to the store in the background, one at a time.
#[derive(Default)]
struct SnapshotWriter {
    running: JoinSet<Result<(), StoreError>>,
    /// The number and total size of the batches between the previous snapshot and the one being written.
    taken: SinceSnapshot,
}

impl SnapshotWriter {
    /// Starts writing a snapshot in the background when one is due. After `policy.limit` batches without an
    /// acknowledged snapshot, waits for that write. Further batches could otherwise evict batches that a new
    /// leader needs to rebuild the state.
    async fn keep_up(
        &mut self,
        shared: &Shared,
        epoch: Epoch,
        policy: SnapshotPolicy,
    ) -> Result<(), StoreError> {
        while let Some(ended) = self.running.try_join_next() {
            self.ended(shared, ended)?;
        }

        let (since, state_bytes) = {
            let replica = shared.replica.lock();
            (replica.since_snapshot(), replica.machine().bytes())
        };
        if self.running.is_empty() && policy.is_due(since.batches, since.bytes, state_bytes) {
            let snapshot = shared.replica.lock().snapshot();
            self.taken = since;
            let store = shared.store.clone();
            self.running.spawn(async move {
                let checkpoint = snapshot.to_checkpoint(epoch);
                put(&store, checkpoint).await.map(drop).map_err(|failed| failed.error)
            });
        }

        if since.batches >= policy.limit
            && let Some(ended) = self.running.join_next().await
        {
            self.ended(shared, ended)?;
        }
        Ok(())
    }

    fn ended(
        &self,
        shared: &Shared,
        ended: Result<Result<(), StoreError>, tokio::task::JoinError>,
    ) -> Result<(), StoreError> {
        ended.map_err(|error| StoreError::Closed { reason: error.to_string() })??;
        let mut replica = shared.replica.lock();
        let now = replica.since_snapshot();
        let since =
            SinceSnapshot { batches: now.batches - self.taken.batches, bytes: now.bytes - self.taken.bytes };
        replica.note_snapshot(since);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_limited_in_size() {
        let write = || {
            let change = Change::Set { key: "k".into(), value: vec![0; 60_000].into() };
            Write { command: Command::Change { origin: None, change }, reply: oneshot::channel().0 }
        };
        let mut waiting: VecDeque<Write> = (0..40).map(|_| write()).collect();
        let (commands, replies) = take(&mut waiting);
        assert_eq!((commands.len(), replies.len(), waiting.len()), (18, 18, 22));
    }

    fn delete() -> Write {
        let command = Command::Change { origin: None, change: Change::Delete { key: "k".into() } };
        Write { command, reply: oneshot::channel().0 }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_waits_briefly_for_clients_that_were_just_answered() {
        let (writes, mut queue) = mpsc::channel(WAITING);
        let wait = BatchWait::after(16, 4, Duration::from_millis(8));
        let begun = Instant::now();
        let coming = tokio::spawn(async move {
            for _ in 0..20 {
                tokio::task::yield_now().await;
                let _ = writes.send(delete()).await;
            }
            writes
        });
        let mut waiting = VecDeque::new();
        wait.receive(&mut queue, &mut waiting).await;
        assert_eq!(waiting.len(), 20, "all expected writes");
        let writes = coming.await.unwrap();
        let all_came = begun.elapsed();
        waiting.clear();
        writes.send(delete()).await.unwrap();
        wait.receive(&mut queue, &mut waiting).await;
        assert_eq!(waiting.len(), 1);
        let waited = begun.elapsed() - all_came;
        assert!((4..=6).contains(&waited.as_millis()), "half of what the last batch took: {waited:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_writer_does_not_wait() {
        let (writes, mut queue) = mpsc::channel(WAITING);
        writes.send(delete()).await.unwrap();
        let begun = Instant::now();
        let wait = BatchWait::after(1, 1, Duration::from_millis(8));
        wait.receive(&mut queue, &mut VecDeque::new()).await;
        assert_eq!(begun.elapsed(), Duration::ZERO);
    }
}
