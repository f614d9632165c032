//! The two tokio runtimes, which keep expensive requests from starving cluster coordination.
//!
//! | runtime | workload |
//! |---|---|
//! | consensus | Raft, its log and its connections; gossip; the leader's tasks |
//! | requests | HTTP, DNS, the local agent, session leases, the diagnosis, and all other connections and calls from nodes |
//!
//! The web UI has an additional thread of its own (`listeners/web_ui.rs`).
//!
//! A lone write therefore changes runtimes twice on the leader, and tokio wakes a second worker whenever two tasks are
//! ready. A single consensus thread would save those wake-ups, but a long batch would then delay heartbeats. A single
//! request thread, or `SCHED_BATCH` for the log and consensus threads, gains no more than the noise.
//!
//! [`crate::Daemon::start`] runs on the first runtime and takes the second as an argument, so tests can use one for
//! both. Futures on one runtime may await those on the other. A socket belongs to the runtime that created it.

use std::future::Future;
use std::io;
use std::num::NonZero;
use std::panic::resume_unwind;
use std::thread::available_parallelism;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::task::AbortOnDropHandle;
use tribune_trace::in_current_request;

/// Minimum number of consensus threads, so that one can send heartbeats while another applies a long batch.
const CONSENSUS_THREADS_MIN: usize = 2;

/// How long to wait for running tasks at process exit.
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

    /// Shuts down both runtimes and their remaining tasks.
    pub fn shut_down(self) {
        self.requests.shutdown_timeout(SHUTDOWN_TIMEOUT);
        self.consensus.shutdown_timeout(SHUTDOWN_TIMEOUT);
    }
}

/// Runs `work` on `runtime`, as a part of the current request. It is cancelled when this is dropped.
pub(crate) async fn run_on<T: Send + 'static>(runtime: &Handle, work: impl Future<Output = T> + Send + 'static) -> T {
    if Handle::current().id() == runtime.id() {
        return work.await;
    }
    match AbortOnDropHandle::new(runtime.spawn(in_current_request(work))).await {
        Ok(done) => done,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            // The runtime has shut down, so the process is exiting.
            Err(_) => std::future::pending().await,
        },
    }
}
