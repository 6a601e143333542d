//! Runs many trials, records each one as it finishes, and resumes after an interruption. `harness
//! experiment`, `map` and `advise` are campaigns: they differ only in their [`Task`]s and their [`Results`].

mod journal;
mod progress;

use std::time::Instant;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use runner::run::Stop;
use tokio::sync::mpsc;

pub(crate) use self::journal::{Journal, complete_lines};
use self::progress::Progress;
use crate::signals::{block_on, stop_signals};

/// One trial of a campaign.
pub(crate) trait Task {
    type Output;

    /// Returns a few words that distinguish this trial from the others.
    fn label(&self) -> String;

    /// Returns the expected duration. Only its ratio to the estimates of the other tasks matters.
    fn estimate_ns(&self) -> u64;

    /// Runs the trial. Returns `None` if a signal from `stops` interrupted it.
    ///
    /// # Errors
    /// An error ends the campaign, so a trial that merely fails must report that in its output.
    async fn run(&self, stops: mpsc::Receiver<Stop>) -> anyhow::Result<Option<Self::Output>>;
}

/// Where a campaign records its trials.
pub(crate) trait Results<T: Task> {
    /// Returns whether `task` was recorded before, so that a resumed campaign skips it.
    fn contains(&self, task: &T) -> bool;

    /// Records a finished trial. Returns its outcome if the user should see a line for each trial.
    fn record(&mut self, task: &T, output: T::Output) -> anyhow::Result<Option<String>>;

    /// Returns whether the campaign should end early, now that this many batches have finished.
    fn is_sufficient(&self, _batches: usize) -> bool {
        false
    }
}

/// Tasks that may run at the same time. A batch starts only after the previous one has finished.
#[derive(Debug)]
pub(crate) struct Batch<T> {
    /// The tasks, in the order in which they start.
    pub(crate) tasks: Vec<T>,
    /// How many of them run at once.
    pub(crate) parallelism: usize,
}

/// Runs the tasks that `results` does not contain yet. Returns the signal that interrupted them, if any.
/// Progress goes to standard error, unless `quiet` is set.
///
/// # Errors
/// Fails if a task returns an error or its output cannot be recorded.
pub(crate) fn run<T: Task>(
    mut batches: Vec<Batch<T>>,
    results: &mut impl Results<T>,
    quiet: bool,
) -> anyhow::Result<Option<Stop>> {
    let total = batches.iter().map(|batch| batch.tasks.len()).sum();
    batches.iter_mut().for_each(|batch| batch.tasks.retain(|task| !results.contains(task)));
    let estimates: Vec<u64> = batches.iter().flat_map(|batch| &batch.tasks).map(T::estimate_ns).collect();
    let mut progress = Progress::new(total, &estimates, quiet);
    block_on(async {
        let mut signals = stop_signals()?;
        for (index, batch) in batches.iter().enumerate() {
            let stop = run_batch(batch, results, &mut progress, &mut signals).await?;
            if stop.is_some() || results.is_sufficient(index + 1) {
                return Ok(stop);
            }
        }
        Ok(None)
    })
}

/// After a signal, starts no further task, but still records those that finish in spite of it.
async fn run_batch<T: Task>(
    batch: &Batch<T>,
    results: &mut impl Results<T>,
    progress: &mut Progress,
    signals: &mut mpsc::Receiver<Stop>,
) -> anyhow::Result<Option<Stop>> {
    let mut waiting = batch.tasks.iter();
    let mut running = FuturesUnordered::new();
    let mut stop_senders: Vec<mpsc::Sender<Stop>> = Vec::new();
    let mut stopped = None;
    loop {
        stopped = stopped.or_else(|| running.is_empty().then(|| signals.try_recv().ok())?);
        while stopped.is_none()
            && running.len() < batch.parallelism
            && let Some(task) = waiting.next()
        {
            let (sender, stops) = mpsc::channel(1);
            stop_senders.retain(|sender| !sender.is_closed());
            stop_senders.push(sender);
            progress.started(task.label());
            let started = Instant::now();
            running.push(async move { (task, task.run(stops).await, started.elapsed()) });
        }
        tokio::select! {
            biased;
            Some(stop) = signals.recv() => {
                stopped = Some(stop);
                for sender in &stop_senders {
                    let _ = sender.try_send(stop);
                }
            }
            finished = running.next() => {
                let Some((task, output, duration)) = finished else { return Ok(stopped) };
                if let Some(output) = output? {
                    let outcome = results.record(task, output)?;
                    progress.finished(&task.label(), task.estimate_ns(), duration, outcome);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// A task that logs its number when it starts, and the negated number when it ends.
    struct Logged<'a>(i32, &'a RefCell<Vec<i32>>);

    impl Task for Logged<'_> {
        type Output = ();

        fn label(&self) -> String {
            self.0.to_string()
        }

        fn estimate_ns(&self) -> u64 {
            1
        }

        async fn run(&self, _stops: mpsc::Receiver<Stop>) -> anyhow::Result<Option<()>> {
            self.1.borrow_mut().push(self.0);
            tokio::task::yield_now().await;
            self.1.borrow_mut().push(-self.0);
            Ok(Some(()))
        }
    }

    impl Results<Logged<'_>> for Vec<i32> {
        fn contains(&self, task: &Logged) -> bool {
            self.as_slice().contains(&task.0)
        }

        fn record(&mut self, task: &Logged, (): ()) -> anyhow::Result<Option<String>> {
            self.push(task.0);
            Ok(None)
        }

        fn is_sufficient(&self, batches: usize) -> bool {
            batches == 2
        }
    }

    #[test]
    fn batches_run_in_order_without_the_recorded_tasks_until_the_results_suffice() {
        let log = RefCell::default();
        let batch = |numbers: &[i32], parallelism| Batch {
            tasks: numbers.iter().map(|number| Logged(*number, &log)).collect(),
            parallelism,
        };
        let mut recorded = vec![2];
        let batches = vec![batch(&[1, 2, 3], 1), batch(&[4, 5], 2), batch(&[6], 1)];
        assert_eq!(run(batches, &mut recorded, true).unwrap(), None);
        assert_eq!(log.borrow()[..6], [1, -1, 3, -3, 4, 5]);
        recorded.sort_unstable();
        assert_eq!(recorded, [1, 2, 3, 4, 5]);
    }
}
