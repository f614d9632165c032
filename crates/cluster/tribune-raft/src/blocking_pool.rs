//! Runs work that would block the tasks of the async runtime.

use std::io;

use tokio::sync::oneshot;

use tribune_os::lower_thread_priority;

/// Where blocking work runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockingPool {
    /// On tokio's blocking thread pool.
    Threads,
    /// On the caller's thread. Used in simulations, where event order must not depend on thread scheduling.
    Inline,
}

impl BlockingPool {
    /// Runs `work` and returns its result. Fails only if it panics.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, io::Error> {
        match self {
            Self::Threads => tokio::task::spawn_blocking(work).await.map_err(io::Error::other),
            Self::Inline => Ok(work()),
        }
    }

    /// Runs long background work on a low-priority thread.
    pub(crate) async fn run_in_background<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, io::Error> {
        if self == Self::Inline {
            return Ok(work());
        }
        let (done, result) = oneshot::channel();
        std::thread::Builder::new().name("background".to_owned()).spawn(move || {
            lower_thread_priority();
            // The caller may have dropped the receiver.
            let _ = done.send(work());
        })?;
        result.await.map_err(io::Error::other)
    }
}
