//! Runs clients on their own thread, so that they and the controller do not delay each other.

use std::os::fd::OwnedFd;

use anyhow::Context as _;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, oneshot};

use crate::namespace::enter;

/// A handle to a running client thread.
#[derive(Debug)]
pub struct ClientThread<N> {
    pub events: mpsc::UnboundedReceiver<N>,
    stop: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
}

impl<N: Send + 'static> ClientThread<N> {
    /// Runs `work` on a runtime with `threads` threads, in the namespace `network` if given.
    ///
    /// # Errors
    /// If the thread cannot be started or the namespace cannot be entered.
    pub(super) fn start<W: Future<Output = ()>>(
        threads: usize,
        network: Option<OwnedFd>,
        work: impl FnOnce(mpsc::UnboundedSender<N>) -> W + Send + 'static,
    ) -> anyhow::Result<Self> {
        let failed = "cannot start the clients";
        let (sender, events) = mpsc::unbounded_channel();
        let (stop, stopped) = oneshot::channel();
        let (running, ended) = oneshot::channel::<()>();
        let (begins, begun) = std::sync::mpsc::channel();

        let run = move || {
            let runtime = match runtime(threads, network.as_ref()) {
                Ok(runtime) => runtime,
                Err(error) => return drop(begins.send(Err(error))),
            };
            let _ = begins.send(Ok(()));
            runtime.block_on(async {
                tokio::select! {
                    () = work(sender) => {}
                    Ok(()) = stopped => {}
                }
            });
            // Dropping the runtime cancels the operations in flight. Each cancelled operation is still
            // written to the log.
            drop((runtime, running));
        };

        std::thread::Builder::new().name("clients".into()).spawn(run).context(failed)?;
        begun.recv().context(failed)?.context(failed)?;
        Ok(Self { events, stop, ended })
    }

    /// Stops the clients immediately and waits until their operations are logged.
    pub async fn stop(self) {
        let _ = self.stop.send(());
        let _ = self.ended.await;
    }
}

/// Moves this thread into `network` and builds a runtime whose threads inherit it.
fn runtime(threads: usize, network: Option<&OwnedFd>) -> std::io::Result<Runtime> {
    network.map_or(Ok(()), enter)?;
    let mut runtime = match threads {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    runtime.worker_threads(threads).enable_all().build()
}
