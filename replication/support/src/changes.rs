//! Notifies tasks of changes to shared state, in the order in which they started to wait.

use tokio::sync::Notify;

/// An async condition variable: tasks wait on it until shared state meets a condition. It does not hold that
/// state, so code that changes the state must call `notify`.
#[derive(Debug, Default)]
pub struct Changes(Notify);

impl Changes {
    /// Wakes all waiting tasks.
    pub fn notify(&self) {
        self.0.notify_waiters();
    }

    /// Waits until `check` returns a value. Checks now and after each change.
    pub async fn until<T>(&self, mut check: impl FnMut() -> Option<T>) -> T {
        loop {
            // Created before the check, so that no change is missed in between: it sees every later call of
            // `notify_waiters`, even before it is polled.
            let change = self.0.notified();
            if let Some(value) = check() {
                return value;
            }
            change.await;
        }
    }
}
