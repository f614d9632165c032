//! The long-running tasks of a node.

use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

/// Tasks that return their own name when they end. Dropping the set aborts them.
///
/// Each future is boxed, because tokio's task code is otherwise compiled four times for each of them.
#[derive(Default)]
pub(crate) struct TaskSet(JoinSet<&'static str>);

impl TaskSet {
    /// Runs a task on the current runtime.
    pub(crate) fn spawn(&mut self, task: impl Future<Output = &'static str> + Send + 'static) {
        self.spawn_on(task, &Handle::current());
    }

    /// Runs a task on `runtime`.
    pub(crate) fn spawn_on(&mut self, task: impl Future<Output = &'static str> + Send + 'static, runtime: &Handle) {
        self.0.spawn_on(task.boxed(), runtime);
    }

    /// Runs a task on the current runtime until `stop`. It ends earlier only if something has failed.
    pub(crate) fn spawn_until(
        &mut self,
        stop: &CancellationToken,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(stop.clone().run_until_cancelled_owned(task.boxed()).map(move |_| name));
    }

    /// Waits for a task to end and returns its name, or `None` if the set is empty.
    pub(crate) async fn join_next(&mut self) -> Option<Result<&'static str, JoinError>> {
        self.0.join_next().await
    }
}

/// Waits forever after a task that may complete or not apply, so that its end does not count as a failure.
pub(crate) fn may_complete(task: impl Future<Output = ()>) -> impl Future<Output = ()> {
    task.then(|()| std::future::pending())
}
