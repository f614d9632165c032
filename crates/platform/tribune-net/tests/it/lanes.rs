//! Tests for sequential calls over a dedicated connection.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use tribune_core::CallError;
use tribune_net::{ClientAuth, NodeClient, NodeEndpoint, RESPONSE_BYTES_MAX};

use crate::node::{Node, TIMEOUT};
use crate::pki::{self, ca, dc};

const GOOD: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ngood";

async fn call(dialer: &NodeClient, to: &NodeEndpoint, path: &str) -> Result<Bytes, CallError> {
    dialer.post_sequential(to, path, Bytes::from_static(b"asked"), Instant::now() + TIMEOUT).await
}

/// Starts a peer that sends these responses, one list per connection, and closes each connection after its last one.
async fn scripted(connections: &[&[&str]]) -> (NodeEndpoint, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = NodeEndpoint { address: listener.local_addr().unwrap(), datacenter: dc("dc1") };
    let scripts: VecDeque<Vec<String>> =
        connections.iter().map(|texts| texts.iter().map(|&text| text.to_owned()).collect()).collect();
    let peer = tokio::spawn(async move {
        for texts in scripts {
            let (mut stream, _) = listener.accept().await.unwrap();
            for text in texts {
                one_request(&mut stream).await;
                stream.write_all(text.as_bytes()).await.unwrap();
            }
        }
    });
    (to, peer)
}

/// Reads up to the end of the body that all calls here have.
async fn one_request(stream: &mut TcpStream) {
    let mut seen = Vec::new();
    while !seen.ends_with(b"asked") {
        assert_ne!(stream.read_buf(&mut seen).await.unwrap(), 0, "{}", String::from_utf8_lossy(&seen));
    }
}

#[tokio::test]
async fn calls_work_over_plaintext_and_tls() {
    let plain = Node::plain().await;
    assert_eq!(call(&NodeClient::plain(), &plain.endpoint("dc1"), "/echo").await.unwrap(), "asked");
    let ca = ca();
    let secured = Node::tls(&pki::server(&ca, "dc1"), ClientAuth::Server(None)).await;
    let dialer = NodeClient::tls(pki::server(&ca, "dc2"), true);
    assert_eq!(call(&dialer, &secured.endpoint("dc1"), "/who").await.unwrap(), "server dc2");
    let error = call(&dialer, &secured.endpoint("dc3"), "/who").await.unwrap_err();
    assert!(matches!(error, CallError::Refused(_)), "a server of another datacenter: {error:?}");
}

#[tokio::test]
async fn sequential_calls_reuse_connection() {
    let (to, peer) = scripted(&[&[GOOD; 20]]).await;
    let dialer = NodeClient::plain();
    for _ in 0..20 {
        assert_eq!(call(&dialer, &to, "/").await.unwrap(), "good");
    }
    peer.await.unwrap();
    let error = call(&dialer, &to, "/").await.unwrap_err();
    assert!(matches!(error, CallError::NotSent(_)), "the listener is closed: {error:?}");
}

#[tokio::test]
async fn concurrent_calls_do_not_block_each_other() {
    let node = Node::plain().await;
    let dialer = NodeClient::plain();
    let to = node.endpoint("dc1");
    let mut calls = JoinSet::new();
    calls.spawn({
        let dialer = dialer.clone();
        let to = to.clone();
        async move { call(&dialer, &to, "/wait/60000").await.map(drop) }
    });
    for _ in 0..20 {
        assert_eq!(call(&dialer, &to, "/echo").await.unwrap(), "asked");
    }
    assert!(calls.try_join_next().is_none(), "the slow call is still pending");
}

#[tokio::test]
async fn connection_of_cancelled_call_is_reused() {
    let (to, peer) = scripted(&[&[GOOD]]).await;
    let dialer = NodeClient::plain();
    let over = Instant::now() - Duration::from_secs(1);
    let error = dialer.post_sequential(&to, "/", Bytes::new(), over).await.unwrap_err();
    assert!(matches!(error, CallError::NotSent(_)), "nothing was sent: {error:?}");
    // This call is cancelled while it connects.
    tokio::select! {
        biased;
        early = call(&dialer, &to, "/") => panic!("completed before connecting: {early:?}"),
        () = tokio::task::yield_now() => {}
    }
    assert_eq!(call(&dialer, &to, "/").await.unwrap(), "good", "the peer takes one connection only");
    peer.await.unwrap();
}

#[tokio::test]
async fn call_with_unknown_outcome_is_not_retried() {
    let endings = ["HTTP/1.1 200 OK\r\ncontent-length: 400\r\n\r\ncut", "HTTP/1.1 2", "nonsense\r\n\r\n"];
    for ending in endings {
        let (to, peer) = scripted(&[&[ending], &[GOOD]]).await;
        let dialer = NodeClient::plain();
        let error = call(&dialer, &to, "/").await.unwrap_err();
        assert!(matches!(error, CallError::Unknown(_)), "{ending:?}: {error:?}");
        assert_eq!(call(&dialer, &to, "/").await.unwrap(), "good", "the next call has a new connection");
        peer.await.unwrap();
    }
}

#[tokio::test]
async fn oversized_or_late_response_fails_call() {
    let node = Node::plain().await;
    let dialer = NodeClient::plain();
    let too_long = format!("/big/{}", RESPONSE_BYTES_MAX + 1);
    let error = call(&dialer, &node.endpoint("dc1"), &too_long).await.unwrap_err();
    assert!(matches!(error, CallError::Unknown(_)), "{error:?}");
    let longest = format!("/big/{RESPONSE_BYTES_MAX}");
    assert_eq!(call(&dialer, &node.endpoint("dc1"), &longest).await.unwrap().len(), RESPONSE_BYTES_MAX);
    let soon = Instant::now() + Duration::from_millis(50);
    let late = dialer.post_sequential(&node.endpoint("dc1"), "/wait/60000", Bytes::new(), soon).await;
    let error = late.unwrap_err();
    assert!(matches!(&error, CallError::Unknown(reason) if reason.contains("timed out")), "{error:?}");
    assert_eq!(call(&dialer, &node.endpoint("dc1"), "/echo").await.unwrap(), "asked");
}
