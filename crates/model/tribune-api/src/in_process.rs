//! The client for the HTTP API of an agent in the same process, used by the web UI, the Nacos server and watches.
//!
//! A request is a call of the agent's handler, so it does not depend on ports, certificates or connection limits.
//! Retries, timeouts and the meaning of a status are left to the caller. Only decoding depends on the response type, so
//! the rest is compiled once.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::AGE;
use http::request::Builder;
use http::{HeaderValue, Request, Response, StatusCode};
use serde::Deserialize;

use crate::headers::{INDEX, TOKEN};

/// A request in flight. It does not borrow the agent.
pub type PendingApiResponse = Pin<Box<dyn Future<Output = ApiResponse> + Send>>;

/// An agent that serves requests as it does over the network. Cheap to clone.
#[derive(Clone)]
pub struct InProcessAgent(Arc<dyn Fn(Request<Bytes>) -> PendingApiResponse + Send + Sync>);

/// A complete response, with any status.
#[derive(Debug)]
pub struct ApiResponse(Response<Bytes>);

impl InProcessAgent {
    /// Creates an agent that passes requests to `handler`. Request URIs have a path but no host.
    pub fn new<F>(handler: impl Fn(Request<Bytes>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Response<Bytes>> + Send + 'static,
    {
        Self(Arc::new(move |request: Request<Bytes>| -> PendingApiResponse {
            let response = handler(request);
            Box::pin(async move { ApiResponse(response.await) })
        }))
    }

    /// Starts a request. Without a token, the agent's default token applies.
    ///
    /// # Errors
    ///
    /// If the request has an invalid URI or header.
    pub fn send(
        &self,
        request: Builder,
        token: Option<HeaderValue>,
        body: Bytes,
    ) -> Result<PendingApiResponse, http::Error> {
        let mut request = request.body(body)?;
        if let Some(token) = token {
            request.headers_mut().insert(TOKEN, token);
        }
        Ok((self.0)(request))
    }
}

impl fmt::Debug for InProcessAgent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InProcessAgent")
    }
}

impl ApiResponse {
    /// Returns the status.
    pub fn status(&self) -> StatusCode {
        self.0.status()
    }

    /// Returns whether a header is present.
    pub fn has_header(&self, name: &str) -> bool {
        self.0.headers().contains_key(name)
    }

    /// Returns the index for a blocking query, or 0 if there is none.
    pub fn index(&self) -> u64 {
        self.header_number(INDEX).unwrap_or_default()
    }

    /// Returns the age of a response that was served from a cache.
    pub fn age(&self) -> Option<Duration> {
        self.header_number(AGE.as_str()).map(Duration::from_secs)
    }

    /// Returns the body as text, without surrounding whitespace.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(self.0.body()).trim().to_owned()
    }

    /// Decodes the body as JSON. The value may borrow from it.
    pub fn decode<'a, T: Deserialize<'a>>(&'a self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(self.0.body())
    }

    /// Returns the underlying response.
    pub fn into_inner(self) -> Response<Bytes> {
        self.0
    }

    fn header_number(&self, name: &str) -> Option<u64> {
        self.0.headers().get(name)?.to_str().ok()?.parse().ok()
    }
}
