//! Transport to an agent in the same process. It uses no connection, so it does not depend on ports, certificates or
//! limits.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};

type RequestHandlerFn = dyn Fn(Request<Bytes>) -> BoxFuture<'static, Response<Bytes>> + Send + Sync;

/// A handler that serves requests as an agent does over the network.
#[derive(Clone)]
pub struct InProcessAgent(Arc<RequestHandlerFn>);

impl InProcessAgent {
    /// Creates an agent that handles requests with `handler`. Request URIs have a path but no host.
    pub fn new(
        handler: impl Fn(Request<Bytes>) -> BoxFuture<'static, Response<Bytes>> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(handler))
    }

    pub(crate) async fn send(&self, request: reqwest::Request) -> Result<reqwest::Response, http::Error> {
        let path = request.url().path();
        let query = request.url().query();
        let target = query.map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
        let body = request.body().and_then(reqwest::Body::as_bytes).map(Bytes::copy_from_slice);
        let mut passed = Request::builder().method(request.method()).uri(target).body(body.unwrap_or_default())?;
        passed.headers_mut().clone_from(request.headers());
        Ok((self.0)(passed).await.into())
    }
}

impl fmt::Debug for InProcessAgent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InProcessAgent")
    }
}
