//! What one request may cost: constants with their reasons, and the layer around all handlers that collects the body
//! within its limit.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::{DefaultBodyLimit, MatchedPath, Request};
use axum::response::{IntoResponse, Response};
use axum::routing::Route;
use bytes::Bytes;
use futures::TryFutureExt;
use futures::future::BoxFuture;
use http::StatusCode;
use http_body_util::BodyExt;
use tower::{Service, layer::layer_fn};
use tribune_api::{ApiError, EntrySettings};
use tribune_net::{CollectError, collect_body};

use crate::error::Error;
use crate::http_service::HttpService;
use crate::plan_cache::RoutePlan;
use crate::route_access::{self, RouteAccess};
use crate::route_metrics::RouteMetrics;

/// Longest request body in bytes. The largest legitimate one, a service with 64 metadata pairs, a hundred checks and
/// their scripts, stays far below.
pub const REQUEST_BYTES_MAX: usize = 1024 * 1024;

/// Highest body limit that can be configured, in bytes: a value is replicated in one call, together with the rest of
/// its command.
pub const CONFIGURED_BYTES_MAX: usize = tribune_raft::BODY_BYTES_MAX / 2;

/// How many bytes of a refused body are still read and dropped, and for how long. Many clients read no answer before they
/// have sent everything.
const DRAINED_BYTES_MAX: u64 = 256 * 1024 * 1024;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

const TOO_LARGE: u16 = 413;

/// Within this time a request body must have arrived, so that slow senders do not hold requests open.
pub const REQUEST_BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest archive of a snapshot in bytes. A state of a million instances packs into less.
const SNAPSHOT_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Within this time an archive must have arrived; it may come over a slow link.
const SNAPSHOT_BODY_TIMEOUT: Duration = Duration::from_secs(600);

/// Memory for rendered answers, plain and compressed. At 100,000 instances the largest list takes about 60 MB.
pub const RENDERED_BYTES_MAX: u64 = 256 * 1024 * 1024;

/// Answers shorter than this are not compressed: a packet is sent either way.
pub(crate) const GZIP_BYTES_MIN: usize = 1400;

/// Answers longer than this are compressed by the pool for large answers: a list of tens of megabytes would keep a
/// thread of the runtime, and everybody it serves, waiting. Shorter ones are done before a thread could take over.
pub(crate) const GZIP_INLINE_BYTES_MAX: usize = 64 * 1024;

/// Answers that read more than this from the state, in bytes as rendered, are made by the pool for large answers. Up to
/// here, some three hundred instances, an answer is made in less than a millisecond, without waiting for a thread.
pub(crate) const RENDERED_INLINE_BYTES_MAX: usize = 384 * 1024;

/// How long the bodies of a route may be, and how soon they must have arrived.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyLimit {
    bytes_max: usize,
    timeout: Duration,
    /// The configuration key that sets the length.
    setting: Option<&'static str>,
}

impl BodyLimit {
    /// For all routes without a limit of their own.
    const STANDARD: Self = Self { bytes_max: REQUEST_BYTES_MAX, timeout: REQUEST_BODY_TIMEOUT, setting: None };

    /// For archives of snapshots. They may come over a slow link.
    const SNAPSHOT: Self = Self { bytes_max: SNAPSHOT_BYTES_MAX, timeout: SNAPSHOT_BODY_TIMEOUT, setting: None };

    /// Returns the limit for a request to `path` that entered at an agent with these settings.
    pub(crate) fn of(path: &str, settings: &EntrySettings) -> Self {
        match path {
            "/v1/snapshot" => Self::SNAPSHOT,
            "/v1/txn" => Self::configured(settings.txn_bytes_max, "limits.txn_max_req_len"),
            _ if path.starts_with("/v1/kv/") => Self::configured(settings.value_bytes_max, "limits.kv_max_value_size"),
            _ => Self::STANDARD,
        }
    }

