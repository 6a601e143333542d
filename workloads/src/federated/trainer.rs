//! The training thread. Training runs outside of the async runtime and at the lowest priority, so that it
//! does not delay consensus or networking. The thread runs one job at a time.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::config::{EngineKind, Training};
use super::data::Examples;
use super::engine::open_engine;
use super::model;
use super::train::{BatchOrder, Cancel, Engine, EngineError, FitOutcome};

/// Niceness of the training thread: the lowest priority.
const NICENESS: libc::c_int = 19;

/// Capacity of the queue of jobs. Further callers wait.
const QUEUE: usize = 4;

type Job = Box<dyn FnOnce(&mut dyn Engine) + Send>;

/// Where the engine runs.
enum Executor {
    Thread(mpsc::Sender<Job>),
    Caller(Mutex<Box<dyn Engine>>),
}

impl fmt::Debug for Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Thread(_) => "Thread",
            Self::Caller(_) => "Caller",
        })
    }
}

/// Runs an engine on a dedicated thread. After the trainer is dropped, the thread exits as soon as its jobs
/// are finished or cancelled.
#[derive(Debug)]
pub struct Trainer {
    executor: Executor,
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
        let (jobs, mut queue) = mpsc::channel::<Job>(QUEUE);
        let (ready, opened) = oneshot::channel();
        let thread = move || {
            // Lower the priority first, so that any threads the engine starts inherit it.
            match lower_priority().map_err(EngineError::Thread).and_then(|()| open()) {
                Ok(mut engine) => {
                    // Ignore the error if the caller has stopped waiting. The job queue is then closed too,
                    // so the loop ends at once.
                    let _ = ready.send(Ok(engine.name().to_owned()));
                    while let Some(job) = queue.blocking_recv() {
                        job(engine.as_mut());
                    }
                }
                Err(error) => drop(ready.send(Err(error))),
            }
        };
        std::thread::Builder::new().name("train".to_owned()).spawn(thread).map_err(EngineError::Thread)?;
        let engine = opened.await.map_err(|_| EngineError::Stopped)??;
        Ok(Self { executor: Executor::Thread(jobs), engine })
    }

    /// Runs the engine on the threads of its callers instead, so that no virtual time passes meanwhile.
    pub(super) fn simulated(kind: EngineKind) -> Result<Self, EngineError> {
        let engine = open_engine(kind)?;
        Ok(Self { engine: engine.name().to_owned(), executor: Executor::Caller(Mutex::new(engine)) })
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
        self.submit(parameters, cancel, move |engine, parameters, cancel| {
            engine.fit(parameters, &examples, &order, training, cancel)
        })
        .await
    }

    /// Decodes the parameters and runs `compute` on the training thread, unless the job is cancelled while it
    /// is queued.
    async fn submit<T: Send + 'static>(
        &self,
        parameters: Bytes,
        cancel: &Cancel,
        compute: impl FnOnce(&mut dyn Engine, &[f32], &Cancel) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, EngineError> {
        let own = CancelOnDrop(cancel.child());
        let cancel = own.0.clone();
        let (reply, result) = oneshot::channel();
        let work = move |engine: &mut dyn Engine| {
            if cancel.is_cancelled() {
                return Err(EngineError::Cancelled);
            }
            compute(engine, &model::decode(&parameters)?, &cancel)
        };
        // The result is discarded if its caller is gone.
        let job: Job = Box::new(move |engine| drop(reply.send(work(engine))));
        match &self.executor {
            Executor::Thread(jobs) => jobs.send(job).await.map_err(|_| EngineError::Stopped)?,
            Executor::Caller(engine) => job(engine.lock().as_mut()),
        }
        result.await.map_err(|_| EngineError::Stopped)?
    }
}

/// Cancels a job when its caller is gone.
struct CancelOnDrop(Cancel);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Gives the calling thread the lowest priority.
fn lower_priority() -> std::io::Result<()> {
    // SAFETY: the call takes numbers only. On Linux niceness is per thread, and 0 means the calling thread.
    let status = unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };
    if status == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}

#[cfg(test)]
#[path = "trainer_tests.rs"]
mod tests;
