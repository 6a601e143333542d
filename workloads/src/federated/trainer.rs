//! The training thread. Training runs outside of the async runtime and at the lowest priority, so that it
//! does not delay consensus or networking. The thread runs one job at a time.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::config::{EngineKind, Training};
use super::data::Examples;
use super::engine::open_engine;
use super::model;
use super::train::{BatchOrder, Cancel, Engine, EngineError, Evaluation, FitOutcome};

/// Niceness of the training thread: the lowest priority.
#[cfg(target_os = "linux")]
const NICENESS: libc::c_int = 19;

/// Capacity of the queue of jobs. Further callers wait.
const QUEUE: usize = 4;

type Answer<T> = oneshot::Sender<Result<T, EngineError>>;

enum Job {
    Fit(Work, BatchOrder, Training, Answer<FitOutcome>),
    Evaluate(Work, Answer<Evaluation>),
}

/// The inputs that both training and evaluation need.
struct Work {
    parameters: Bytes,
    examples: Arc<Examples>,
    cancel: Cancel,
}

/// Runs an engine on a dedicated thread. After the trainer is dropped, the thread exits as soon as its jobs
/// are finished or cancelled.
#[derive(Debug)]
pub struct Trainer {
    jobs: mpsc::Sender<Job>,
    engine: String,
}

impl Trainer {
    /// Starts a thread named `train` that runs the given engine.
    ///
    /// # Errors
    /// Returns [`EngineError::Unavailable`] if the engine is not in this build, or [`EngineError::Thread`] if
    /// the thread cannot be started at low priority.
    pub async fn start(kind: EngineKind) -> Result<Self, EngineError> {
        Self::start_with(move || open_engine(kind)).await
    }

    /// Like [`Self::start`], but creates the engine by calling `open` on the training thread.
    ///
    /// # Errors
    /// Returns the error of `open`, or [`EngineError::Thread`].
    pub async fn start_with<F>(open: F) -> Result<Self, EngineError>
    where
        F: FnOnce() -> Result<Box<dyn Engine>, EngineError> + Send + 'static,
    {
        let (jobs, queue) = mpsc::channel(QUEUE);
        let (ready, opened) = oneshot::channel();
        let thread = move || {
            // Lower the priority first, so that any threads the engine starts inherit it.
            match lower_priority().map_err(EngineError::Thread).and_then(|()| open()) {
                Ok(engine) => {
                    // Ignore the error if the caller has stopped waiting. The job queue is then closed too,
                    // so `run` returns at once.
                    let _ = ready.send(Ok(engine.name().to_owned()));
                    run(engine, queue);
                }
                Err(error) => drop(ready.send(Err(error))),
            }
        };
        std::thread::Builder::new().name("train".to_owned()).spawn(thread).map_err(EngineError::Thread)?;
        let engine = opened.await.map_err(|_| EngineError::Stopped)??;
        Ok(Self { jobs, engine })
    }

    pub fn engine(&self) -> &str {
        &self.engine
    }

    /// Runs [`Engine::fit`] on encoded parameters. Both `cancel` and dropping the future cancel the job.
    ///
    /// # Errors
    /// Returns the engine's error, or [`EngineError::Stopped`] if the thread has exited because the engine
    /// panicked.
    pub async fn fit(
        &self,
        parameters: Bytes,
        examples: Arc<Examples>,
        order: BatchOrder,
        training: Training,
        cancel: &Cancel,
    ) -> Result<FitOutcome, EngineError> {
        self.submit(parameters, examples, cancel, |work, answer| Job::Fit(work, order, training, answer))
            .await
    }

    /// Runs [`Engine::evaluate`] on encoded parameters. Dropping the future cancels the job.
    ///
    /// # Errors
    /// Same as [`Self::fit`].
    pub async fn evaluate(
        &self,
        parameters: Bytes,
        examples: Arc<Examples>,
        cancel: &Cancel,
    ) -> Result<Evaluation, EngineError> {
        self.submit(parameters, examples, cancel, Job::Evaluate).await
    }

    async fn submit<T>(
        &self,
        parameters: Bytes,
        examples: Arc<Examples>,
        cancel: &Cancel,
        job: impl FnOnce(Work, Answer<T>) -> Job,
    ) -> Result<T, EngineError> {
        let own = CancelOnDrop(cancel.child());
        let (answer, answered) = oneshot::channel();
        let work = Work { parameters, examples, cancel: own.0.clone() };
        self.jobs.send(job(work, answer)).await.map_err(|_| EngineError::Stopped)?;
        answered.await.map_err(|_| EngineError::Stopped)?
    }
}

/// Cancels a job when its caller is gone.
struct CancelOnDrop(Cancel);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Runs jobs until the [`Trainer`] is dropped. Discards a result if its caller is gone.
fn run(mut engine: Box<dyn Engine>, mut queue: mpsc::Receiver<Job>) {
    while let Some(job) = queue.blocking_recv() {
        match job {
            Job::Fit(work, order, training, answer) => {
                let Work { examples, cancel, .. } = &work;
                let fit = |parameters: &[f32]| engine.fit(parameters, examples, &order, training, cancel);
                let _ = answer.send(with_parameters(&work, fit));
            }
            Job::Evaluate(work, answer) => {
                let Work { examples, cancel, .. } = &work;
                let evaluate = |parameters: &[f32]| engine.evaluate(parameters, examples, cancel);
                let _ = answer.send(with_parameters(&work, evaluate));
            }
        }
    }
}

/// Decodes the parameters and runs `compute`, unless the job was cancelled while it was queued.
fn with_parameters<T>(
    work: &Work,
    compute: impl FnOnce(&[f32]) -> Result<T, EngineError>,
) -> Result<T, EngineError> {
    if work.cancel.is_cancelled() {
        return Err(EngineError::Cancelled);
    }
    compute(&model::decode(&work.parameters)?)
}

/// Gives the calling thread the lowest priority.
#[cfg(target_os = "linux")]
fn lower_priority() -> std::io::Result<()> {
    // SAFETY: the call takes numbers only. On Linux niceness is per thread, and 0 means the calling thread.
    let status = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };
    if status == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}

/// Does nothing. Outside Linux, niceness applies to the whole process, so lowering the priority would slow
/// consensus and networking too.
#[cfg(not(target_os = "linux"))]
fn lower_priority() -> std::io::Result<()> {
    Ok(())
}

#[cfg(test)]
#[path = "trainer_tests.rs"]
mod tests;
