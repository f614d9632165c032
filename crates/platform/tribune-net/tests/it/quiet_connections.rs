//! Connections between datacenters and from client agents: almost no idle traffic, and silence instead of keep-alive
//! pings.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};
use tribune_core::CallError;
use tribune_net::{
    Acceptor, AcceptorLimits, NodeClient, NodeClientConfig, NodeEndpoint, NodeTransport, WAN_SILENCE_MAX,
    wait_for_silence,
};

use crate::node::{Node, fetch, request};
use crate::pki::dc;

/// Paused time advances to the next timer while bytes are in flight, so a timer must always be this near.
const STEP: Duration = Duration::from_millis(100);

fn wan_client() -> NodeClient {
    NodeClient::plain().with_config(NodeClientConfig::for_wan())
}

async fn wan_node() -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    Node::start(Acceptor::new(listener, AcceptorLimits::for_nodes().for_datacenters()))
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_is_pinged_every_two_minutes() {
    let client = wan_client();
    let node = wan_node().await;
    let to = node.endpoint("dc2");
    let started = Instant::now();

    // A ping in either direction makes the client receive bytes.
    let mut arrivals = BTreeSet::new();
    let observe = async {
        while started.elapsed() < Duration::from_secs(300) {
            sleep(STEP).await;
            arrivals.extend(
                client.last_received(&to).filter(|last_contact| *last_contact > started + Duration::from_secs(5)),
            );
        }
    };

    tokio::select! {
        ended = client.send(&to, request("/wait/600000"), started + Duration::from_secs(600)) => panic!("{ended:?}"),
        () = observe => {}
    }
    assert_eq!(arrivals.len(), 2, "{arrivals:?}");
}

#[tokio::test(start_paused = true)]
async fn a_client_agent_pings_only_while_a_request_is_in_flight() {
    let client = NodeClient::plain().with_config(NodeClientConfig::for_client_agent());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = Node::start(Acceptor::new(listener, AcceptorLimits::for_nodes()));
    let to = node.endpoint("dc1");
    let arrivals_in_a_minute = async || {
        let started = Instant::now();
        let mut arrivals = BTreeSet::new();
        while started.elapsed() < Duration::from_secs(60) {
            sleep(STEP).await;
            arrivals.extend(client.last_received(&to).filter(|last_contact| *last_contact > started));
        }
        arrivals.len()
    };
    tokio::select! {
        response = fetch(&client, &to, "/") => assert_eq!(response.unwrap(), "hello"),
        _ = arrivals_in_a_minute() => panic!("no response"),
    }

    let idle = arrivals_in_a_minute().await;
    assert!((4..=7).contains(&idle), "only the server pings: {idle}");
    assert_eq!(client.connection_count(), 1);
    let deadline = Instant::now() + Duration::from_secs(600);
    tokio::select! {
        ended = client.send(&to, request("/wait/600000"), deadline) => panic!("{ended:?}"),
        busy = arrivals_in_a_minute() => assert!(busy >= 20, "{busy}"),
    }
}

#[tokio::test]
async fn disconnect_aborts_requests_and_the_next_one_reconnects() {
    let client = wan_client();
    let node = wan_node().await;
    let to = node.endpoint("dc2");
    assert_eq!(client.last_received(&to), None);
    let (pending, ()) = tokio::join!(fetch(&client, &to, "/wait/60000"), async {
        fetch(&client, &to, "/wait/20").await.unwrap();
        assert!(client.last_received(&to).is_some());
        client.disconnect(&to);
    });
    assert!(matches!(pending, Err(CallError::Unknown(_))), "{pending:?}");
    assert_eq!(fetch(&client, &to, "/").await.unwrap(), "hello");
}

#[tokio::test(start_paused = true)]
async fn disconnect_cancels_only_an_old_connection_attempt() {
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = NodeEndpoint { address: mute.local_addr().unwrap(), datacenter: dc("dc2") };
    let client = wan_client();
    let started = Instant::now();
    let (pending, ()) = tokio::join!(fetch(&client, &to, "/"), async {
        sleep(STEP).await;
        client.disconnect(&to);
        assert_eq!(client.connection_count(), 1);
        wait_for_silence(&client, &to, Instant::now(), WAN_SILENCE_MAX).await;
        client.disconnect(&to);
    });
    assert!(matches!(pending, Err(CallError::NotSent(_))), "{pending:?}");
    assert!(started.elapsed() < NodeClientConfig::for_wan().connect_timeout);
}
