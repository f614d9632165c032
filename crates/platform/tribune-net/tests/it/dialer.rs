//! Tests the node client against healthy and faulty peers.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tribune_core::CallError;
use tribune_net::{ClientAuth, CollectError, NodeClient, NodeClientConfig, NodeTransport, collect_body, remote_body};

use crate::fake::Fake;
use crate::node::{Node, TIMEOUT, eventually, fetch, request};
use crate::pki::{self, ca};

fn after(time: Duration) -> Instant {
    Instant::now() + time
}

#[tokio::test]
async fn requests_work_over_plaintext_and_tls() {
    let plain = Node::plain().await;
    let dialer = NodeClient::plain();
    assert_eq!(fetch(&dialer, &plain.endpoint("dc1"), "/who").await.unwrap(), "nobody");
    assert_eq!(dialer.connection_count(), 1);

    let ca = ca();
    let secured = Node::tls(&pki::server(&ca, "dc1"), ClientAuth::Server(None)).await;
    let dialer = NodeClient::tls(pki::server(&ca, "dc2"), true);
    let to = secured.endpoint("dc1");
    assert_eq!(fetch(&dialer, &to, "/who").await.unwrap(), "server dc2");

    let mut echoed = request("/echo");
    *echoed.body_mut() = Bytes::from(vec![9; 3 << 20]);
    let response = dialer.send(&to, echoed, Instant::now() + TIMEOUT).await.unwrap();
    assert_eq!(collect_body(response.into_body(), 4 << 20, TIMEOUT).await.unwrap(), vec![9; 3 << 20]);
    secured.stop().await;
    plain.stop().await;
}

/// `curl -I` breaks off when a body follows.
#[tokio::test]
async fn head_response_has_no_body_over_http2() {
    let node = Node::plain().await;
    let mut head = request("/big/1000");
    *head.method_mut() = http::Method::HEAD;
    let response = NodeClient::plain().send(&node.endpoint("dc1"), head, after(TIMEOUT)).await.unwrap();
    assert_eq!(response.headers()["content-length"], "1000");
    assert_eq!(collect_body(response.into_body(), 4096, TIMEOUT).await.unwrap(), "");
}

#[tokio::test]
async fn many_requests_share_one_connection() {
    let fake = Fake::silent().await;
    let dialer = NodeClient::plain();
    let mut requests = JoinSet::new();
    for _ in 0..200 {
        let dialer = dialer.clone();
        let to = fake.endpoint();
        requests.spawn(async move { fetch(&dialer, &to, "/").await.unwrap() });
    }

    eventually("a connection is dialled", || fake.accepted() > 0).await;
    fake.unmute();
    while let Some(response) = requests.join_next().await {
        assert_eq!(response.unwrap(), "whole");
    }
    assert_eq!((fake.accepted(), dialer.connection_count()), (1, 1));

    let separate = dialer.clone().with_config(NodeClientConfig::default());
    assert_eq!(fetch(&separate, &fake.endpoint(), "/").await.unwrap(), "whole");
    assert_eq!(fake.accepted(), 2);
}

#[tokio::test]
async fn caller_timeout_does_not_cancel_connection_attempt() {
    let fake = Fake::silent().await;
    let dialer =
        NodeClient::plain().with_config(NodeClientConfig { connect_timeout: TIMEOUT, ..NodeClientConfig::default() });
    for _ in 0..3 {
        let deadline = Instant::now() + Duration::from_millis(50);
        let error = dialer.send(&fake.endpoint(), request("/"), deadline).await.unwrap_err();
        assert!(matches!(error, CallError::NotSent(_)), "{error:?}");
    }
    fake.unmute();
    assert_eq!(fetch(&dialer, &fake.endpoint(), "/").await.unwrap(), "whole");
    assert_eq!(fake.accepted(), 1);
}

#[tokio::test]
async fn dialer_reconnects_after_peer_restart() {
    let node = Node::apart().await;
    let dialer = NodeClient::plain();
    let to = node.endpoint("dc1");
    fetch(&dialer, &to, "/").await.unwrap();

    let pending = {
        let dialer = dialer.clone();
        let to = to.clone();
        tokio::spawn(async move { fetch(&dialer, &to, "/wait/60000").await })
    };

    // On the same connection, so it is behind the other.
    fetch(&dialer, &to, "/wait/50").await.unwrap();
    node.kill().await;
    let error = pending.await.unwrap().unwrap_err();
    assert!(matches!(error, CallError::Unknown(_)), "it may have been processed: {error:?}");

    let error = fetch(&dialer, &to, "/").await.unwrap_err();
    assert!(matches!(error, CallError::NotSent(_)), "{error:?}");
    let _back = Node::plain_at(to.address).await;
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = fetch(&dialer, &to, "/").await {
        assert!(matches!(error, CallError::NotSent(_)) && Instant::now() < deadline, "{error:?}");
    }
}

