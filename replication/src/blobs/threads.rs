//! Keeps slow work on chunks off the runtime's threads.

use std::sync::LazyLock;

use tokio::runtime::{Builder, Handle, Runtime};

/// Number of threads that hash, compress, read and write chunks. They form a small fixed pool because the
/// allocator caches freed buffers per thread. Tokio's blocking pool starts more threads under load, and using
/// it doubles a node's memory use.
const CHUNK_THREADS: usize = 4;

/// Runs `work` on one of the threads for chunks, and passes on its panic.
pub(super) async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    static POOL: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
        Builder::new_current_thread().max_blocking_threads(CHUNK_THREADS).thread_name("chunks").build()
    });
    let pool = POOL.as_ref().map_or_else(|_| Handle::current(), |pool| pool.handle().clone());
    match pool.spawn_blocking(work).await.map_err(|error| error.try_into_panic()) {
        Ok(output) => output,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down.
        Err(Err(_)) => std::future::pending().await,
    }
}
