//! Requests and responses on an HTTP/2 connection, and the task that does its I/O. Omits when a connection is opened or
//! closed.
//!
//! It uses h2 directly, because almost every request is already in memory: the caller queues the headers and the body
//! together, and waits for the response in its own task. hyper's client would pass each request through a channel,
//! spawn two tasks for it, and write its body only after its headers have been flushed.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::client::{Builder, Connection, ResponseFuture, SendRequest};
use h2::{Ping, PingPong, RecvStream, SendStream};
use http::{HeaderValue, Method, Request, Response, Version, header};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::{Mutex, Notify};
use tokio_util::task::AbortOnDropHandle;

use super::connector::IoStream;
use super::upload_rest::UploadRest;

/// Flow-control windows per stream and per connection, in bytes. The connection window exceeds the budgets for
/// responses that clients have not read, so that stalled readers cannot block other requests.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 1 << 30;

/// Maximum number of concurrent requests until the peer has stated its limit (RFC 9113, 6.5.2).
const INITIAL_STREAMS_MAX: usize = 100;

/// Maximum size of response headers, in bytes.
const HEADER_BYTES_MAX: u32 = 64 * 1024;

/// Frames that may arrive for cancelled requests before h2 closes the connection. It counts them over the connection's
/// whole life, so hedged reads and cancelled blocking queries could eventually reach its default of 1,024. The limit
/// bounds the resets that are queued for a peer that does not read.
const LATE_FRAMES_MAX: usize = 128 * 1024;

/// The sending end of a connection. Once it is dropped, the connection closes after its last response.
pub(super) struct Http2Sender {
    /// Requests beyond the peer's limit wait for this lock, where they can still be cancelled without a trace.
    streams: Mutex<SendRequest<Bytes>>,
    request_queued: Arc<Notify>,
}

/// The task that does a connection's I/O. Dropping it aborts all requests.
pub(super) type Http2Task = AbortOnDropHandle<Result<(), h2::Error>>;

impl Http2Sender {
    /// Starts a connection that pings its peer whenever `ping_due` is notified.
    pub(super) async fn start(
        stream: impl IoStream + 'static,
        ping_due: Arc<Notify>,
    ) -> Result<(Self, Http2Task), h2::Error> {
        let mut builder = Builder::new();
        builder
            .enable_push(false)
            .initial_max_send_streams(INITIAL_STREAMS_MAX)
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_header_list_size(HEADER_BYTES_MAX)
            .max_local_error_reset_streams(Some(LATE_FRAMES_MAX));
        let (streams, connection) = builder.handshake::<_, Bytes>(stream).await?;

        let request_queued = Arc::new(Notify::new());
        let task = tokio::spawn(run_io(Box::new(connection), Arc::clone(&request_queued), ping_due));
        Ok((Self { streams: Mutex::new(streams), request_queued }, AbortOnDropHandle::new(task)))
    }

    /// Queues a request once the peer has room for it. `head` must have an absolute URI and no hop-by-hop headers.
    /// After an error, nothing has been sent, and the connection accepts no more requests.
    pub(super) async fn queue(&self, mut head: Request<()>, body: &Bytes) -> Result<ResponseFuture, h2::Error> {
        if !body.is_empty() || !matches!(*head.method(), Method::GET | Method::HEAD | Method::DELETE) {
            head.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
        }
        let (response, _) = self.queue_start(head, body, true).await?;
        Ok(response)
    }

    /// Like [`Self::queue`], for a request whose body may go on after `start`. Also returns the stream for the rest.
    pub(super) async fn queue_start(
        &self,
        mut head: Request<()>,
        start: &Bytes,
        is_whole: bool,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), h2::Error> {
        *head.version_mut() = Version::HTTP_2;
        let mut streams = self.streams.lock().await;
        poll_fn(|cx| streams.poll_ready(cx)).await?;
        self.request_queued.notify_waiters();
        let (response, mut upload) = streams.send_request(head, is_whole && start.is_empty())?;
        if !start.is_empty() {
            // h2 keeps one stream beyond the peer's limit even if it is cancelled. With its body, that write would be
            // applied long after its caller gave up. An error does not prove that the stream has ended.
            let _opened = poll_fn(|cx| streams.poll_ready(cx)).await;
            drop(streams);
            // This fails only if the stream has just ended, and then the response has the reason.
            let _ended = upload.send_data(start.clone(), is_whole);
        }
        Ok((response, upload))
    }

    /// Returns whether the connection is known to have ended, or to have received a GOAWAY.
    pub(super) fn is_closed(&self) -> bool {
        let Ok(mut streams) = self.streams.try_lock() else { return false };
        matches!(streams.poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Err(_)))
    }
}

/// The rest of an upload was read by an earlier attempt to send it.
pub(super) struct SpentUpload;

/// Sends the rest of an upload as fast as the peer reads it. If the stream fails, its response has the reason.
pub(super) async fn send_rest(mut stream: SendStream<Bytes>, rest: &UploadRest) -> Result<(), SpentUpload> {
    // A peer that refuses the request before it has read the start leaves the rest to another attempt.
    if !wait_for_capacity(&mut stream).await {
        return Ok(());
    }
    let mut body = rest.take().ok_or(SpentUpload)?;
    // A body that breaks is ended, not reset, which would count against the peer. An archive shows that it is incomplete.
    while let Some(Ok(frame)) = body.frame().await {
        let Ok(data) = frame.into_data() else { continue };
        if stream.send_data(data, false).is_err() || !wait_for_capacity(&mut stream).await {
            return Ok(());
        }
    }
    let _ended = stream.send_data(Bytes::new(), true);
    Ok(())
}

