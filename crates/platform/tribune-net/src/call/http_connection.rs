//! The client side of one HTTP connection, regardless of which side opened it: sending requests, detecting a dead peer,
//! and closing gracefully.
//!
//! HTTP/2 multiplexes requests. HTTP/1.1 carries one at a time, but costs less: its receiver needs no task per request.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt;
use futures::future::BoxFuture;
use http::uri::{Authority, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout_at};
use tribune_core::CallError;

use super::connect_error::ConnectError;
use super::connector::IoStream;
use super::http2_client::{Http2ResponseBody, Http2Sender, SpentUpload, send_rest};
use super::protocol_sniffer::{PeerProtocol, ProtocolSniffer};
use super::remote_body::{RemoteBody, received_body};
use super::response_markers::STOPPING_HEADER;
use super::upload_rest::UploadRest;
use crate::monitored_stream::MonitoredStream;
use crate::request_counter::{CountedRequest, RequestCounter};
use crate::request_id_header::insert_request_id;

/// The headers that describe another connection. HTTP/2 forbids them (RFC 9113, 8.2.2).
static CONNECTION_HEADERS: [HeaderName; 6] = [
    header::CONNECTION,
    header::TE,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

/// Number of headers that a connection adds to a request: its ID, length and host.
const ADDED_HEADERS_MAX: usize = 3;

/// Timeout for closing a connection that has no requests in flight.
const GOAWAY_TIMEOUT: Duration = Duration::from_millis(250);

/// Keep-alive settings for detecting dead connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeepAlive {
    /// Idle time before a ping is sent.
    pub(crate) interval: Duration,
    /// Time after the ping within which any byte must arrive.
    pub(crate) timeout: Duration,
    /// Whether the dialing side also pings while it has no request in flight.
    pub(crate) while_idle: bool,
}

impl KeepAlive {
    /// Settings between nodes, which detect a dead connection within six seconds.
    pub(crate) const NODES: Self =
        Self { interval: Duration::from_secs(2), timeout: Duration::from_secs(4), while_idle: true };
    /// Settings between datacenters. The pings only keep the state of NATs and firewalls alive.
    pub(crate) const DATACENTERS: Self =
        Self { interval: Duration::from_secs(120), timeout: Duration::from_secs(20), while_idle: true };
}

/// The client side of a connection.
pub(crate) struct HttpConnection {
    sender: HttpSender,
    sent_requests: Arc<RequestCounter>,
    origin: RequestOrigin,
}

enum HttpSender {
    Http2(Http2Sender),
    Http1(Http1Sender),
}

/// Locked until the current request has a response.
type Http1Sender = Mutex<http1::SendRequest<Full<Bytes>>>;

/// The scheme and authority of outgoing requests.
#[derive(Debug, Clone)]
pub(crate) struct RequestOrigin {
    pub(crate) scheme: Scheme,
    pub(crate) authority: Authority,
}

/// The reason a request got no response on this connection.
pub(crate) enum SendError {
    /// The request was not processed, but the connection remains open.
    Busy,
    /// The request was not processed, and the connection accepts no more.
    Closed,
    /// The connection closed after the request was sent, so it may have been processed.
    Lost(CallError),
    /// The request failed and must not be retried here.
    Failed(CallError),
}

impl SendError {
    fn from_http2(error: &h2::Error) -> Self {
        if error.is_go_away() && error.is_remote() {
            // A GOAWAY frame names the last stream that may have been processed, and fails only later ones.
            Self::Closed
        } else if error.is_reset() && error.reason() == Some(h2::Reason::REFUSED_STREAM) {
            Self::Busy
        } else {
            Self::from_loss(error)
        }
    }

    fn from_loss(error: &(dyn Error + 'static)) -> Self {
        let cause = describe_error(error);
        Self::Lost(CallError::Unknown(format!("the connection closed before a response arrived: {cause}")))
    }
}

/// A permit to send one request. It must be taken while the connection is known to be open, and then keeps it open.
pub(crate) struct RequestPermit {
    connection: Arc<HttpConnection>,
    in_flight: CountedRequest,
}

impl RequestPermit {
    pub(crate) async fn send(
        self,
        request: &Request<Bytes>,
        deadline: Instant,
    ) -> Result<Response<RemoteBody>, SendError> {
        let Ok(sent) = timeout_at(deadline, self.exchange(request, deadline)).await else {
            return Err(SendError::Failed(CallError::Unknown("timed out waiting for a response".to_owned())));
        };
        let response = sent?;
        if response.headers().contains_key(STOPPING_HEADER) {
            return Err(SendError::Failed(CallError::NotSent("the node is stopping".to_owned())));
        }
        Ok(response)
    }