    /// A length that a configuration key sets, possibly on another node.
    fn configured(bytes_max: usize, setting: &'static str) -> Self {
        Self { bytes_max: bytes_max.min(CONFIGURED_BYTES_MAX), setting: Some(setting), ..Self::STANDARD }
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

/// Has requests to these routes handled when their bodies have arrived, and the time that takes recorded.
pub(crate) fn limit_bodies<S>(routes: Router<S>) -> Router<S>
where
    S: Clone + Send + Sync + 'static,
{
    routes.route_layer(layer_fn(|handler| LimitedRoute { handler, profile: Arc::default() }))
}

/// One method of a route. A service of its own, since every request passes through it: a layer made by axum's `from_fn`
/// allocates several times per request.
#[derive(Clone)]
struct LimitedRoute {
    handler: Route,
    /// What is known of the route itself, once there was a request.
    profile: Arc<OnceLock<RouteProfile>>,
}

/// What its requests need, and what is measured of them.
struct RouteProfile {
    access: RouteAccess,
    metrics: Arc<RouteMetrics>,
}

impl Service<Request> for LimitedRoute {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request) -> Self::Future {
        let route = request.extensions().get::<MatchedPath>().map_or("", MatchedPath::as_str);
        let profile = self.profile.get_or_init(|| RouteProfile {
            access: RouteAccess::of(request.method(), route),
            metrics: Arc::new(RouteMetrics::new(request.method(), route)),
        });
        let (service, access) = (HttpService::of(request.extensions()), profile.access);
        let admitted = route_access::admit_at_once(&service, access, &request);
        if let Some(Ok(authority)) = &admitted
            && request.body().is_end_stream()
        {
            request.extensions_mut().insert(authority.clone());
            return self.handle(request);
        }
        let mut route = self.clone();
        Box::pin(async move {
            let admitted = match admitted {
                Some(admitted) => admitted,
                None => route_access::admit(&service, access, request.uri().clone(), request.headers().clone()).await,
            };
            match admitted {
                Ok(authority) => drop(request.extensions_mut().insert(authority)),
                Err(error) => {
                    drain_refused_body(request.body_mut()).await;
                    return Ok(error.into_response());
                }
            }
            if request.body().is_end_stream() {
                return route.handle(request).await;
            }
            let limit = BodyLimit::of(request.uri().path(), &service.origin_of(request.extensions()).settings);
            match collect_request(request, limit).await {
                Ok(request) => route.handle(request).await,
                Err(error) => Ok(Error::from(error).into_response()),
            }
        })
    }
}

impl LimitedRoute {
    fn handle(&mut self, request: Request) -> BoxFuture<'static, Result<Response, Infallible>> {
        let (profile, begun) = (Arc::clone(&self.profile), Instant::now());
        let record = move |mut response: Response| {
            // A method that nothing handles is whatever a client makes up.
            if response.status() != StatusCode::METHOD_NOT_ALLOWED
                && let Some(RouteProfile { access, metrics }) = profile.get()
            {
                metrics.record_response(response.status(), begun.elapsed());
                RoutePlan::complete(&mut response, *access, metrics);
            }
            response
        };
        Box::pin(self.handler.call(request).map_ok(record))
    }
}

/// The request with its whole body in memory.
async fn collect_request(mut request: Request, limit: BodyLimit) -> Result<Request, ApiError> {
    let body = read_body(std::mem::take(request.body_mut()), limit).await?;
    *request.body_mut() = Body::from(body);
    // Without this axum refuses more than two megabytes, though they are here already.
    DefaultBodyLimit::disable().apply(&mut request);
    Ok(request)
}

/// Reads the whole body, or fails with the limit that it exceeds.
async fn read_body(mut body: Body, limit: BodyLimit) -> Result<Bytes, ApiError> {
    let read = collect_body(&mut body, limit.bytes_max, limit.timeout).await.map_err(|error| match error {
        CollectError::TooLong(bytes) => limit.too_large_error(bytes),
        CollectError::TimedOut => {
            let seconds = limit.timeout.as_secs();
            let text = format!("Request body did not arrive within {seconds} seconds: send it faster");
            ApiError::new(408, text)
        }
        CollectError::Broken(reason) => ApiError::body_not_received(&reason),
    });
    if read.as_ref().is_err_and(|error| error.status == TOO_LARGE) {
        let _drained = tokio::time::timeout(DRAIN_TIMEOUT.min(limit.timeout), drain_body(&mut body)).await;
    }
    read
}

/// Reads and drops the body of a request that is answered without it, for as long as that may take.
pub(crate) async fn drain_refused_body(body: &mut Body) {
    if !body.is_end_stream() {
        let _drained = tokio::time::timeout(DRAIN_TIMEOUT, drain_body(body)).await;
    }
}

/// Reads and drops the rest of a refused body: a client that is still sending when the connection is closed sees a broken
/// connection instead of the response.
async fn drain_body(body: &mut Body) {
    let mut left = DRAINED_BYTES_MAX;
    while left > 0
        && let Some(Ok(frame)) = body.frame().await
    {
        left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len) as u64);
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::{Stream, StreamExt, stream};

    use super::*;

    const LIMIT: BodyLimit = BodyLimit { bytes_max: 3, timeout: Duration::from_secs(5), setting: Some("the limit") };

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
    async fn a_refused_body_is_read_to_its_end() {
        let (taken, taking) = std::sync::mpsc::channel();
        let chunks = stream::iter(1..=5).inspect(move |turn| taken.send(*turn).unwrap());
        let refused = read_body(body(chunks.map(|_| "ab")), LIMIT).await;
        assert_eq!((refused.unwrap_err().status, taking.iter().last()), (TOO_LARGE, Some(5)));
    }

    #[tokio::test]
    async fn a_body_that_does_not_come_is_given_up() {
        let limit = BodyLimit { timeout: Duration::from_millis(20), ..LIMIT };
        assert_eq!(read_body(body(stream::pending()), limit).await.unwrap_err().status, 408);
    }
}