/// Waits until the peer has room for more than what is queued. Returns `false` if the stream has ended.
async fn wait_for_capacity(stream: &mut SendStream<Bytes>) -> bool {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        if !matches!(poll_fn(|cx| stream.poll_capacity(cx)).await, Some(Ok(_))) {
            return false;
        }
    }
    true
}

/// The body of a response, without its trailers.
pub(super) struct Http2ResponseBody {
    stream: RecvStream,
    /// The rest of the announced length, which h2 enforces.
    bytes_left: Option<u64>,
}

impl Http2ResponseBody {
    /// Wraps the stream of a response.
    pub(super) fn wrap(response: Response<RecvStream>) -> Response<Self> {
        let bytes_left: Option<u64> = match response.headers().get(header::CONTENT_LENGTH) {
            Some(length) => length.to_str().ok().and_then(|text| text.parse().ok()),
            None => response.body().is_end_stream().then_some(0),
        };
        response.map(|stream| Self { stream, bytes_left })
    }
}

impl Body for Http2ResponseBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let received = ready!(self.stream.poll_data(cx));
        if let Some(Ok(data)) = &received {
            // A stream that has ended needs no window.
            let _ended = self.stream.flow_control().release_capacity(data.len());
            self.bytes_left = self.bytes_left.map(|left| left.saturating_sub(data.len() as u64));
        }
        Poll::Ready(received.map(|result| result.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.bytes_left.map(SizeHint::with_exact).unwrap_or_default()
    }
}

/// Reads and writes until the connection ends.
async fn run_io<T: IoStream>(
    mut connection: Box<Connection<T, Bytes>>,
    request_queued: Arc<Notify>,
    ping_due: Arc<Notify>,
) -> Result<(), h2::Error> {
    let mut pinging = pin!(send_pings(connection.ping_pong(), ping_due));
    loop {
        tokio::select! {
            biased;
            // The scheduler would run this task right after each caller. Letting the other callers that are ready go
            // first puts all their requests into one TLS record and one system call.
            () = request_queued.notified() => tokio::task::yield_now().await,
            never = &mut pinging => match never {},
            ended = &mut connection => return ended,
        }
    }
}

/// Sends each ping that is due, once the previous one has been answered. The stream detects a silent peer.
async fn send_pings(mut pings: Option<PingPong>, due: Arc<Notify>) -> Infallible {
    loop {
        due.notified().await;
        if let Some(pings) = &mut pings {
            let _closed = pings.ping(Ping::opaque()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http_body_util::BodyExt;
    use tokio::io::duplex;
    use tokio::time::{sleep, timeout};

    use super::*;

    const PAUSE: Duration = Duration::from_secs(1);

    fn head(path: &str) -> Request<()> {
        Request::put(format!("http://peer{path}")).body(()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_cancelled_while_the_peer_is_full_is_never_sent() {
        let (near, far) = duplex(1 << 16);
        let (sender, _task) = Http2Sender::start(near, Arc::default()).await.unwrap();
        let server = tokio::spawn(async move {
            let handshake = h2::server::Builder::new().max_concurrent_streams(1).handshake::<_, Bytes>(far);
            let mut connection = handshake.await.unwrap();
            let mut received = Vec::new();
            while let Some(Ok((request, mut responder))) = connection.accept().await {
                if request.uri().path() != "/held" {
                    responder.send_response(Response::new(()), true).unwrap();
                }
                received.push((request.uri().path().to_owned(), responder));
            }
            received.into_iter().map(|(path, _)| path).collect::<Vec<String>>()
        });

        let empty = Bytes::new();
        let held = sender.queue(head("/held"), &empty).await.unwrap();
        sleep(PAUSE).await;
        let next = sender.queue(head("/next"), &empty).await.unwrap();
        assert!(timeout(PAUSE, sender.queue(head("/cancelled"), &empty)).await.is_err());
        drop(held);
        timeout(PAUSE, next).await.unwrap().unwrap();
        drop(sender);
        assert_eq!(timeout(PAUSE, server).await.unwrap().unwrap(), ["/held", "/next"]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_body_of_a_cancelled_write_is_not_sent_once_the_peer_has_room() {
        let (near, far) = duplex(1 << 16);
        let (sender, _task) = Http2Sender::start(near, Arc::default()).await.unwrap();
        let held = sender.queue(head("/held"), &Bytes::new()).await.unwrap();
        let mut server = h2::server::Builder::new().max_concurrent_streams(1).handshake::<_, Bytes>(far).await.unwrap();
        let _accepted = server.accept().await.unwrap().unwrap();
        assert!(timeout(PAUSE, server.accept()).await.is_err());

        drop(timeout(PAUSE, sender.queue(head("/cancelled"), &Bytes::from_static(b"value"))).await);
        drop(held);
        let (mut request, _responder) = timeout(PAUSE, server.accept()).await.unwrap().unwrap().unwrap();
        assert!(timeout(PAUSE, server.accept()).await.is_err());
        assert!(timeout(PAUSE, request.body_mut().data()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_is_reset_without_an_error_is_incomplete() {
        let (near, far) = duplex(1 << 16);
        let (sender, _task) = Http2Sender::start(near, Arc::default()).await.unwrap();
        let response = sender.queue(head("/"), &Bytes::from_static(b"value")).await.unwrap();
        let mut server = h2::server::handshake(far).await.unwrap();
        let (request, mut responder) = server.accept().await.unwrap().unwrap();
        assert_eq!(request.headers()[header::CONTENT_LENGTH], "5");
        let _serving = AbortOnDropHandle::new(tokio::spawn(async move { server.accept().await.is_some() }));

        let mut download = responder.send_response(Response::new(()), false).unwrap();
        let body = Http2ResponseBody::wrap(response.await.unwrap()).into_body();
        download.send_reset(h2::Reason::NO_ERROR);
        assert!(body.collect().await.is_err());
    }
}
