//! Lets a blocking query outlive the certificates of its connection.

use std::time::Duration;

use bytes::Bytes;
use http::Request;
use tokio::time::Instant;

/// A request extension that marks a blocking query. If its connection was replaced because of a certificate and is then
/// aborted, the transport repeats the query on the successor. The node has not failed, so the caller sees no error.
#[derive(Debug, Clone, Copy)]
pub struct RepeatableWait {
    /// The end of the query's wait.
    pub until: Instant,
    /// Returns a copy of the query, with its extensions, that waits for the given time.
    pub with_wait: fn(&Request<Bytes>, Duration) -> Request<Bytes>,
}

impl RepeatableWait {
    /// Returns a query for the rest of the wait, or `None` if the request must not be repeated.
    pub(super) fn remainder(request: &Request<Bytes>) -> Option<Request<Bytes>> {
        let wait = request.extensions().get::<Self>()?;
        Some((wait.with_wait)(request, wait.until.saturating_duration_since(Instant::now())))
    }
}
