//! Tests the acceptor against floods, slow headers and idle clients, and its graceful shutdown.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tribune_net::{Acceptor, AcceptorLimits, RequestBody};

const TEXT: &str = "too many";

struct Server {
    address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    task: JoinHandle<()>,
}

async fn serve(change: impl FnOnce(&mut AcceptorLimits)) -> Server {
    let mut limits = AcceptorLimits::new(TEXT);
    limits.stop_grace = Duration::from_secs(20);
    change(&mut limits);
    let acceptor = Acceptor::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), limits);
    let address = acceptor.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let service = tower::service_fn(|request: Request<RequestBody>| async move {
        if request.uri().path() == "/slow" {
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        let target = request.uri().to_string();
        let Some(echoed) = target.strip_prefix("/echo") else {
            return Ok::<_, Infallible>(Response::new(Full::new(Bytes::from_static(b"hello"))));
        };
        let body = request.into_body().collect().await.unwrap().to_bytes();
        Ok(Response::new(Full::new(format!("<{echoed}|{}>", String::from_utf8_lossy(&body)).into())))
    });

    let task = tokio::spawn(acceptor.serve(service, async {
        let _ = stopped.await;
    }));
    Server { address, stop: Some(stop), task }
}

async fn fetch(stream: &mut TcpStream, path: &str) -> String {
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes()).await.unwrap();
    let mut response = Vec::new();
    let mut chunk = [0; 1024];
    while !response.ends_with(b"hello") && !response.ends_with(TEXT.as_bytes()) {
        let read = stream.read(&mut chunk).await.unwrap();
        assert!(read > 0, "the connection closed without a response: {:?}", String::from_utf8_lossy(&response));
        response.extend_from_slice(&chunk[..read]);
    }
    String::from_utf8(response).unwrap()
}

async fn rest(stream: &mut TcpStream) -> String {
    let mut rest = Vec::new();
    tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut rest)).await.unwrap().unwrap();
    String::from_utf8_lossy(&rest).into_owned()
}

#[tokio::test]
async fn client_over_limit_gets_429_until_connections_close() {
    let server = serve(|limits| {
        limits.per_client_max = Some(2);
        limits.loopback_limited = true;
    })
    .await;
    let mut open = Vec::new();
    for _ in 0..2 {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        assert!(fetch(&mut stream, "/").await.starts_with("HTTP/1.1 200 OK\r\n"));
        open.push(stream);
    }

    for _ in 0..200 {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        let response = fetch(&mut stream, "/").await;
        assert!(response.starts_with("HTTP/1.1 429 Too Many Requests\r\n"), "{response}");
        assert!(response.contains("Retry-After: 1\r\n"), "{response}");
        assert!(response.ends_with(TEXT));
        assert_eq!(rest(&mut stream).await, "");
    }

    drop(open);
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    loop {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        if fetch(&mut stream, "/").await.starts_with("HTTP/1.1 200") {
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "the permits were not released");
    }
}

/// The bodies look like requests, so a parser that miscounts either changes them or consumes the next request.
#[tokio::test]
async fn unescaped_request_lines_are_accepted_and_bodies_preserved() {
    let server = serve(|_| ()).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let line = "GET /echo?\"<a>\" HTTP/1.1\r\n";
    let length = line.len();
    let requests = [
        format!("{line}Host: x\r\n\r\n"),
        format!("{line}content-length: {length}\r\nHost: x\r\n\r\n{line}"),
        format!("\r\n{line}Host: x\r\nX: \"\r\n\r\n"),
        format!("{line}Host: x\r\nTransfer-Encoding: chunked\r\n\r\n{length:x}\r\n{line}\r\n0\r\n\r\n"),
        "GET /echo?end HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".to_owned(),
    ];

    stream.write_all(requests.concat().as_bytes()).await.unwrap();
    let responses = rest(&mut stream).await;
    let echoed: Vec<&str> =
        responses.split("\r\n\r\n").skip(1).map(|it| it.split("HTTP/1.1 200").next().unwrap()).collect();
    let plain = "<?%22%3Ca%3E%22|>";
    let with_body = format!("<?%22%3Ca%3E%22|{line}>");
    assert_eq!(echoed, [plain, &with_body, plain, &with_body, "<?end|>"], "{responses}");
}

#[tokio::test]
async fn loopback_is_unlimited_by_default() {
    let server = serve(|limits| limits.per_client_max = Some(1)).await;
    let mut open = Vec::new();
    for _ in 0..20 {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        assert!(fetch(&mut stream, "/").await.starts_with("HTTP/1.1 200"));
        open.push(stream);
    }
}

#[tokio::test]
async fn header_timeout_spares_idle_connections() {
    let server = serve(|limits| limits.header_timeout = Duration::from_millis(200)).await;
    let mut idle = TcpStream::connect(server.address).await.unwrap();
    fetch(&mut idle, "/").await;

    let mut silent = TcpStream::connect(server.address).await.unwrap();
    assert_eq!(rest(&mut silent).await, "");
    let mut slow = TcpStream::connect(server.address).await.unwrap();
    slow.write_all(b"GET / HTTP/1.1\r\nHo").await.unwrap();
    assert_eq!(rest(&mut slow).await, "");
    let mut late = TcpStream::connect(server.address).await.unwrap();
    fetch(&mut late, "/").await;
    late.write_all(b"GET / HT").await.unwrap();
    assert_eq!(rest(&mut late).await, "");
    let mut preface = TcpStream::connect(server.address).await.unwrap();
    preface.write_all(b"P").await.unwrap();
    assert_eq!(rest(&mut preface).await, "");

    assert!(fetch(&mut idle, "/slow").await.starts_with("HTTP/1.1 200"), "slower than the header limit");
    assert!(fetch(&mut idle, "/").await.starts_with("HTTP/1.1 200"), "idle longer than the header limit");
}

#[tokio::test]
async fn idle_timeout_closes_connection() {
    let server = serve(|limits| {
        limits.header_timeout = Duration::from_millis(50);
        limits.idle_timeout = Duration::from_millis(300);
    })
    .await;
    let mut idle = TcpStream::connect(server.address).await.unwrap();
    fetch(&mut idle, "/").await;
    assert_eq!(rest(&mut idle).await, "");
}

#[tokio::test]
async fn oversized_headers_return_431() {
    let server = serve(|_| {}).await;
    for (name, count, size) in [("many", 200, 1), ("large", 1, 200_000)] {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        let field = format!("X-A: {}\r\n", "a".repeat(size)).repeat(count);
        let request = format!("GET / HTTP/1.1\r\nHost: x\r\n{field}\r\n");
        let (mut reading, mut writing) = stream.split();
        let _sent = writing.write_all(request.as_bytes()).await;
        let mut response = [0; 64];
        let read = reading.read(&mut response).await.unwrap();
        let response = String::from_utf8_lossy(&response[..read]).into_owned();
        assert!(response.starts_with("HTTP/1.1 431"), "{name}: {response}");
    }
}

#[tokio::test]
async fn shutdown_drains_in_flight_request() {
    let mut server = serve(|_| {}).await;
    let mut busy = TcpStream::connect(server.address).await.unwrap();
    busy.write_all(b"GET /slow HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    let mut idle = TcpStream::connect(server.address).await.unwrap();
    fetch(&mut idle, "/").await;
    server.stop.take().unwrap().send(()).unwrap();
    assert!(rest(&mut busy).await.ends_with("hello"));
    assert_eq!(rest(&mut idle).await, "");
    tokio::time::timeout(Duration::from_secs(20), server.task).await.unwrap().unwrap();
    assert!(TcpStream::connect(server.address).await.is_err());
}
