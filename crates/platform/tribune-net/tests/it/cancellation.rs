//! Tests that cancelled HTTP/2 requests do not close the connection that they share with other requests.
//!
//! The peer uses raw frames, because the tests depend on frame order.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tribune_net::{Acceptor, AcceptorLimits, NodeClient, NodeEndpoint};

use crate::node::{Node, TIMEOUT, fetch};
use crate::pki::dc;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

// Frame types and flags from RFC 9113, section 6.
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM_AND_HEADERS: u8 = 5;
const CANCEL: [u8; 4] = [0, 0, 0, 8];

// Header blocks that use only HPACK's static table (RFC 7541, appendix A).
const GET_ROOT: [u8; 3] = [0x82, 0x86, 0x84];
const STATUS_200: [u8; 1] = [0x88];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the stream id of the next frame of type `kind`, or `None` if the peer closes the connection first.
async fn next_frame(socket: &mut TcpStream, kind: u8) -> Option<u32> {
    loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head).await.ok()?;
        let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        socket.read_exact(&mut payload).await.ok()?;
        match head[3] {
            GOAWAY => return None,
            received if received == kind => return Some(u32::from_be_bytes([head[5], head[6], head[7], head[8]])),
            _ => {}
        }
    }
}

/// Queues `cancelled` cancelled requests and one live request before the server starts reading, as happens while it is
/// paused. Returns whether the live request gets a response.
async fn responds_after_backlog(limits: AcceptorLimits, cancelled: u32) -> bool {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let live = 2 * cancelled + 1;
    let mut backlog = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    for stream in (1..live).step_by(2) {
        backlog.extend(frame(HEADERS, END_STREAM_AND_HEADERS, stream, &GET_ROOT));
        backlog.extend(frame(RST_STREAM, 0, stream, &CANCEL));
    }
    backlog.extend(frame(HEADERS, END_STREAM_AND_HEADERS, live, &GET_ROOT));
    socket.write_all(&backlog).await.unwrap();
    let _server = Node::start(Acceptor::new(listener, limits));
    timeout(TIMEOUT, next_frame(&mut socket, HEADERS)).await.unwrap() == Some(live)
}

#[tokio::test]
async fn a_backlog_of_cancelled_requests_leaves_the_connection_open() {
    assert!(responds_after_backlog(AcceptorLimits::for_nodes(), 500).await);
    assert!(responds_after_backlog(AcceptorLimits::new("too many"), 200).await);
}

#[tokio::test]
async fn a_flood_of_cancelled_requests_closes_the_connection() {
    assert!(!responds_after_backlog(AcceptorLimits::new("too many"), 500).await);
}

/// Starts a request that ends when the returned set is dropped.
fn start_request(client: &NodeClient, address: SocketAddr) -> JoinSet<bool> {
    let client = client.clone();
    let server = NodeEndpoint { address, datacenter: dc("dc1") };
    let mut request = JoinSet::new();
    request.spawn(async move { fetch(&client, &server, "/").await.is_ok() });
    request
}

#[tokio::test]
async fn late_responses_to_cancelled_requests_leave_the_connection_open() {
    let exchange = async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = NodeClient::plain();
        let address = listener.local_addr().unwrap();
        let mut live = start_request(&client, address);
        let (mut socket, _) = listener.accept().await.unwrap();
        socket.set_nodelay(true).unwrap();
        socket.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        socket.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
        let live_stream = next_frame(&mut socket, HEADERS).await.unwrap();
        // The library remembers 50 cancelled requests, and by default tolerates 1,024 responses to forgotten ones.
        for _ in 0..2_000 {
            let request = start_request(&client, address);
            let stream = next_frame(&mut socket, HEADERS).await.expect("the connection was closed");
            drop(request);
            while next_frame(&mut socket, RST_STREAM).await.expect("the connection was closed") != stream {}
            socket.write_all(&frame(HEADERS, END_STREAM_AND_HEADERS, stream, &STATUS_200)).await.unwrap();
        }
        socket.write_all(&frame(HEADERS, END_STREAM_AND_HEADERS, live_stream, &STATUS_200)).await.unwrap();
        assert!(live.join_next().await.unwrap().unwrap());
    };
    timeout(TIMEOUT, exchange).await.unwrap();
}
