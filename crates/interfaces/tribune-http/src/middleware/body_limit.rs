//! Collects a request body within its route's size and time limits, and drains rejected bodies.

use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{DefaultBodyLimit, Request};
use bytes::Bytes;
use http_body_util::BodyExt;
use tribune_api::acl::POLICY_RULES_BYTES_MAX;
use tribune_api::error::MISPLACED_INVITATION;
use tribune_api::routes::BodyClass;
use tribune_api::{ApiError, ApiRoute, EntrySettings};
use tribune_core::contains_invitation;
use tribune_net::{CollectError, collect_body};

use crate::limits::{CONFIGURED_BYTES_MAX, REQUEST_BODY_TIMEOUT, REQUEST_BYTES_MAX};

/// Maximum time for which a rejected body is drained. Many clients do not read the response until they have sent the
/// whole request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

const TOO_LARGE: u16 = 413;

/// The maximum size of a route's request bodies.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyLimit {
    bytes_max: usize,
    /// The configuration key or the rule that sets the maximum size.
    setting: Option<&'static str>,
}

impl BodyLimit {
    /// The limit for routes without their own.
    const STANDARD: Self = Self { bytes_max: REQUEST_BYTES_MAX, setting: None };

    /// The limit for policies. Escaping quotes and line breaks at most doubles the rules, and other fields come on top.
    const POLICY: Self =
        Self { bytes_max: 3 * POLICY_RULES_BYTES_MAX, setting: Some("the limit of 1 MiB for the rules of a policy") };

    /// Returns the limit for a request to `route` that entered at an agent with these settings.
    pub(crate) fn of(route: &ApiRoute, settings: &EntrySettings) -> Self {
        match route.body {
            // A snapshot that is restored is not collected, and any other body for its route is ignored.
            BodyClass::Archive => Self::STANDARD,
            BodyClass::Transaction => Self::configured(settings.txn_bytes_max, "limits.txn_max_req_len"),
            BodyClass::KvValue => Self::configured(settings.value_bytes_max, "limits.kv_max_value_size"),
            BodyClass::Policy => Self::POLICY,
            BodyClass::Standard => Self::STANDARD,
        }
    }

    /// Returns a limit whose size is set by a configuration key, possibly on another node.
    fn configured(bytes_max: usize, setting: &'static str) -> Self {
        Self { bytes_max: bytes_max.min(CONFIGURED_BYTES_MAX), setting: Some(setting) }
    }

    /// Rejects a body whose `Content-Length` exceeds the limit, without reading it.
    pub(crate) fn check_announced_length(self, body: &Body) -> Result<(), ApiError> {
        let bytes = body.size_hint().lower();
        if bytes > self.bytes_max as u64 { Err(self.too_large_error(bytes)) } else { Ok(()) }
    }

    fn too_large_error(self, bytes: u64) -> ApiError {
        match self.setting {
            Some(setting) => tribune_api::kv::body_too_large(bytes, self.bytes_max, setting),
            None => ApiError::new(
                TOO_LARGE,
                format!("Request body({bytes} bytes) too large, max size: {} bytes.", self.bytes_max),
            ),
        }
    }
}

/// Buffers the whole request body in memory. Refuses an invitation, unless the body is opaque data: as a name, an
/// address or a command, it would reach other readers, a resolver or a child process.
pub(crate) async fn collect_request(request: &mut Request, limit: BodyLimit) -> Result<(), ApiError> {
    let body = read_body(std::mem::take(request.body_mut()), limit).await?;
    let is_opaque = ApiRoute::of(request).body == BodyClass::KvValue;
    if !is_opaque && contains_invitation(&body) {
        return Err(ApiError::bad_request(MISPLACED_INVITATION));
    }
    *request.body_mut() = Body::from(body);
    // Otherwise axum rejects bodies over 2 MB, even though they are already buffered.
    DefaultBodyLimit::disable().apply(request);
    Ok(())
}

/// Reads the whole body, or fails with the limit that it exceeds.
async fn read_body(mut body: Body, limit: BodyLimit) -> Result<Bytes, ApiError> {
    let read = collect_body(&mut body, limit.bytes_max, REQUEST_BODY_TIMEOUT).await.map_err(|error| match error {
        CollectError::TooLong(bytes) => limit.too_large_error(bytes),
        CollectError::TimedOut => {
            let seconds = REQUEST_BODY_TIMEOUT.as_secs();
            let text = format!("Request body made too little progress in {seconds} seconds");
            ApiError::new(408, text)
        }
        CollectError::Broken(reason) => ApiError::body_not_received(&reason),
    });
    // After any other error, no more of the body will arrive.
    if let Err(error) = &read
        && error.status == TOO_LARGE
    {
        let _drained = tokio::time::timeout(DRAIN_TIMEOUT, drain_body(&mut body)).await;
    }
    read
}

/// Drains the body of a request that is rejected without reading it, up to the drain timeout.
pub(crate) async fn drain_refused_body(body: &mut Body) {
    if !body.is_end_stream() {
        let _drained = tokio::time::timeout(DRAIN_TIMEOUT, drain_body(body)).await;
    }
}

/// Reads and discards the rest of a rejected body. Otherwise a client that is still sending when the connection closes
/// sees a connection error instead of the response.
async fn drain_body(body: &mut Body) {
    while let Some(Ok(_)) = body.frame().await {
        // The timeout is checked only when this yields.
        tokio::task::consume_budget().await;
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::{Stream, StreamExt, stream};

    use super::*;

    const LIMIT: BodyLimit = BodyLimit { bytes_max: 3, setting: Some("the limit") };

    fn body(chunks: impl Stream<Item = &'static str> + Send + 'static) -> Body {
        Body::from_stream(chunks.map(|chunk| Ok::<_, Infallible>(Bytes::from(chunk))))
    }

    #[tokio::test]
    async fn bodies_are_read_up_to_the_limit() {
        let read = async |chunks: &'static [&'static str]| {
            let read = read_body(body(stream::iter(chunks.iter().copied())), LIMIT).await;
            read.map_err(|error| error.status)
        };
        assert_eq!(read(&[]).await, Ok(Bytes::new()));
        assert_eq!(read(&["abc"]).await, Ok(Bytes::from("abc")));
        assert_eq!(read(&["a", "b", "c"]).await, Ok(Bytes::from("abc")));
        assert_eq!(read(&["ab", "cd"]).await, Err(413));
        let announced = read_body(Body::from("abcd"), LIMIT).await.unwrap_err();
        assert_eq!(announced.message, "Request body(4 bytes) too large, max size: 3 bytes. See the limit.");
    }

    #[tokio::test]
    async fn oversized_body_is_drained() {
        let (taken, receiver) = std::sync::mpsc::channel();
        let chunks = stream::iter(1..=5).inspect(move |number| taken.send(*number).unwrap());
        let refused = read_body(body(chunks.map(|_| "ab")), LIMIT).await;
        assert_eq!((refused.unwrap_err().status, receiver.iter().last()), (TOO_LARGE, Some(5)));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_body_times_out() {
        assert_eq!(read_body(body(stream::pending()), LIMIT).await.unwrap_err().status, 408);
    }
}
