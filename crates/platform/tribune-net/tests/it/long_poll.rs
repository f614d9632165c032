//! Tests that parking a connection during a long poll is invisible to clients.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use axum_core::body::Body;
use futures::StreamExt;
use http::header::DATE;
use http::{Request, Response};
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tribune_net::{Acceptor, AcceptorLimits, LongPollPredicate, RequestBody};

const HELD: &str = "GET /held?wait HTTP/1.1\r\n\r\n";
const LAST: &str = "GET /last HTTP/1.1\r\nConnection: close\r\n\r\n";

struct Server {
    address: SocketAddr,
    /// One sender per request to `/held`, which releases its response.
    held: mpsc::UnboundedReceiver<oneshot::Sender<()>>,
    stop: CancellationToken,
    task: JoinSet<()>,
}

impl Server {
    fn parking() -> Self {
        Self::start(|query| query.starts_with("wait"), AcceptorLimits::new(""))
    }

    fn start(is_long_poll: LongPollPredicate, limits: AcceptorLimits) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        // Keeps the end of a long response buffered on the server while it reads the next request.
        socket.set_send_buffer_size(4096).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let limits = AcceptorLimits { stop_grace: Duration::from_secs(600), ..limits };
        let acceptor = Acceptor::new(socket.listen(64).unwrap(), limits).with_long_polls(is_long_poll);
        let address = acceptor.local_addr().unwrap();
        let stop = CancellationToken::new();
        let mut task = JoinSet::new();
        let (holding, held) = mpsc::unbounded_channel();
        let service = tower::service_fn(move |request| handle_request(request, holding.clone()));
        task.spawn(acceptor.serve(service, stop.clone().cancelled_owned()));
        Self { address, held, stop, task }
    }

    async fn send(&self, requests: &str) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(4096).unwrap();
        let mut stream = socket.connect(self.address).await.unwrap();
        stream.write_all(requests.as_bytes()).await.unwrap();
        stream
    }

    async fn next_held(&mut self) -> oneshot::Sender<()> {
        in_time(self.held.recv()).await.unwrap()
    }

    /// Returns a connection whose long poll has completed.
    async fn idle_watcher(&mut self, sent_behind: &str) -> TcpStream {
        let mut stream = self.send(&[HELD, sent_behind].concat()).await;
        drop(self.next_held().await);
        read_echo(&mut stream).await;
        stream
    }
}

async fn handle_request(
    request: Request<RequestBody>,
    holding: mpsc::UnboundedSender<oneshot::Sender<()>>,
) -> Result<Response<Body>, Infallible> {
    let (head, body) = request.into_parts();
    if head.uri.path() == "/held" {
        let (release, released) = oneshot::channel();
        holding.send(release).unwrap();
        let _ = released.await;
    }

    let body = match head.uri.path() {
        "/empty" => Body::empty(),
        "/long" => "0123456789".repeat(6000).into(),
        "/chunks" => Body::from_stream(futures::stream::iter(["one", "two", "three"]).then(async |chunk| {
            tokio::task::yield_now().await;
            Ok::<_, Infallible>(chunk)
        })),
        _ => format!("<{} {:?} {:?}>", head.uri, head.headers, body.collect().await.unwrap().to_bytes()).into(),
    };
    Ok(Response::builder().header(DATE, "today").body(body).unwrap())
}

async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), future).await.unwrap()
}

async fn read_echo(stream: &mut TcpStream) {
    while in_time(stream.read_u8()).await.unwrap() != b'>' {}
}

async fn rest(mut stream: TcpStream) -> String {
    let mut rest = String::new();
    in_time(stream.read_to_string(&mut rest)).await.unwrap();
    rest
}

/// Hides the time at which hyper rejected a request. Only responses from the handler have a fixed date.
fn mask_real_dates(responses: &str) -> String {
    let mut masked = String::new();
    for line in responses.split_inclusive("\r\n") {
        if line.starts_with("Date: ") && line.ends_with(" GMT\r\n") {
            masked.push_str("Date: now\r\n");
        } else {
            masked.push_str(line);
        }
    }
    masked
}

