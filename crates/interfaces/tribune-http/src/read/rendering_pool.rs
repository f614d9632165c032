//! A thread pool that renders large responses so that they block neither the runtime nor other clients. Tasks are
//! queued fairly across clients.
//!
//! ```text
//!   RenderingClient ─▶ FairQueue, one queue per client ─▶ low-priority thread ─▶ result ─▶ all waiters
//! ```
//!
//! A task that several clients are waiting for is in each of their queues, so it runs at the earliest of their turns.

use std::net::IpAddr;
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::{OnceCell, SetOnce};
use tribune_api::ApiError;
use tribune_core::client_network;
use tribune_net::ClientConnection;
use tribune_os::lower_thread_priority;

use crate::read::fair_queue::{FairQueue, QueuedWork};

/// Maximum number of queued large responses per client. At 10 ms each, the last one completes after 10 seconds, and few
/// clients wait longer.
const WAITING_PER_CLIENT_MAX: usize = 1024;

/// The worker threads and their queue. Dropping the pool stops the threads.
pub(crate) struct RenderingPool {
    shared: Arc<RenderingPoolInner>,
    threads_max: usize,
}

struct RenderingPoolInner {
    state: Mutex<RenderingPoolState>,
    changed: Condvar,
}

struct RenderingPoolState {
    queue: FairQueue<IpAddr, QueuedRenderingTask>,
    threads: usize,
    is_closed: bool,
}

/// A client together with the pool that renders its large responses.
#[derive(Clone)]
pub(crate) struct RenderingClient {
    address: IpAddr,
    pool: Arc<RenderingPool>,
    /// Set for a request with parameters that has arrived on a connection of this node.
    pub(crate) connection: Option<ClientConnection>,
}

/// A task that runs once for all of its holders. It is canceled when all of them have dropped it.
pub(crate) struct RenderingTask<T> {
    work: Mutex<Option<Box<dyn FnOnce() -> T + Send>>>,
    /// `None` when the work panicked.
    result: SetOnce<Option<T>>,
}

/// A task in the queue of one client.
struct QueuedRenderingTask(Weak<dyn RunnableTask>);

/// A task with its result type erased.
trait RunnableTask: Send + Sync {
    fn is_waiting(&self) -> bool;
    fn run(&self);
}

impl<T: Send + Sync> RunnableTask for RenderingTask<T> {
    fn is_waiting(&self) -> bool {
        self.work.lock().is_some()
    }

    fn run(&self) {
        let work = self.work.lock().take();
        if let Some(work) = work {
            // A panic must not kill the shared thread. `set` fails only if a result is already set.
            let _ = self.result.set(catch_unwind(AssertUnwindSafe(work)).ok());
        }
    }
}

impl PartialEq for QueuedRenderingTask {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

impl QueuedWork for QueuedRenderingTask {
    fn has_waiter(&self) -> bool {
        self.0.upgrade().is_some_and(|work| work.is_waiting())
    }
}

impl Default for RenderingPool {
    /// Leaves one core free for other work.
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self::new(cores.saturating_sub(1).max(1))
    }
}

impl RenderingPool {
    /// Creates a pool with at most `threads_max` threads, which are started on first use.
    pub(crate) fn new(threads_max: usize) -> Self {
        let queue = FairQueue::new(WAITING_PER_CLIENT_MAX);
        let state = Mutex::new(RenderingPoolState { queue, threads: 0, is_closed: false });
        Self { shared: Arc::new(RenderingPoolInner { state, changed: Condvar::new() }), threads_max }
    }

    fn push(&self, client: IpAddr, task: QueuedRenderingTask) -> Result<(), ApiError> {
        let mut state = self.shared.state.lock();
        while state.threads < self.threads_max {
            let shared = Arc::clone(&self.shared);
            let thread = std::thread::Builder::new().name("rendering".to_owned());
            match thread.spawn(move || shared.run_tasks()) {
                Ok(_) => state.threads += 1,
                Err(_) if state.threads > 0 => break,
                Err(error) => {
                    let text = "failed to start a thread to render a large response: try again";
                    return Err(ApiError::new(503, text).with_detail(error));
                }
            }
        }

        state.queue.push(client, task).map_err(|_| {
            let text = format!("{WAITING_PER_CLIENT_MAX} large responses are already queued for this client");
            ApiError::new(429, text)
        })?;
        self.shared.changed.notify_one();
        Ok(())
    }
}