#[tokio::test]
async fn graceful_peer_shutdown_loses_no_request() {
    let node = Node::apart().await;
    let dialer = NodeClient::plain();
    let to = node.endpoint("dc1");
    fetch(&dialer, &to, "/").await.unwrap();

    let slow = {
        let dialer = dialer.clone();
        let to = to.clone();
        tokio::spawn(async move { fetch(&dialer, &to, "/wait/300").await })
    };
    tokio::task::yield_now().await;
    fetch(&dialer, &to, "/").await.unwrap();
    node.stop().await;
    assert_eq!(slow.await.unwrap().unwrap(), "waited");
    let error = fetch(&dialer, &to, "/").await.unwrap_err();
    assert!(matches!(error, CallError::NotSent(_)), "{error:?}");
}

#[tokio::test]
async fn timeouts_and_interrupted_responses_have_distinct_errors() {
    let fake = Fake::start().await;
    let dialer = NodeClient::plain();
    fetch(&dialer, &fake.endpoint(), "/").await.unwrap();
    let error = dialer.send(&fake.endpoint(), request("/never"), after(Duration::from_millis(300))).await.unwrap_err();
    assert!(matches!(&error, CallError::Unknown(reason) if reason.contains("timed out")), "{error:?}");

    let response = dialer.send(&fake.endpoint(), request("/stalls"), after(Duration::from_secs(3))).await.unwrap();
    let error = collect_body(response.into_body(), 1000, TIMEOUT).await.unwrap_err();
    assert!(matches!(&error, CollectError::Broken(reason) if reason.to_string().contains("timed out")), "{error:?}");
    let error = fetch(&dialer, &fake.endpoint(), "/reset").await.unwrap_err();
    assert!(matches!(error, CallError::Unknown(_)), "{error:?}");

    let error = fetch(&dialer, &fake.endpoint(), "/refused").await.unwrap_err();
    assert!(matches!(error, CallError::Refused(_)), "{error:?}");
    assert_eq!(fake.accepted(), 1, "a failed response does not close the connection");
    let error = fetch(&dialer, &fake.endpoint(), "/breaks").await.unwrap_err();
    assert!(matches!(&error, CallError::Unknown(reason) if reason.contains("was interrupted")), "{error:?}");

    let error = fetch(&dialer, &fake.endpoint(), "/header").await.unwrap_err();
    assert!(matches!(error, CallError::Unknown(_)), "{error:?}");
    assert_eq!(fetch(&dialer, &fake.endpoint(), "/").await.unwrap(), "whole");
}

#[tokio::test]
async fn response_size_limit_is_enforced() {
    let node = Node::plain().await;
    let dialer = NodeClient::plain();
    let to = node.endpoint("dc1");
    for (size, limit, is_taken) in [(0, 0, true), (1000, 1000, true), (1001, 1000, false), (5 << 20, 1000, false)] {
        let response = dialer.send(&to, request(&format!("/big/{size}")), Instant::now() + TIMEOUT).await;
        let body = collect_body(response.unwrap().into_body(), limit, TIMEOUT).await;
        match body {
            Ok(body) => assert!(is_taken && body.len() == size, "{size}"),
            Err(error) => {
                assert!(!is_taken, "{size}: {error:?}");
                assert!(matches!(error, CollectError::TooLong(bytes) if bytes > 1000), "{error:?}");
            }
        }
    }
    assert_eq!(fetch(&dialer, &to, "/").await.unwrap(), "hello");

    let made = || remote_body(Full::new(Bytes::from_static(b"made")));
    assert_eq!(collect_body(made(), 4, TIMEOUT).await.unwrap(), "made");
    assert!(collect_body(made(), 3, TIMEOUT).await.is_err());
}

#[tokio::test]
async fn idle_connection_is_closed_and_reopened() {
    let fake = Fake::start().await;
    let dialer = NodeClient::plain()
        .with_config(NodeClientConfig { idle_timeout: Duration::from_secs(1), ..NodeClientConfig::default() });
    fetch(&dialer, &fake.endpoint(), "/").await.unwrap();
    eventually("idle connections are closed", || dialer.connection_count() == 0).await;
    assert_eq!(fetch(&dialer, &fake.endpoint(), "/").await.unwrap(), "whole");
    assert!(fake.accepted() >= 2);
}

