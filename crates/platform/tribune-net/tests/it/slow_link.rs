//! Large bodies on a link with 1 Mbit/s, a round trip of 400 ms and an unlimited queue, in paused time.

use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tribune_net::{
    BODY_STALL_MAX, BalancedRequest, Balancer, CONTACT_TIMEOUT, DiscoveredEndpoint, NodeClient, NodeClientConfig,
    NodeEndpoint, RequestKind, collect_body,
};

use crate::node::{Node, request};
use crate::pki::dc;

const PACKET_BYTES: usize = 1250;
const PACKET_TIME: Duration = Duration::from_millis(10);
const DELAY: Duration = Duration::from_millis(200);
const BODY_BYTES: usize = 1_200_000;

/// Forwards only one connection, so a client that gives it up fails.
async fn run_link(listener: TcpListener, to: SocketAddr) {
    let (mut near, _) = listener.accept().await.unwrap();
    let mut far = TcpStream::connect(to).await.unwrap();
    near.set_nodelay(true).unwrap();
    far.set_nodelay(true).unwrap();
    let (near_reader, near_writer) = near.split();
    let (far_reader, far_writer) = far.split();
    tokio::join!(copy_slowly(near_reader, far_writer), copy_slowly(far_reader, near_writer));
}

async fn copy_slowly(mut reader: ReadHalf<'_>, mut writer: WriteHalf<'_>) {
    let (sender, mut packets) = mpsc::unbounded_channel();
    let read = async move {
        let mut packet = vec![0; PACKET_BYTES];
        let mut sent = Instant::now();
        while let Ok(length @ 1..) = reader.read(&mut packet).await {
            sent = sent.max(Instant::now()) + PACKET_TIME;
            sender.send((sent + DELAY, packet[..length].to_vec())).unwrap();
        }
    };
    let write = async move {
        while let Some((due, packet)) = packets.recv().await {
            sleep_until(due).await;
            writer.write_all(&packet).await.unwrap();
        }
    };
    tokio::join!(read, write);
}

/// Paused time advances to the next timer while bytes are in flight, so one must always be near.
///
/// A busy kernel can delay loopback packets, and each real millisecond would count as a long silence. Every step
/// therefore blocks the runtime until a byte that was sent after those packets has arrived.
async fn keep_time() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut sender = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut receiver, _) = listener.accept().unwrap();
    sender.set_nodelay(true).unwrap();
    loop {
        sender.write_all(&[0]).unwrap();
        receiver.read_exact(&mut [0]).unwrap();
        sleep(PACKET_TIME).await;
    }
}

async fn echo(balancer: &Balancer, server: &[DiscoveredEndpoint], kind: RequestKind, bytes: usize) {
    let body = Bytes::from(vec![7; bytes]);
    let request = BalancedRequest {
        request: request("/echo").map(|_| body.clone()),
        kind,
        is_stale_discovery: false,
        leader_search_max: Duration::ZERO,
        started: Instant::now(),
        with_wait: |request, _| request.clone(),
    };
    let response = balancer.send(server, &request, CONTACT_TIMEOUT).await.unwrap();
    assert!(collect_body(response.into_body(), bytes, BODY_STALL_MAX).await.unwrap() == body);
}

/// Sends large bodies in both directions, and small requests that are queued behind them.
async fn check_transfers(balancer: Balancer) {
    let node = Node::plain().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = NodeEndpoint { address: listener.local_addr().unwrap(), datacenter: dc("dc1") };
    let server = [DiscoveredEndpoint {
        name: "server".to_owned(),
        endpoint,
        round_trip: None,
        responded_at: None,
        has_heartbeat: false,
        is_last_resort: false,
    }];
    let large = join_all([BODY_BYTES; 2].map(|bytes| echo(&balancer, &server, RequestKind::Write, bytes)));
    let small = async {
        for kind in [RequestKind::Read, RequestKind::Write].into_iter().cycle() {
            sleep(Duration::from_secs(4)).await;
            echo(&balancer, &server, kind, 1).await;
        }
    };
    tokio::select! {
        _ = large => {}
        _ = async { tokio::join!(small, run_link(listener, node.address), keep_time()) } => unreachable!(),
    }
}

#[tokio::test(start_paused = true)]
async fn pings_behind_data_fail_no_request_within_a_datacenter() {
    Box::pin(check_transfers(Balancer::new(Arc::new(NodeClient::plain()), request("/ping"), 1))).await;
}

#[tokio::test(start_paused = true)]
async fn pings_behind_data_fail_no_request_between_datacenters() {
    let client = NodeClient::plain().with_config(NodeClientConfig::for_wan());
    Box::pin(check_transfers(Balancer::for_wan(Arc::new(client), request("/ping"), 1))).await;
}
