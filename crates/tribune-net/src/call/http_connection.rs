//! One HTTP connection on which we are the client, whichever side opened it: sending, noticing that the other side is
//! gone, and closing gracefully.
//!
//! HTTP/2 carries any number of requests at once. HTTP/1.1 carries one, at half the cost: one packet there and one back,
//! where HTTP/2 writes the head and the body of a message apart, and hands both from task to task on the way.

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

use super::connection_tasks::ConnectionTasks;
use super::connector::IoStream;
use super::protocol_sniffer::{PeerProtocol, ProtocolSniffer};
use super::remote_body::{RemoteBody, received_body};
use crate::request_counter::{CountedRequest, RequestCounter};

/// Bytes an answer may be ahead of its reader, and all answers of a connection together. A reader that stalls must
/// not hold up the others, so the whole is many times the part.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// Bytes in the header of an answer.
const HEADER_BYTES_MAX: u32 = 64 * 1024;

/// Frames that may arrive for cancelled requests before h2 closes the connection. It counts them over the connection's
/// whole life, so hedged reads and cancelled blocking queries could eventually reach its default of 1,024. The limit
/// bounds the resets that are queued for a peer that does not read.
const LATE_FRAMES_MAX: usize = 128 * 1024;

/// How long closing a connection without requests may take.
const GOAWAY_TIMEOUT: Duration = Duration::from_millis(250);

/// How fast a dead connection is noticed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeepAlive {
    /// After so much silence the other side is asked whether it is there.
    pub(crate) interval: Duration,
    /// How long it has to answer that.
    pub(crate) timeout: Duration,
}

impl KeepAlive {
    /// Between nodes: a dead connection is noticed within six seconds.
    pub(crate) const NODES: Self = Self { interval: Duration::from_secs(2), timeout: Duration::from_secs(4) };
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
    /// Locked until its one request has an answer.
    Http1(Arc<Mutex<http1::SendRequest<Full<Bytes>>>>),
}

/// What a request names as its destination.
#[derive(Debug, Clone)]
pub(crate) struct RequestOrigin {
    pub(crate) scheme: Scheme,
    pub(crate) authority: Authority,
}

/// Why a request got no answer on this connection.
pub(crate) enum SendError {
    /// It was certainly not processed and is given back; `true` when the connection takes no more.
    NotProcessed(Box<Request<Bytes>>, bool),
    /// It failed for good.
    Failed(CallError),
}

