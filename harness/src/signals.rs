//! The controller's runtime, and the signals that stop it.

use anyhow::Context as _;
use controller::run::Stop;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// Runs `future` on a single-threaded runtime on the calling thread. The kernel kills a node when the thread
/// that spawned it exits, so nodes must be spawned from this thread, which lives as long as the controller.
pub(crate) fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    runtime.block_on(future)
}

/// Returns a channel that receives SIGINT and SIGTERM.
pub(crate) fn stop_signals() -> anyhow::Result<mpsc::Receiver<Stop>> {
    let (sender, stops) = mpsc::channel(4);
    for (kind, stop) in
        [(SignalKind::interrupt(), Stop::Interrupt), (SignalKind::terminate(), Stop::Terminate)]
    {
        let mut signals = signal(kind).context("cannot watch for signals")?;
        let sender = sender.clone();
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                let _ = sender.try_send(stop);
            }
        });
    }
    Ok(stops)
}