#[tokio::test]
async fn parking_does_not_change_pipelined_responses() {
    const REQUESTS: [&str; 17] = [
        "GET /a HTTP/1.1\r\n\r\n",
        "GET /long HTTP/1.1\r\n\r\n",
        "PUT /a HTTP/1.1\r\nContent-Length: 2\r\n\r\nab",
        "GET /a?wait=\"1\" HTTP/1.1\r\nX: \u{e9}\r\nX: 2\r\n\r\n",
        "GET http://host/a?wait HTTP/1.1\r\n\r\n",
        "GET /long?wait HTTP/1.1\r\n\r\n",
        "GET /empty?wait HTTP/1.1\r\n\r\n",
        "GET /chunks?wait HTTP/1.1\r\n\r\n",
        "GET /chunks?wait HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
        "GET /a?wait HTTP/1.0\r\n\r\n",
        "GET /a?wait HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
        "GET /a?wait HTTP/1.1\r\nConnection: x\r\nConnection: y, Close\r\n\r\n",
        "GET /a?wait HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n",
        "GET /a?wait HTTP/1.1\r\nContent-Length: 2\r\n\r\nab",
        "GET /a?wait HTTP/1.1\r\nExpect: 100-continue\r\n\r\n",
        "HEAD /a?wait HTTP/1.1\r\n\r\n",
        "no request\r\n\r\n",
    ];

    let parking = Server::parking();
    let plain = Server::start(|_| false, AcceptorLimits::new(""));
    for first in REQUESTS {
        for second in REQUESTS {
            let sent = [first, second, LAST].concat();
            let (got, expected) = tokio::join!(rest(parking.send(&sent).await), rest(plain.send(&sent).await));
            let got = mask_real_dates(&got);
            let expected = mask_real_dates(&expected);
            assert!(expected.starts_with("HTTP/1."), "{sent}");
            assert!(got == expected, "{sent}\n{got:.500}\n{expected:.500}");
        }
    }
}

#[tokio::test]
async fn parking_waits_for_end_of_response() {
    let server = Server::parking();
    let mut stream = server.send("GET /chunks?wait HTTP/1.1\r\n\r\n").await;
    let mut response = Vec::new();
    while !response.ends_with(b"three\r\n0\r\n\r\n") {
        response.push(in_time(stream.read_u8()).await.unwrap());
    }
}

#[tokio::test]
async fn parking_waits_for_previous_response() {
    // After an unread body, hyper reads the next request while it is still sending.
    const UNREAD: &str = "PUT /long HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n";
    let server = Server::parking();
    let responses = rest(server.send(&[UNREAD, "GET /a?wait HTTP/1.1\r\n\r\n", LAST].concat()).await).await;
    assert_eq!(responses.matches("0123456789").count(), 6000);
    assert!(responses.contains("</a?wait ") && responses.contains("</last "));
}

#[tokio::test]
async fn parked_connection_accepts_next_request_at_any_offset() {
    let mut server = Server::parking();
    for at in 0..LAST.len() {
        let with_it = &LAST[..at / 2];
        let meanwhile = &LAST[at / 2..at];
        let afterwards = &LAST[at..];
        let mut stream = server.send(&[HELD, with_it].concat()).await;
        let release = server.next_held().await;
        stream.write_all(meanwhile.as_bytes()).await.unwrap();
        rest(server.send(LAST).await).await;
        drop(release);
        read_echo(&mut stream).await;
        stream.write_all(afterwards.as_bytes()).await.unwrap();
        assert!(rest(stream).await.contains("</last "), "after {at}");
    }
}

#[tokio::test]
async fn client_disconnect_cancels_parked_request() {
    let mut server = Server::parking();
    let stream = server.send(HELD).await;
    let mut release = server.next_held().await;
    drop(stream);
    in_time(release.closed()).await;
}

#[tokio::test]
async fn shutdown_closes_idle_connections_and_completes_parked_requests() {
    let mut server = Server::parking();
    let idle = server.idle_watcher("").await;
    let with_stray_line = server.idle_watcher("\r\n").await;
    let waiting = server.send(HELD).await;
    let release = server.next_held().await;
    server.stop.cancel();
    assert_eq!(rest(idle).await, "");
    assert_eq!(rest(with_stray_line).await, "");
    drop(release);
    let response = rest(waiting).await;
    assert!(response.contains("Connection: close\r\n") && response.contains("</held?wait "), "{response}");
    in_time(server.task.join_all()).await;
}

#[tokio::test]
async fn idle_timeout_spares_parked_requests() {
    let header_timeout = Duration::from_secs(1);
    let idle_timeout = Duration::from_secs(1);
    let mut server =
        Server::start(|_| true, AcceptorLimits { header_timeout, idle_timeout, ..AcceptorLimits::new("") });
    let mut waiting = server.send(HELD).await;
    let release = server.next_held().await;
    assert_eq!(rest(server.idle_watcher("").await).await, "");
    drop(release);
    read_echo(&mut waiting).await;
}
