//! The request that the current task is serving.

use tokio::task::futures::TaskLocalFuture;
use tracing::instrument::Instrumented;
use tracing::{Instrument as _, Span};

use crate::RequestId;

tokio::task_local! {
    static CURRENT: Option<RequestId>;
}

/// A future that runs with a request's ID and span.
pub type InRequest<F> = TaskLocalFuture<Option<RequestId>, Instrumented<F>>;

impl RequestId {
    /// Returns the ID of the request that is being served, or `None` in background work.
    pub fn current() -> Option<Self> {
        CURRENT.try_get().ok().flatten()
    }
}

/// Runs `work` as the request with this ID and span.
pub fn in_request<F: Future>(id: Option<RequestId>, span: Span, work: F) -> InRequest<F> {
    CURRENT.scope(id, work.instrument(span))
}

/// Makes `work` a part of the current request, for running it in another task. A task that goes on to serve later
/// requests, such as a cache refresh, should not be wrapped.
pub fn in_current_request<F: Future>(work: F) -> InRequest<F> {
    in_request(RequestId::current(), Span::current(), work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_wrapped_tasks_inherit_the_id() {
        let id = Some(RequestId::generate());
        let request = in_request(id, Span::none(), async {
            assert_eq!(tokio::spawn(in_current_request(async { RequestId::current() })).await.unwrap(), id);
            assert_eq!(tokio::spawn(async { RequestId::current() }).await.unwrap(), None);
        });
        request.await;
        assert_eq!(RequestId::current(), None);
    }
}
