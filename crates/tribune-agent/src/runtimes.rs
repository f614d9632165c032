//! The two runtimes of the program: no request, however expensive, can starve what keeps the datacenter together.
//!
//! | runtime | what runs there |
//! |---|---|
//! | consensus | Raft, its log and its connections; gossip; the tasks of the leader |
//! | requests | HTTP, DNS, the local agent, the leases of sessions, and whatever else other nodes ask |
//!
//! Pages of the web interface have a thread of their own beside them (`node/web_interface.rs`).
//!
//! [`crate::Daemon::start`] runs on the first and is given the second, so that tests may have one for both. Futures of
//! one runtime may await those of the other; a socket belongs to the runtime in which it was made.

use std::future::Future;
use std::io;
use std::num::NonZero;
use std::panic::resume_unwind;
use std::thread::available_parallelism;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::task::AbortOnDropHandle;

/// Fewest threads of consensus: while one applies a long batch, another sends the heartbeats.
const CONSENSUS_THREADS_MIN: usize = 2;

/// How long tasks may take that are still running when the program ends.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Both runtimes, with threads of their own.
pub struct Runtimes {
    /// Runs Raft, gossip and the leader's tasks.
    pub consensus: Runtime,
    /// Serves client requests.
    pub requests: Runtime,
}

impl Runtimes {
    /// Starts both runtimes. Fails if their threads cannot be spawned.
    pub fn start() -> io::Result<Self> {
        let cores = available_parallelism().map_or(1, NonZero::get);
        let consensus = Builder::new_multi_thread()
            .thread_name("consensus")
            .worker_threads(cores.max(CONSENSUS_THREADS_MIN))
            .enable_all()
            .build()?;
        let requests = Builder::new_multi_thread().thread_name("requests").enable_all().build()?;
        Ok(Self { consensus, requests })
    }

    /// Ends what is still running.
    pub fn shut_down(self) {
        self.requests.shutdown_timeout(SHUTDOWN_TIMEOUT);
        self.consensus.shutdown_timeout(SHUTDOWN_TIMEOUT);
    }
}

/// Runs `work` on another runtime and returns its result. It is cancelled when this is dropped.
pub(crate) async fn run_on<T: Send + 'static>(runtime: &Handle, work: impl Future<Output = T> + Send + 'static) -> T {
    match AbortOnDropHandle::new(runtime.spawn(work)).await {
        Ok(done) => done,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            // The runtime has ended, and with it the program.
            Err(_) => std::future::pending().await,
        },
    }
}
