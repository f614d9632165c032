//! The client side of one HTTP connection, regardless of which side opened it: sending requests, detecting a dead peer,
//! and closing gracefully.
//!
//! HTTP/2 multiplexes requests. HTTP/1.1 carries one at a time at half the cost: one packet each way, whereas HTTP/2
//! writes headers and body separately and passes both between tasks.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::uri::{Authority, Scheme};
use http::{HeaderValue, Request, Response, Uri, header};
use http_body_util::Full;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout_at};
use tribune_core::CallError;

use super::connect_error::ConnectError;
use super::connection_tasks::ConnectionTasks;
use super::connector::IoStream;
use super::protocol_sniffer::{PeerProtocol, ProtocolSniffer};
use super::remote_body::{RemoteBody, received_body};
use super::response_markers::STOPPING_HEADER;
use crate::monitored_stream::{MonitoredStream, NO_PING_TIMEOUT};
use crate::request_counter::{CountedRequest, RequestCounter};
use crate::request_id_header::insert_request_id;

/// Flow-control windows per stream and per connection, in bytes. The connection window exceeds the budgets for
/// responses that clients have not read, so that stalled readers cannot block other requests.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 1 << 30;

/// Maximum size of response headers, in bytes.
const HEADER_BYTES_MAX: u32 = 64 * 1024;

/// Frames that may arrive for cancelled requests before h2 closes the connection. It counts them over the connection's
/// whole life, so hedged reads and cancelled blocking queries could eventually reach its default of 1,024. The limit
/// bounds the resets that are queued for a peer that does not read.
const LATE_FRAMES_MAX: usize = 128 * 1024;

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

/// The client side of a connection. Clones share it.
#[derive(Clone)]
pub(crate) struct HttpConnection {
    sender: HttpSender,
    sent_requests: Arc<RequestCounter>,
    origin: RequestOrigin,
}

#[derive(Clone)]
enum HttpSender {
    Http2(http2::SendRequest<Full<Bytes>>),
    /// Locked until the current request has a response.
    Http1(Arc<Mutex<http1::SendRequest<Full<Bytes>>>>),
}

/// The scheme and authority of outgoing requests.
#[derive(Debug, Clone)]
pub(crate) struct RequestOrigin {
    pub(crate) scheme: Scheme,
    pub(crate) authority: Authority,
}

/// The reason a request got no response on this connection.
pub(crate) enum SendError {
    /// The request was not processed and is returned. The flag is `true` if the connection accepts no more requests.
    NotProcessed(Box<Request<Bytes>>, bool),
    /// The connection closed after the request was sent. It is returned, but may have been processed.
    Lost(Box<Request<Bytes>>, CallError),
    /// The request failed and must not be retried here.
    Failed(CallError),
}

/// A permit to send one request. It must be taken while the connection is known to be open, and then keeps it open.
pub(crate) struct RequestPermit {
    connection: HttpConnection,
    in_flight: CountedRequest,
}

impl RequestPermit {
    pub(crate) async fn send(
        self,
        request: Request<Bytes>,
        deadline: Instant,
    ) -> Result<Response<RemoteBody>, SendError> {
        let Self { connection: HttpConnection { sender, origin, .. }, in_flight } = self;
        let (parts, body) = request.into_parts();
        let unprocessed = |is_over| {
            let request = Request::from_parts(parts.clone(), body.clone());
            SendError::NotProcessed(Box::new(request), is_over)
        };

        let mut sent = Request::from_parts(parts.clone(), Full::new(body.clone()));
        insert_request_id(sent.headers_mut());
        let result = match sender {
            HttpSender::Http2(mut http) => {
                *sent.uri_mut() = origin.absolute_uri(sent.uri());
                *sent.version_mut() = http::Version::HTTP_2;
                timeout_at(deadline, http.try_send_request(sent)).await
            }
            HttpSender::Http1(http) => {
                let Ok(mut http) = http.try_lock() else { return Err(unprocessed(false)) };
                sent.headers_mut().extend(origin.host().map(|host| (header::HOST, host)));
                let sending = async {
                    // A closed connection returns the request.
                    let _is_ready = http.ready().await;
                    http.try_send_request(sent).await
                };
                timeout_at(deadline, sending).await
            }
        };

        match result {
            Err(_) => Err(SendError::Failed(CallError::Unknown("timed out waiting for a response".to_owned()))),
            Ok(Ok(response)) if response.headers().contains_key(STOPPING_HEADER) => {
                Err(SendError::Failed(CallError::NotSent("the node is stopping".to_owned())))
            }
            Ok(Ok(response)) => Ok(response.map(|body| received_body(body, deadline, in_flight))),
            Ok(Err(error)) if error.message().is_some() => Err(unprocessed(true)),
            Ok(Err(error)) => Err(match refused_by_peer(error.error()) {
                Some(is_over) => unprocessed(is_over),
                None => {
                    let cause = describe_error(error.error());
                    let lost = CallError::Unknown(format!("the connection closed before a response arrived: {cause}"));
                    SendError::Lost(Box::new(Request::from_parts(parts.clone(), body.clone())), lost)
                }
            }),
        }
    }
}

