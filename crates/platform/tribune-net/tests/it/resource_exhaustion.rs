//! Regression tests for one client starving others of the accept loop, connection slots or memory.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tribune_net::{Acceptor, AcceptorLimits, CallerPolicy, ConnectionLimiter, RequestBody};

use crate::node::{Node, acceptor};

/// Timeout for expected events.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Size of a response to `/long`, which exceeds the buffers of two sockets.
const LONG: usize = 16 << 20;
const GREEDY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 1));
const MODEST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 2));

/// A server and the number of its long responses still in memory.
struct Server {
    address: SocketAddr,
    long_responses: Arc<AtomicUsize>,
    _task: JoinSet<()>,
}

/// A response that is counted while any chunk of it is held.
struct LongResponse(Vec<u8>, Arc<AtomicUsize>);

impl AsRef<[u8]> for LongResponse {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for LongResponse {
    fn drop(&mut self) {
        self.1.fetch_sub(1, Relaxed);
    }
}

async fn serve(change: impl FnOnce(&mut AcceptorLimits)) -> Server {
    let mut limits = AcceptorLimits::new("too many");
    change(&mut limits);
    let acceptor = Acceptor::new(TcpListener::bind((GREEDY, 0)).await.unwrap(), limits);
    let address = acceptor.local_addr().unwrap();
    let long_responses = Arc::<AtomicUsize>::default();
    let held = Arc::clone(&long_responses);
    let service = tower::service_fn(move |request: Request<RequestBody>| {
        let held = Arc::clone(&held);
        async move {
            let body = match request.uri().path() {
                "/long" => {
                    held.fetch_add(1, Relaxed);
                    Bytes::from_owner(LongResponse(vec![7; LONG], held))
                }
                "/wait" => std::future::pending().await,
                "/spin" => {
                    held.fetch_add(1, Relaxed);
                    let _counted = LongResponse(Vec::new(), held);
                    loop {
                        tokio::task::coop::consume_budget().await;
                    }
                }
                "/read" => match request.into_body().collect().await {
                    Ok(body) => Bytes::from(format!("read {}", body.to_bytes().len())),
                    Err(error) => Bytes::from(error.to_string()),
                },
                _ => Bytes::from_static(b"hello"),
            };
            Ok::<_, Infallible>(Response::new(Full::new(body)))
        }
    });

    let mut task = JoinSet::new();
    task.spawn(acceptor.serve(service, std::future::pending()));
    Server { address, long_responses, _task: task }
}

async fn connect(from: IpAddr, to: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((from, 0).into()).unwrap();
    socket.connect(to).await.unwrap()
}

/// Sends one request on a new connection and returns the response.
async fn fetch(from: IpAddr, to: SocketAddr, request: &str) -> String {
    let client = async {
        let mut stream = connect(from, to).await;
        stream.write_all(format!("{request}Connection: close\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        String::from_utf8(response).unwrap()
    };
    timeout(TIMEOUT, client).await.expect("the request timed out")
}

async fn is_served(from: IpAddr, to: SocketAddr) {
    let response = fetch(from, to, "GET / HTTP/1.1\r\nHost: x\r\n").await;
    assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("hello"), "{response}");
}

async fn eventually(description: &str, is_so: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_so() {
        assert!(Instant::now() < deadline, "never: {description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn http2(from: IpAddr, to: SocketAddr, tasks: &mut JoinSet<()>) -> SendRequest<Bytes> {
    let (client, connection) = h2::client::handshake(connect(from, to).await).await.unwrap();
    tasks.spawn(async { drop(connection.await) });
    client.ready().await.unwrap()
}

fn get(path: &str) -> Request<()> {
    Request::get(format!("http://x{path}")).body(()).unwrap()
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn silent_connections_over_limit_do_not_block_others() {
    let server = serve(|limits| (limits.per_client_max, limits.loopback_limited) = (Some(1), true)).await;
    let mut silent = Vec::new();
    for _ in 0..400 {
        silent.push(connect(GREEDY, server.address).await);
    }
    is_served(MODEST, server.address).await;
    // Most were closed immediately and without a response, not by a timeout.
    let closed = silent.iter().filter(|it| matches!(it.try_read(&mut [0; 512]), Ok(0))).count();
    assert!(closed >= 300, "only {closed} of {} were closed", silent.len());
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn idle_connections_are_evicted_for_new_ones() {
    let server = serve(|limits| limits.connections_max = 40).await;
    let mut idle = Vec::new();
    for _ in 0..60 {
        idle.push(connect(GREEDY, server.address).await);
    }

    is_served(MODEST, server.address).await;
    is_served(GREEDY, server.address).await;
    // Connections with pending requests do not block other clients either.
    for stream in &mut idle {
        let _closed = stream.write_all(b"GET /wait HTTP/1.1\r\nHost: x\r\n\r\n").await;
    }

    let mut waiting = Vec::new();
    for _ in 0..40 {
        let mut stream = connect(GREEDY, server.address).await;
        stream.write_all(b"GET /wait HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        waiting.push(stream);
    }
    is_served(MODEST, server.address).await;
}

/// The handler uses up the budget of the connection's task in every poll, as a flood of HTTP/2 frames does.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn evicted_connection_closes_although_it_always_has_work() {
    let server = serve(|limits| limits.connections_max = 3).await;
    let mut busy = Vec::new();
    for _ in 0..3 {
        let mut stream = connect(GREEDY, server.address).await;
        stream.write_all(b"GET /spin HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        busy.push(stream);
    }
    eventually("all connections are busy", || server.long_responses.load(Relaxed) == 3).await;

    is_served(MODEST, server.address).await;

    eventually("the evicted connection has closed", || server.long_responses.load(Relaxed) == 2).await;
}

#[tokio::test]
async fn http2_limits_streams_and_header_size() {
    let server = serve(|_| {}).await;
    let mut tasks = JoinSet::new();
    let mut client = http2(GREEDY, server.address, &mut tasks).await;
    let (response, _) = client.send_request(get("/"), true).unwrap();
    assert_eq!(response.await.unwrap().status(), 200);
    assert_eq!(client.current_max_send_streams(), 250);
    let mut long = get("/wait");
    long.headers_mut().insert("x-long", "a".repeat(20_000).parse().unwrap());
    let (response, _) = client.ready().await.unwrap().send_request(long, true).unwrap();
    assert_eq!(response.await.unwrap().status(), 431);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn unread_responses_are_bounded_and_time_out() {
    let server = serve(|limits| {
        limits.memory_per_client_bytes_max = 4 * LONG;
        limits.response_stall_max = Duration::from_secs(1);
    })
    .await;
    let mut tasks = JoinSet::new();
    let mut client = http2(GREEDY, server.address, &mut tasks).await;
    let mut unread = Vec::new();
    let mut refused = 0;
    for _ in 0..50 {
        let (response, _) = client.send_request(get("/long"), true).unwrap();
        let response = response.await.unwrap();
        match response.status().as_u16() {
            200 => unread.push(response),
            429 => refused += 1,
            other => panic!("{other}"),
        }
        client = client.ready().await.unwrap();
    }
    assert!(refused > 0 && server.long_responses.load(Relaxed) <= 5, "{refused} of 50 were refused");

    is_served(MODEST, server.address).await;
    eventually("the memory is released", || server.long_responses.load(Relaxed) == 0).await;
    let (response, _) = client.send_request(get("/"), true).unwrap();
    assert_eq!(response.await.unwrap().status(), 200, "the connection stays open");

    let mut body = unread.remove(0).into_body();
    while let Some(Ok(data)) = body.data().await {
        body.flow_control().release_capacity(data.len()).unwrap();
    }
    assert!(!body.is_end_stream(), "an aborted response must not look complete");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn small_unread_responses_are_charged_and_refusals_hold_no_stream() {
    // With a window of one byte, hyper is done with the response while h2 still holds it.
    for window in [0, 1] {
        let server = serve(|limits| limits.memory_per_client_bytes_max = 64 << 10).await;
        let stream = connect(GREEDY, server.address).await;
        stream.set_nodelay(true).unwrap();
        let handshake = h2::client::Builder::new().initial_window_size(window).handshake::<_, Bytes>(stream);
        let (mut client, connection) = handshake.await.unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async { drop(connection.await) });

        let mut unread = Vec::new();
        // More than the 250 streams that may be open.
        for _ in 0..300 {
            client = client.ready().await.unwrap();
            let (response, _) = client.send_request(get("/"), true).unwrap();
            unread.push(timeout(TIMEOUT, response).await.unwrap().unwrap());
        }
        let served = unread.iter().filter(|response| response.status() == 200).count();
        assert!((1..=32).contains(&served), "{served} were served with a window of {window}");
        is_served(MODEST, server.address).await;
    }
}

#[tokio::test]
async fn a_caller_without_a_required_certificate_loses_its_connection_after_a_few_requests() {
    let policy = CallerPolicy::Nodes { datacenter: crate::pki::dc("dc1"), requires_certificate: true };
    let limiter = ConnectionLimiter::for_callers(&AcceptorLimits::for_nodes(), policy);
    let node = Node::start(acceptor().await.with_limiter(&limiter));
    let mut tasks = JoinSet::new();
    let mut client = http2(GREEDY, node.address, &mut tasks).await;
    let mut served = 0;
    while let Ok((response, _)) = client.send_request(get("/"), true)
        && response.await.is_ok()
    {
        served += 1;
        assert!(served <= 32);
    }
    assert!(served > 0);
    is_served(GREEDY, node.address).await;
}

#[tokio::test]
async fn unread_http1_response_releases_memory() {
    let server = serve(|limits| limits.response_stall_max = Duration::from_millis(300)).await;
    let mut stream = connect(GREEDY, server.address).await;
    stream.write_all(b"GET /long HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    stream.read_exact(&mut [0; 12]).await.unwrap();
    eventually("the memory is released", || server.long_responses.load(Relaxed) == 0).await;
}

#[tokio::test]
async fn slow_request_body_times_out() {
    let server = serve(|limits| limits.upload_interval = Duration::from_millis(300)).await;
    let request = "PUT /read HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n";
    let (mut reading, mut writing) = connect(GREEDY, server.address).await.into_split();
    writing.write_all(format!("{request}\r\n").as_bytes()).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        while writing.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    let mut response = [0; 1024];
    let read = timeout(TIMEOUT, reading.read(&mut response)).await.unwrap().unwrap();
    let response = String::from_utf8_lossy(&response[..read]).into_owned();
    assert!(response.contains("Request body arrives too slowly"), "{response}");
}