    async fn exchange(
        self,
        request: &Request<Bytes>,
        body_deadline: Instant,
    ) -> Result<Response<RemoteBody>, SendError> {
        let Self { connection, in_flight } = self;
        match &connection.sender {
            HttpSender::Http2(sender) => {
                let head = outgoing_head(request, connection.origin.absolute_uri(request.uri()));
                let response = if let Some(rest) = request.extensions().get::<UploadRest>() {
                    Box::pin(send_upload(sender, head, request.body(), rest)).await?
                } else {
                    let pending = sender.queue(head, request.body()).await.map_err(|_| SendError::Closed)?;
                    pending.await.map_err(|error| SendError::from_http2(&error))?
                };
                Ok(Http2ResponseBody::wrap(response).map(|body| received_body(body, body_deadline, in_flight)))
            }
            HttpSender::Http1(sender) => {
                // Boxed, because a blocking query would reserve its size for minutes.
                let response = Box::pin(send_http1(sender, &connection.origin, request)).await?;
                Ok(response.map(|body| received_body(body, body_deadline, in_flight)))
            }
        }
    }
}

impl HttpConnection {
    pub(crate) fn request_permit(self: &Arc<Self>) -> RequestPermit {
        RequestPermit { connection: Arc::clone(self), in_flight: self.sent_requests.start_request() }
    }

    pub(crate) fn is_closed(&self) -> bool {
        match &self.sender {
            HttpSender::Http2(http) => http.is_closed(),
            HttpSender::Http1(http) => http.try_lock().is_ok_and(|http| http.is_closed()),
        }
    }

    /// Returns the time since which the connection has been idle, or `None` if a request is in flight.
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        (!self.sent_requests.is_busy()).then(|| self.sent_requests.idle_since())
    }
}

/// Sends a request whose body is still arriving. The peer may respond before it has all of it.
async fn send_upload(
    sender: &Http2Sender,
    head: Request<()>,
    start: &Bytes,
    rest: &UploadRest,
) -> Result<Response<h2::RecvStream>, SendError> {
    let (pending, stream) = sender.queue_start(head, start, false).await.map_err(|_| SendError::Closed)?;
    tokio::select! {
        biased;
        response = pending => response.map_err(|error| SendError::from_http2(&error)),
        Err(SpentUpload) = send_rest(stream, rest) => {
            let reason = "the upload was interrupted, and its sender must repeat it";
            Err(SendError::Failed(CallError::Unknown(reason.to_owned())))
        }
    }
}

async fn send_http1(
    sender: &Http1Sender,
    origin: &RequestOrigin,
    request: &Request<Bytes>,
) -> Result<Response<Incoming>, SendError> {
    let Ok(mut sender) = sender.try_lock() else { return Err(SendError::Busy) };
    // A closed connection returns the request.
    let _is_ready = sender.ready().await;
    let mut sent = outgoing_head(request, request.uri().clone()).map(|()| Full::new(request.body().clone()));
    sent.headers_mut().extend(origin.host().map(|host| (header::HOST, host)));
    match sender.try_send_request(sent).await {
        Ok(response) => Ok(response),
        Err(error) if error.message().is_some() => Err(SendError::Closed),
        Err(error) => Err(SendError::from_loss(error.error())),
    }
}

/// Returns the head to send for `request`, which stays with the caller for another attempt.
fn outgoing_head(request: &Request<Bytes>, uri: Uri) -> Request<()> {
    let mut headers = HeaderMap::with_capacity(request.headers().len() + ADDED_HEADERS_MAX);
    for (name, value) in request.headers() {
        if !CONNECTION_HEADERS.contains(name) {
            headers.append(name, value.clone());
        }
    }
    insert_request_id(&mut headers);

    let mut head = Request::new(());
    *head.method_mut() = request.method().clone();
    *head.uri_mut() = uri;
    *head.headers_mut() = headers;
    head
}

/// Formats an error and its sources on one line.
pub(crate) fn describe_error(error: &(dyn Error + 'static)) -> String {
    error_causes(error)
        .map(ToString::to_string)
        .fold(error.to_string(), |text, cause| if text.ends_with(&cause) { text } else { format!("{text}: {cause}") })
}

fn error_causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(error.source(), |&cause| cause.source())
}