#[tokio::test]
async fn keepalive_detects_dead_link() {
    let fake = Fake::start().await;
    let config = NodeClientConfig {
        keep_alive_interval: Duration::from_millis(100),
        keep_alive_timeout: Duration::from_millis(200),
        ..NodeClientConfig::default()
    };
    let dialer = NodeClient::plain().with_config(config);
    fetch(&dialer, &fake.endpoint(), "/").await.unwrap();
    fake.freeze();
    let error = fetch(&dialer, &fake.endpoint(), "/").await.unwrap_err();
    assert!(matches!(error, CallError::Unknown(_)), "{error:?}");
    fake.thaw();
    assert_eq!(fetch(&dialer, &fake.endpoint(), "/").await.unwrap(), "whole");
}

#[tokio::test]
async fn connections_are_bounded() {
    let mut nodes = Vec::new();
    for _ in 0..3 {
        nodes.push(Node::plain().await);
    }

    let dialer =
        NodeClient::plain().with_config(NodeClientConfig { connections_max: 2, ..NodeClientConfig::default() });
    for node in nodes.iter().chain(&nodes) {
        assert_eq!(fetch(&dialer, &node.endpoint("dc1"), "/").await.unwrap(), "hello");
        assert!(dialer.connection_count() <= 2);
    }

    let mut busy = JoinSet::new();
    for node in &nodes[..2] {
        let requests = dialer.clone();
        let to = node.endpoint("dc1");
        busy.spawn(async move { fetch(&requests, &to, "/wait/6000").await });
        // On the same connection, so it is behind the other.
        fetch(&dialer, &node.endpoint("dc1"), "/wait/20").await.unwrap();
    }

    let error = fetch(&dialer, &nodes[2].endpoint("dc1"), "/").await.unwrap_err();
    assert!(matches!(&error, CallError::Refused(reason) if reason.contains("connection limit reached")), "{error:?}");
    while let Some(response) = busy.join_next().await {
        assert_eq!(response.unwrap().unwrap(), "waited");
    }
    assert_eq!(fetch(&dialer, &nodes[2].endpoint("dc1"), "/").await.unwrap(), "hello");
}

#[tokio::test]
async fn dropping_the_dialer_closes_its_connections() {
    let fake = Fake::start().await;
    let dialer = NodeClient::plain();
    fetch(&dialer, &fake.endpoint(), "/").await.unwrap();
    assert_eq!(fake.open(), 1);
    drop(dialer);
    eventually("the connection is closed", || fake.open() == 0).await;
}

/// Returns a GOAWAY frame with the last processed stream ID. Requests have odd IDs, starting at 1.
const fn goaway(last: u8) -> [u8; 17] {
    [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, last, 0, 0, 0, 0]
}

#[tokio::test]
async fn request_excluded_by_goaway_is_retried() {
    let fake = Fake::scripted(&[&goaway(0)]).await;
    assert_eq!(fetch(&NodeClient::plain(), &fake.endpoint(), "/").await.unwrap(), "whole");
    assert_eq!(fake.accepted(), 2);
    let fake = Fake::scripted(&[&goaway(0), &goaway(0), &goaway(0)]).await;
    let error = fetch(&NodeClient::plain(), &fake.endpoint(), "/").await.unwrap_err();
    assert!(matches!(error, CallError::Refused(_)), "{error:?}");
    assert_eq!(fake.accepted(), 3, "not for ever");
}

#[tokio::test]
async fn a_request_that_may_have_been_processed_is_never_sent_twice() {
    // A partial frame, a malformed header, a frame for an unknown stream, and a GOAWAY that covers the request.
    let half = [0, 0, 50, 1, 4, 0, 0, 0, 1, 0x88];
    let garbled = [0, 0, 4, 1, 4, 0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff];
    let misplaced = [0, 0, 1, 0, 0, 0, 0, 0, 0, 7];
    let scripts: [&[u8]; 5] = [&half, &garbled, &misplaced, &goaway(1), b""];
    let fake = Fake::scripted(&scripts).await;
    let dialer = NodeClient::plain();
    for done in 1..=scripts.len() {
        let error = fetch(&dialer, &fake.endpoint(), "/").await.unwrap_err();
        assert!(matches!(error, CallError::Unknown(_)), "{done}: {error:?}");
        assert_eq!(fake.accepted(), done);
    }
    assert_eq!(fetch(&dialer, &fake.endpoint(), "/").await.unwrap(), "whole");
}