impl HttpConnection {
    pub(crate) fn request_permit(&self) -> RequestPermit {
        RequestPermit { connection: self.clone(), in_flight: self.sent_requests.start_request() }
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

/// Returns `Some` if the peer signaled that it did not process the request, with `true` if it accepts no more requests.
fn refused_by_peer(error: &hyper::Error) -> Option<bool> {
    let cause = error_causes(error).find_map(|cause| cause.downcast_ref::<h2::Error>())?;
    // A GOAWAY frame names the last stream that may have been processed, and fails only later ones.
    let sent_goaway = cause.is_go_away() && cause.is_remote();
    let refused = cause.is_reset() && cause.reason() == Some(h2::Reason::REFUSED_STREAM);
    (sent_goaway || refused).then_some(sent_goaway)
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
    connection: Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>,
    sent_requests: Arc<RequestCounter>,
    tasks: ConnectionTasks,
}

/// Starts an HTTP/2 client connection. Also returns a channel that reports the peer's detected protocol.
pub(crate) async fn open_http2(
    stream: impl IoStream + 'static,
    origin: RequestOrigin,
    keep_alive: KeepAlive,
) -> Result<(HttpConnection, ConnectionDriver, watch::Receiver<PeerProtocol>), ConnectError> {
    let (stream, protocol) = ProtocolSniffer::new(stream);
    let tasks = ConnectionTasks::default();
    let mut builder = http2::Builder::new(tasks.executor());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_local_error_reset_streams(LATE_FRAMES_MAX)
        .keep_alive_interval(keep_alive.interval)
        .keep_alive_timeout(NO_PING_TIMEOUT)
        .keep_alive_while_idle(keep_alive.while_idle);

    let sent_requests = Arc::new(RequestCounter::new());
    let pinged_requests = (!keep_alive.while_idle).then(|| Arc::clone(&sent_requests));
    let stream = MonitoredStream::new(stream, keep_alive).pinging_only_during(pinged_requests);
    let started = builder.handshake(TokioIo::new(stream)).await;
    let (http, connection) = started.map_err(|error| match &*protocol.borrow() {
        PeerProtocol::Refused(reason) => reason.clone(),
        _ => ConnectError::Other(CallError::NotSent(describe_error(&error))),
    })?;
    let (connection, driver) = both_ends(HttpSender::Http2(http), origin, Box::pin(connection), tasks, sent_requests);
    Ok((connection, driver, protocol))
}

/// Starts an HTTP/1.1 client connection.
pub(crate) async fn open_http1(
    stream: impl IoStream + 'static,
    origin: RequestOrigin,
) -> Result<(HttpConnection, ConnectionDriver), CallError> {
    let started = http1::handshake(TokioIo::new(stream)).await;
    let (http, connection) = started.map_err(|error| CallError::NotSent(describe_error(&error)))?;
    let sender = HttpSender::Http1(Arc::new(Mutex::new(http)));
    Ok(both_ends(sender, origin, Box::pin(connection), ConnectionTasks::default(), Arc::new(RequestCounter::new())))
}

fn both_ends(
    sender: HttpSender,
    origin: RequestOrigin,
    connection: Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>,
    tasks: ConnectionTasks,
    sent_requests: Arc<RequestCounter>,
) -> (HttpConnection, ConnectionDriver) {
    let driver = ConnectionDriver { connection, sent_requests: Arc::clone(&sent_requests), tasks };
    (HttpConnection { sender, sent_requests, origin }, driver)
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
            ended = &mut self.connection => ended,
        };

        let negotiated = protocol.borrow().clone();
        match negotiated {
            PeerProtocol::Http2 => Ok(()),
            PeerProtocol::Other => Err(CallError::Refused("the peer does not support HTTP/2".to_owned()).into()),
            PeerProtocol::Refused(reason) => Err(reason),
            PeerProtocol::Undetermined => Err(ConnectError::Other(CallError::NotSent(match ended {
                Ok(()) => "the peer closed the connection immediately".to_owned(),
                Err(error) => describe_error(&error),
            }))),
        }
    }

    /// Drives the connection until it closes. Calls `on_close` when `enough` resolves or after `idle_timeout` without a
    /// request, then waits for in-flight responses. No [`RequestPermit`] may be taken after `on_close`.
    pub(crate) async fn run(self, idle_timeout: Duration, enough: impl Future<Output = ()>, on_close: impl FnOnce()) {
        let Self { mut connection, sent_requests, tasks } = self;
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
        // hyper's dispatcher exits as soon as the peer sends GOAWAY, while the tasks complete the responses. It must
        // then be dropped, or requests submitted too late would never be returned.
        let second_sender = match has_ended {
            true => {
                drop(connection);
                None
            }
            false => Some(connection),
        };

        let finishing = async {
            if let Some(connection) = second_sender {
                let _ended = connection.await;
            }
            tasks.wait_for_all().await;
        };

        tokio::pin!(finishing);
        tokio::select! {
            () = &mut finishing => return,
            () = sent_requests.wait_until_idle(Duration::ZERO) => {}
        }
        // No requests remain. Send a GOAWAY if the peer is still reading.
        let _result = tokio::time::timeout(GOAWAY_TIMEOUT, finishing).await;
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::io;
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
        let first = tokio::spawn(connection.request_permit().send(Request::new(Bytes::new()), deadline));
        let late = connection.request_permit();
        // One thread and no network: after these rounds the GOAWAY has arrived.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(matches!(late.send(Request::new(Bytes::new()), deadline).await, Err(SendError::NotProcessed(_, true))));

        first.abort();
        running.abort();
        server.abort();
    }
}