/// The right to send one request. It must be taken while the connection is known to be in use: from then on the
/// connection stays open for it.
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
        let answered = match sender {
            HttpSender::Http2(mut http) => {
                *sent.uri_mut() = origin.absolute_uri(sent.uri());
                *sent.version_mut() = http::Version::HTTP_2;
                timeout_at(deadline, http.try_send_request(sent)).await
            }
            HttpSender::Http1(http) => {
                let Ok(mut http) = http.try_lock() else { return Err(unprocessed(false)) };
                sent.headers_mut().extend(origin.host().map(|host| (header::HOST, host)));
                let sending = async {
                    // A connection that has ended gives the request back.
                    let _is_ready = http.ready().await;
                    http.try_send_request(sent).await
                };
                timeout_at(deadline, sending).await
            }
        };
        match answered {
            Err(_) => Err(SendError::Failed(CallError::Unknown("the answer did not come in time".to_owned()))),
            Ok(Ok(response)) => Ok(response.map(|body| received_body(body, deadline, in_flight))),
            Ok(Err(error)) if error.message().is_some() => Err(unprocessed(true)),
            Ok(Err(error)) => Err(match refused_by_peer(error.error()) {
                Some(is_over) => unprocessed(is_over),
                None => SendError::Failed(CallError::Unknown(format!(
                    "the connection ended before the answer came: {}",
                    describe_error(error.error())
                ))),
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

    /// Since when it has no request in flight; `None` while it has one.
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        (!self.sent_requests.is_busy()).then(|| self.sent_requests.idle_since())
    }
}

/// Whether the other side said that it has not looked at the request, and if so, whether it takes no more.
fn refused_by_peer(error: &hyper::Error) -> Option<bool> {
    let cause = error_causes(error).find_map(|cause| cause.downcast_ref::<h2::Error>())?;
    // A GOAWAY frame names the last request that was looked at, and fails only those behind it.
    let said_farewell = cause.is_go_away() && cause.is_remote();
    let refused = cause.is_reset() && cause.reason() == Some(h2::Reason::REFUSED_STREAM);
    (said_farewell || refused).then_some(said_farewell)
}

/// An error with its causes, in one line.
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

/// Drives the IO of a connection. It must be run; dropping it ends the connection and everything on it.
pub(crate) struct ConnectionDriver {
    connection: Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>,
    sent_requests: Arc<RequestCounter>,
    tasks: ConnectionTasks,
}

/// Begins to speak HTTP/2 as the client. Says also what the other side is heard to speak.
pub(crate) async fn open_http2(
    stream: impl IoStream + 'static,
    origin: RequestOrigin,
    keep_alive: KeepAlive,
) -> Result<(HttpConnection, ConnectionDriver, watch::Receiver<PeerProtocol>), CallError> {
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
        .keep_alive_timeout(keep_alive.timeout)
        .keep_alive_while_idle(true);
    let begun = builder.handshake(TokioIo::new(stream)).await;
    let (http, connection) = begun.map_err(|error| match &*protocol.borrow() {
        PeerProtocol::Refused(why) => why.clone(),
        _ => CallError::NotSent(describe_error(&error)),
    })?;
    let (connection, driver) = both_ends(HttpSender::Http2(http), origin, Box::pin(connection), tasks);
    Ok((connection, driver, protocol))
}

/// Begins to speak HTTP/1.1 as the client.
pub(crate) async fn open_http1(
    stream: impl IoStream + 'static,
    origin: RequestOrigin,
) -> Result<(HttpConnection, ConnectionDriver), CallError> {
    let begun = http1::handshake(TokioIo::new(stream)).await;
    let (http, connection) = begun.map_err(|error| CallError::NotSent(describe_error(&error)))?;
    let sender = HttpSender::Http1(Arc::new(Mutex::new(http)));
    Ok(both_ends(sender, origin, Box::pin(connection), ConnectionTasks::default()))
}

fn both_ends(
    sender: HttpSender,
    origin: RequestOrigin,
    connection: Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>,
    tasks: ConnectionTasks,
) -> (HttpConnection, ConnectionDriver) {
    let sent_requests = Arc::new(RequestCounter::new());
    let driver = ConnectionDriver { connection, sent_requests: Arc::clone(&sent_requests), tasks };
    (HttpConnection { sender, sent_requests, origin }, driver)
}

impl ConnectionDriver {
    /// Waits for the first frame of the other side. Only that shows that it has accepted our certificate and speaks
    /// HTTP/2.
    pub(crate) async fn wait_for_preface(
        &mut self,
        mut protocol: watch::Receiver<PeerProtocol>,
    ) -> Result<(), CallError> {
        let spoke = async {
            let _heard = protocol.wait_for(|protocol| *protocol != PeerProtocol::Undetermined).await;
        };
        let ended = tokio::select! {
            biased;
            () = spoke => Ok(()),
            ended = &mut self.connection => ended,
        };
        let heard = protocol.borrow().clone();
        match heard {
            PeerProtocol::Http2 => Ok(()),
            PeerProtocol::Other => Err(CallError::Refused("it does not speak HTTP/2 there".to_owned())),
            PeerProtocol::Refused(why) => Err(why),
            PeerProtocol::Undetermined => Err(CallError::NotSent(match ended {
                Ok(()) => "it closed the connection at once".to_owned(),
                Err(error) => describe_error(&error),
            })),
        }
    }

    /// Runs the connection until it ends. When `enough` resolves, or after so long without a request, the callback is
    /// called, after which no [`RequestPermit`] may be taken any more; then the answers under way are waited for.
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
        // The HTTP library's dispatcher ends as soon as the other side sends GOAWAY; the tasks see the answers through.
        // It must be dropped then, or requests that were handed to it too late would never come back.
        let still_asking = match has_ended {
            true => {
                drop(connection);
                None
            }
            false => Some(connection),
        };
        let finishing = async {
            if let Some(connection) = still_asking {
                let _ended = connection.await;
            }
            tasks.wait_for_all().await;
        };
        tokio::pin!(finishing);
        tokio::select! {
            () = &mut finishing => return,
            () = sent_requests.wait_until_idle(Duration::ZERO) => {}
        }
        // No request is left: the other side gets a GOAWAY, if it still reads.
        let _told = tokio::time::timeout(GOAWAY_TIMEOUT, finishing).await;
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

    /// A stream whose other end refuses our certificate and closes after so many writes, just before the next one.
    struct Slammed {
        writes: usize,
        is_closed: bool,
    }

    impl AsyncRead for Slammed {
        fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            if !self.is_closed {
                return Poll::Pending;
            }
            let alert = rustls::Error::AlertReceived(rustls::AlertDescription::UnknownCA);
            Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, alert)))
        }
    }

    impl AsyncWrite for Slammed {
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
    async fn a_refusal_is_heard_although_not_all_could_be_written() {
        for writes in 0..2 {
            let origin = RequestOrigin { scheme: Scheme::HTTPS, authority: Authority::from_static("peer") };
            let refused = match open_http2(Slammed { writes, is_closed: false }, origin, KeepAlive::NODES).await {
                Ok((_connection, mut driver, protocol)) => driver.wait_for_preface(protocol).await.err(),
                Err(error) => Some(error),
            };
            assert!(matches!(refused, Some(CallError::Refused(_))), "{writes}: {refused:?}");
        }
    }

    #[tokio::test]
    async fn a_turn_taken_before_a_farewell_and_used_after_it_is_given_back() {
        let (local, far) = tokio::io::duplex(1 << 16);
        let (asked, was_asked) = tokio::sync::oneshot::channel::<()>();
        let asked = parking_lot::Mutex::new(Some(asked));
        let service = service_fn(move |_request| {
            drop(asked.lock().take());
            std::future::pending::<Result<Response<Full<Bytes>>, Infallible>>()
        });
        let serving = server::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(far), service);
        let server = tokio::spawn(async move {
            let mut serving = std::pin::pin!(serving);
            tokio::select! {
                _ended = serving.as_mut() => return,
                _asked = was_asked => serving.as_mut().graceful_shutdown(),
            }
            let _ended = serving.await;
        });
        let origin = RequestOrigin { scheme: Scheme::HTTP, authority: Authority::from_static("peer") };
        let (connection, mut driver, protocol) = open_http2(local, origin, KeepAlive::NODES).await.unwrap();
        driver.wait_for_preface(protocol).await.unwrap();
        let running = tokio::spawn(driver.run(Duration::from_secs(60), std::future::pending(), || {}));
        let deadline = Instant::now() + Duration::from_secs(20);
        // Its answer never comes, so that the connection stays open after the GOAWAY.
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
