//! Fails the whole node when a task that its store depends on dies.
//!
//! Without this, a store that has lost a protocol task could keep sending heartbeats, and its peers would
//! never replace it. When a [`Supervisor`] reports a failure, a store that was opened with
//! `Node::start` is closed, and the application should exit.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;

use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

tokio::task_local! {
    static CURRENT: Supervisor;
}

thread_local! {
    /// Source location of the panic that is unwinding, if [`silence_supervised_panics`] is in effect.
    static LOCATION: Cell<Option<String>> = const { Cell::new(None) };
    static IS_CONTAINED: Cell<bool> = const { Cell::new(false) };
}

/// Holds the first fatal failure of a node, and the state of its disk. Clones share both.
#[derive(Debug, Clone, Default)]
pub struct Supervisor {
    failure: watch::Sender<Option<String>>,
    disk: Arc<Mutex<DiskState>>,
}

/// What the watchdog has found out about a node's disk.
#[derive(Debug, Default)]
pub struct DiskState {
    /// Why the disk cannot be written now, with the remedy.
    pub trouble: Option<String>,
    /// Grows while a slow disk works on a write.
    pub progress: u64,
}

impl Supervisor {
    /// Returns the supervisor of the calling task, if it has one.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// Records a failure. Later failures are ignored, because they usually result from the first.
    pub fn fail(&self, reason: &str) {
        self.failure.send_if_modified(|failure| {
            let first = failure.is_none();
            failure.get_or_insert_with(|| reason.split_whitespace().collect::<Vec<_>>().join(" "));
            first
        });
    }

    pub fn disk(&self) -> MutexGuard<'_, DiskState> {
        self.disk.lock()
    }

    /// Waits for a failure and returns its reason, in one line. Returns `None` once all clones are dropped.
    pub fn failure(&self) -> impl Future<Output = Option<String>> + Send + use<> {
        let mut failure = self.failure.subscribe();
        async move { failure.wait_for(Option::is_some).await.ok()?.clone() }
    }

    /// Runs `task`. If it panics, records the panic as the node's fatal failure and then resumes unwinding.
    /// `library` names the owner of the task in the failure message.
    pub async fn supervise<T>(self, library: &'static str, task: impl Future<Output = T>) -> T {
        let outcome = CURRENT.scope(self.clone(), AssertUnwindSafe(task).catch_unwind()).await;
        outcome.unwrap_or_else(|payload| {
            let formatted = payload.downcast_ref::<String>().map(String::as_str);
            let message = formatted.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or_default();
            let location = LOCATION.take().map(|location| format!(" at {location}")).unwrap_or_default();
            self.fail(&format!("a task of {library} panicked{location}: {message}"));
            panic::resume_unwind(payload)
        })
    }
}

/// Runs a library's `operation` that reports bad input by a panic, and then returns `None`. That is no failure of the task.
pub fn contain<T>(operation: impl FnOnce() -> T) -> Option<T> {
    let was_contained = IS_CONTAINED.replace(true);
    let outcome = panic::catch_unwind(AssertUnwindSafe(operation));
    IS_CONTAINED.set(was_contained);
    outcome.ok()
}

/// Tells a panic hook whether [`contain`] will catch the panic.
#[must_use]
pub fn is_contained() -> bool {
    IS_CONTAINED.get()
}

/// Installs a process-wide panic hook that prints nothing when a supervised task panics, or a [contained](contain)
/// operation. Use it in programs that log [`Supervisor::failure`], so that such a panic is not reported twice. Other
/// panics go to the previous hook.
pub fn silence_supervised_panics() {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |panic| match Supervisor::current() {
        _ if is_contained() => {}
        Some(_) => LOCATION.set(panic.location().map(ToString::to_string)),
        None => previous(panic),
    }));
}