impl RequestOrigin {
    fn absolute_uri(&self, written: &Uri) -> Uri {
        let mut parts = written.clone().into_parts();
        parts.scheme = Some(self.scheme.clone());
        parts.authority = Some(self.authority.clone());
        parts.path_and_query.get_or_insert_with(|| http::uri::PathAndQuery::from_static("/"));
        Uri::from_parts(parts).unwrap_or_else(|_| written.clone())
    }

    fn host(&self) -> Option<HeaderValue> {
        HeaderValue::from_str(self.authority.as_str()).ok()
    }
}

/// Drives a connection's I/O and must be run. Dropping it closes the connection and aborts its requests.
pub(crate) struct ConnectionDriver {
    connection: ConnectionIo,
    sent_requests: Arc<RequestCounter>,
}

/// Resolves when a connection has ended, with the reason if it failed.
type ConnectionIo = BoxFuture<'static, Result<(), String>>;

/// Starts an HTTP/2 client connection. Also returns a channel that reports the peer's detected protocol.
pub(crate) async fn open_http2(
    stream: impl IoStream + 'static,
    origin: RequestOrigin,
    keep_alive: KeepAlive,
) -> Result<(Arc<HttpConnection>, ConnectionDriver, watch::Receiver<PeerProtocol>), ConnectError> {
    let (stream, protocol) = ProtocolSniffer::new(stream);
    let sent_requests = Arc::new(RequestCounter::new());
    let pinged_requests = (!keep_alive.while_idle).then(|| Arc::clone(&sent_requests));
    let mut stream = MonitoredStream::new(stream, keep_alive).pinging_only_during(pinged_requests);
    let ping_due = stream.watch_pings();
    let started = Box::pin(Http2Sender::start(stream, ping_due)).await;
    let (sender, task) = started.map_err(|error| match &*protocol.borrow() {
        PeerProtocol::Refused(reason) => reason.clone(),
        _ => ConnectError::Other(CallError::NotSent(describe_error(&error))),
    })?;
    let io = async move {
        match task.await {
            Ok(ended) => ended.map_err(|error| describe_error(&error)),
            Err(error) => Err(error.to_string()),
        }
    };
    let (connection, driver) = both_ends(HttpSender::Http2(sender), origin, Box::pin(io), sent_requests);
    Ok((connection, driver, protocol))
}

/// Starts an HTTP/1.1 client connection.
pub(crate) async fn open_http1(
    stream: impl IoStream + 'static,
    origin: RequestOrigin,
) -> Result<(Arc<HttpConnection>, ConnectionDriver), CallError> {
    let started = http1::handshake(TokioIo::new(stream)).await;
    let (http, connection) = started.map_err(|error| CallError::NotSent(describe_error(&error)))?;
    let sender = HttpSender::Http1(Mutex::new(http));
    let io = connection.map_err(|error| describe_error(&error));
    Ok(both_ends(sender, origin, Box::pin(io), Arc::new(RequestCounter::new())))
}

fn both_ends(
    sender: HttpSender,
    origin: RequestOrigin,
    connection: ConnectionIo,
    sent_requests: Arc<RequestCounter>,
) -> (Arc<HttpConnection>, ConnectionDriver) {
    let driver = ConnectionDriver { connection, sent_requests: Arc::clone(&sent_requests) };
    (Arc::new(HttpConnection { sender, sent_requests, origin }), driver)
}

impl ConnectionDriver {
    /// Waits for the peer's first frame, which is the only proof that it accepted the client certificate and uses
    /// HTTP/2.
    pub(crate) async fn wait_for_preface(
        &mut self,
        mut protocol: watch::Receiver<PeerProtocol>,
    ) -> Result<(), ConnectError> {
        let spoke = async {
            let _result = protocol.wait_for(|protocol| *protocol != PeerProtocol::Undetermined).await;
        };
        let ended = tokio::select! {
            biased;
            () = spoke => Ok(()),
            ended = &mut self.connection => {
                // The first frame may have arrived just before, and then the driver is still run.
                self.connection = Box::pin(std::future::ready(Ok(())));
                ended
            }
        };

        let negotiated = protocol.borrow().clone();
        match negotiated {
            PeerProtocol::Http2 => Ok(()),
            PeerProtocol::Other => Err(CallError::Refused("the peer does not support HTTP/2".to_owned()).into()),
            PeerProtocol::Refused(reason) => Err(reason),
            PeerProtocol::Undetermined => Err(ConnectError::Other(CallError::NotSent(match ended {
                Ok(()) => "the peer closed the connection immediately".to_owned(),
                Err(reason) => reason,
            }))),
        }
    }

