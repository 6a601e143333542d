//! Fails the whole node when a task that its store depends on dies.
//!
//! Without this, a store that has lost a protocol task could keep sending heartbeats, and its peers would
//! never replace it. When a [`Supervisor`] reports a failure, a store that was opened with
//! `Node::start` is closed, and the application should exit.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe, Location};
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
    /// The library whose panics [`contain`] expects.
    static CONTAINED: Cell<Option<&'static str>> = const { Cell::new(None) };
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

/// Runs an `operation` in which the crate `library` may report bad input by a panic. Returns `None` after any panic.
pub fn contain<T>(library: &'static str, operation: impl FnOnce() -> T) -> Option<T> {
    let outer = CONTAINED.replace(Some(library));
    let outcome = panic::catch_unwind(AssertUnwindSafe(operation));
    CONTAINED.set(outer);
    outcome.ok()
}

/// Tells a panic hook whether [`contain`] expects a panic at `location`. One outside its library is still a bug.
#[must_use]
pub fn is_expected(location: &Location) -> bool {
    CONTAINED.get().is_some_and(|library| location.file().split('/').any(|name| name.starts_with(library)))
}

/// Installs a process-wide panic hook that prints nothing when a supervised task panics, or if the panic
/// [is expected](is_expected). Use it in programs that log [`Supervisor::failure`], so that such a panic is not reported twice. Other
/// panics go to the previous hook.
pub fn silence_supervised_panics() {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |panic| match Supervisor::current() {
        _ if panic.location().is_some_and(is_expected) => {}
        Some(_) => LOCATION.set(panic.location().map(ToString::to_string)),
        None => previous(panic),
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_expected_only_in_the_named_library_and_during_the_operation() {
        let here = Location::caller();
        assert_eq!(contain("support", || is_expected(here)), Some(true));
        assert_eq!(contain("redb", || is_expected(here)), Some(false));

        assert_eq!(contain("support", || panic!("bad input")), None::<()>);
        assert!(!is_expected(here));
    }
}