impl Drop for RenderingPool {
    fn drop(&mut self) {
        self.shared.state.lock().is_closed = true;
        self.shared.changed.notify_all();
    }
}

impl RenderingPoolInner {
    /// Runs tasks until the pool is dropped.
    fn run_tasks(&self) {
        lower_thread_priority();
        let mut state = self.state.lock();
        while !state.is_closed {
            match state.queue.pop() {
                Some(QueuedRenderingTask(work)) => MutexGuard::unlocked(&mut state, || {
                    if let Some(work) = work.upgrade() {
                        work.run();
                    }
                }),
                None => self.changed.wait(&mut state),
            }
        }
    }
}

impl RenderingClient {
    /// Creates the client for an address.
    pub(crate) fn new(address: IpAddr, pool: Arc<RenderingPool>) -> Self {
        Self { address: client_network(address), pool, connection: None }
    }

    /// Returns the same client with another pool.
    pub(crate) fn with_pool(&self, pool: &Arc<RenderingPool>) -> Self {
        Self { pool: Arc::clone(pool), ..self.clone() }
    }

    /// Creates a client with its own pool.
    #[cfg(test)]
    pub(crate) fn any() -> Self {
        Self::new(std::net::Ipv4Addr::LOCALHOST.into(), Arc::default())
    }

    /// Runs work in the pool when it is this client's turn.
    pub(crate) async fn run_in_pool<T>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError>
    where
        T: Clone + Send + Sync + 'static,
    {
        self.wait_for_task(Arc::new(RenderingTask::new(work))).await
    }

    /// Adds a task, which other clients may also be waiting for, to this client's queue and waits for its result.
    async fn wait_for_task<T>(&self, task: Arc<RenderingTask<T>>) -> Result<T, ApiError>
    where
        T: Clone + Send + Sync + 'static,
    {
        if task.is_waiting() {
            let work: Arc<dyn RunnableTask> = task.clone();
            self.pool.push(self.address, QueuedRenderingTask(Arc::downgrade(&work)))?;
        }
        let result = task.result.wait().await;
        result.clone().ok_or_else(|| ApiError::server_error("failed to render the response"))
    }
}

impl<T> RenderingTask<T> {
    fn new(work: impl FnOnce() -> T + Send + 'static) -> Self {
        Self { work: Mutex::new(Some(Box::new(work))), result: SetOnce::new() }
    }
}

/// A single-flight cell. A small value is computed by the first caller, and a large one by the pool at the earliest
/// turn of any waiting client.
pub(crate) struct PooledCell<T> {
    value: OnceCell<T>,
    task: Mutex<Weak<RenderingTask<Result<T, ApiError>>>>,
}

impl<T: Clone + Send + Sync + 'static> PooledCell<T> {
    pub(crate) fn new() -> Self {
        Self { value: OnceCell::new(), task: Mutex::new(Weak::new()) }
    }

    /// Returns the value if it has been computed.
    pub(crate) fn get(&self) -> Option<&T> {
        self.value.get()
    }

    /// Returns the value, computing it if necessary. After an error the next caller retries.
    pub(crate) async fn get_or_try_init(
        &self,
        client: &RenderingClient,
        is_large: bool,
        make: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Result<&T, ApiError> {
        if !is_large {
            return self.value.get_or_try_init(async || make()).await;
        }
        let task = {
            let mut shared = self.task.lock();
            shared.upgrade().unwrap_or_else(|| {
                let task = Arc::new(RenderingTask::new(make));
                *shared = Arc::downgrade(&task);
                task
            })
        };
        let output = client.wait_for_task(task).await??;
        Ok(self.value.get_or_init(async || output).await)
    }
}