    /// Drives the connection until it closes. Calls `on_close` when `enough` resolves or after `idle_timeout` without a
    /// request, then waits for in-flight responses. No [`RequestPermit`] may be taken after `on_close`.
    pub(crate) async fn run(self, idle_timeout: Duration, enough: impl Future<Output = ()>, on_close: impl FnOnce()) {
        let Self { mut connection, sent_requests } = self;
        let has_ended = {
            let idle = sent_requests.wait_until_idle(idle_timeout);
            tokio::pin!(enough, idle);
            tokio::select! {
                _ended = &mut connection => true,
                () = enough => false,
                () = idle => false,
            }
        };

        on_close();
        if has_ended {
            return;
        }
        tokio::select! {
            _ended = &mut connection => return,
            () = sent_requests.wait_until_idle(Duration::ZERO) => {}
        }
        // No requests remain. Send a GOAWAY if the peer is still reading.
        let _result = tokio::time::timeout(GOAWAY_TIMEOUT, connection).await;
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::io;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use hyper::server::conn::http2 as server;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioExecutor;
    use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

    use super::*;

    /// A stream whose peer rejects our certificate and closes after a given number of writes.
    struct RejectingStream {
        writes: usize,
        is_closed: bool,
    }

    impl AsyncRead for RejectingStream {
        fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            if !self.is_closed {
                return Poll::Pending;
            }
            let alert = rustls::Error::AlertReceived(rustls::AlertDescription::UnknownCA);
            Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, alert)))
        }
    }

    impl AsyncWrite for RejectingStream {
        fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.is_closed = self.writes == 0;
            if self.is_closed {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            self.writes -= 1;
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[test]
    fn headers_that_http2_forbids_are_not_sent() {
        let request = Request::get("/").header("proxy-connection", "close").header("accept", "a").header("accept", "b");
        let head = outgoing_head(&request.body(Bytes::new()).unwrap(), Uri::default());
        assert_eq!(head.headers().values().collect::<Vec<_>>(), ["a", "b"]);
    }

    #[tokio::test]
    async fn rejection_is_reported_despite_failed_write() {
        for writes in 0..2 {
            let origin = RequestOrigin { scheme: Scheme::HTTPS, authority: Authority::from_static("peer") };
            let refused = match open_http2(RejectingStream { writes, is_closed: false }, origin, KeepAlive::NODES).await
            {
                Ok((_connection, mut driver, protocol)) => driver.wait_for_preface(protocol).await.err(),
                Err(error) => Some(error),
            };
            assert!(matches!(refused, Some(ConnectError::RefusedByPeer(_))), "{writes}: {refused:?}");
        }
    }

    #[tokio::test]
    async fn permit_used_after_goaway_returns_unprocessed_request() {
        let (local, far) = tokio::io::duplex(1 << 16);
        let (on_request, request_received) = tokio::sync::oneshot::channel::<()>();
        let on_request = parking_lot::Mutex::new(Some(on_request));
        let service = service_fn(move |_request| {
            drop(on_request.lock().take());
            std::future::pending::<Result<Response<Full<Bytes>>, Infallible>>()
        });

        let serving = server::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(far), service);
        let server = tokio::spawn(async move {
            let mut serving = std::pin::pin!(serving);
            tokio::select! {
                _ended = serving.as_mut() => return,
                _result = request_received => serving.as_mut().graceful_shutdown(),
            }
            let _ended = serving.await;
        });

        let origin = RequestOrigin { scheme: Scheme::HTTP, authority: Authority::from_static("peer") };
        let (connection, mut driver, protocol) = open_http2(local, origin, KeepAlive::NODES).await.unwrap();
        driver.wait_for_preface(protocol).await.unwrap();
        let running = tokio::spawn(driver.run(Duration::from_secs(60), std::future::pending(), || {}));
        let deadline = Instant::now() + Duration::from_secs(20);

        // This request never completes, so the connection stays open after the GOAWAY.
        let early = connection.request_permit();
        let first = tokio::spawn(async move { early.send(&Request::new(Bytes::new()), deadline).await });
        let late = connection.request_permit();
        // One thread and no network: after these rounds the GOAWAY has arrived.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(matches!(late.send(&Request::new(Bytes::new()), deadline).await, Err(SendError::Closed)));

        first.abort();
        running.abort();
        server.abort();
    }
}
