//! An executor that owns the tasks that hyper spawns for one HTTP/2 connection.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::JoinSet;

/// The hyper tasks of one connection. Dropping it aborts them.
#[derive(Default)]
pub(crate) struct ConnectionTasks(Arc<Mutex<JoinSet<()>>>);

impl ConnectionTasks {
    pub(crate) fn executor(&self) -> ConnectionExecutor {
        ConnectionExecutor(Arc::clone(&self.0))
    }
}

impl Drop for ConnectionTasks {
    fn drop(&mut self) {
        self.0.lock().abort_all();
    }
}

/// Spawns the tasks of one connection.
#[derive(Clone)]
pub(crate) struct ConnectionExecutor(Arc<Mutex<JoinSet<()>>>);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for ConnectionExecutor {
    fn execute(&self, task: F) {
        let mut tasks = self.0.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            task.await;
        });
    }
}
