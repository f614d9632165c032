//! Tests for reverse tunnels.

use std::net::SocketAddr;
use std::time::Duration;

use http::Response;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tribune_core::CallError;
use tribune_net::ca::{CertificateAndKey, CertificateHolder};
use tribune_net::{
    ClientAuth, NodeClient, NodeEndpoint, NodeTransport, RemoteBody, TlsCredentials, TwoWayTransport, collect_body,
};

use crate::node::{Node, TIMEOUT, eventually, fetch, handle_request, request};
use crate::pki::{self, ca, dc};

/// Returns a gateway transport that can reach dc2 only through a tunnel.
fn transport() -> TwoWayTransport {
    let quick = tribune_net::NodeClientConfig { connect_timeout: Duration::from_secs(1), ..Default::default() };
    TwoWayTransport::new(NodeClient::plain().with_config(quick))
}

/// Sends a request to dc2, which accepts no connections.
async fn fetch_through_tunnel(transport: &TwoWayTransport, path: &str) -> Result<Response<RemoteBody>, CallError> {
    let closed = NodeEndpoint { address: SocketAddr::from(([127, 0, 0, 3], 1)), datacenter: dc("dc2") };
    transport.send(&closed, request(path), Instant::now() + TIMEOUT).await
}

async fn text(response: Response<RemoteBody>) -> bytes::Bytes {
    collect_body(response.into_body(), 100, TIMEOUT).await.unwrap()
}

async fn until_open(transport: &TwoWayTransport) {
    eventually("a tunnel is open", || transport.connected_datacenters() == [dc("dc2")]).await;
}

async fn until_closed(transport: &TwoWayTransport) {
    eventually("the tunnel is closed", || transport.connected_datacenters().is_empty()).await;
}

#[tokio::test]
async fn tunnel_reaches_node_behind_nat() {
    let ca = ca();
    let transport = transport();
    let gateway = Node::with_reverse(&pki::server(&ca, "dc1"), &transport).await;
    let dialer = NodeClient::tls(pki::server(&ca, "dc2"), true);
    let to = gateway.endpoint("dc1");
    let tunnel = dialer.open_reverse(&to).await.unwrap();
    assert_eq!(tunnel.identity().unwrap().datacenter.as_str(), "dc1");

    let (stop, stopped) = oneshot::channel::<()>();
    let serving = tokio::spawn(tunnel.serve(tower::service_fn(handle_request), async {
        let _ = stopped.await;
    }));
    until_open(&transport).await;

    let response = fetch_through_tunnel(&transport, "/who").await.unwrap();
    assert_eq!(text(response).await, "server dc1", "the caller is the gateway, not the dialer");
    assert_eq!(fetch(&dialer, &to, "/who").await.unwrap(), "server dc2", "the other way at the same time");

    stop.send(()).unwrap();
    timeout(TIMEOUT, serving).await.unwrap().unwrap().unwrap();
    until_closed(&transport).await;
    let error = fetch_through_tunnel(&transport, "/who").await.unwrap_err();
    assert!(matches!(error, CallError::NotSent(_)), "{error:?}");
}

#[tokio::test]
async fn a_request_that_waits_for_a_connection_moves_to_a_new_tunnel() {
    let ca = ca();
    let patient = tribune_net::NodeClientConfig { connect_timeout: 2 * TIMEOUT, ..Default::default() };
    let transport = TwoWayTransport::new(NodeClient::tls(pki::server(&ca, "dc1"), true).with_config(patient));
    let gateway = Node::with_reverse(&pki::server(&ca, "dc1"), &transport).await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let edge = NodeEndpoint { address: silent.local_addr().unwrap(), datacenter: dc("dc2") };
    let dialer = NodeClient::tls(pki::server(&ca, "dc2"), true);
    let open_tunnel = async {
        let _attempt = silent.accept().await.unwrap();
        let tunnel = dialer.open_reverse(&gateway.endpoint("dc1")).await.unwrap();
        tunnel.serve(tower::service_fn(handle_request), std::future::pending()).await
    };

    tokio::select! {
        body = async {
            text(transport.send(&edge, request("/who"), Instant::now() + TIMEOUT).await.unwrap()).await
        } => {
            assert_eq!(body, "server dc1");
        }
        ended = open_tunnel => panic!("the tunnel ended: {ended:?}"),
    }
}

#[tokio::test]
async fn gateway_without_tunnel_support_rejects_tunnels() {
    let ca = ca();
    let gateway = Node::tls(&pki::server(&ca, "dc1"), ClientAuth::Server(None)).await;
    let dialer = NodeClient::tls(pki::server(&ca, "dc2"), true);
    let error = dialer.open_reverse(&gateway.endpoint("dc1")).await.err().unwrap();
    assert!(matches!(error, CallError::Refused(_)), "{error:?}");
    let error = NodeClient::plain().open_reverse(&gateway.endpoint("dc1")).await.err().unwrap();
    assert!(matches!(error, CallError::Refused(_)), "{error:?}");
}

/// A gateway of dc1, and both ends of a tunnel to it from a server in dc2.
struct Both {
    gateway: Node,
    gateway_tls: TlsCredentials,
    transport: TwoWayTransport,
    serving: tokio::task::JoinHandle<Result<(), CallError>>,
}

async fn both(ca: &CertificateAndKey) -> Both {
    let transport = transport();
    let gateway_tls = pki::server(ca, "dc1");
    let gateway = Node::with_reverse(&gateway_tls, &transport).await;
    let dialer = NodeClient::tls(pki::server(ca, "dc2"), true);
    let tunnel = dialer.open_reverse(&gateway.endpoint("dc1")).await.unwrap();
    let serving = tokio::spawn(tunnel.serve(tower::service_fn(handle_request), std::future::pending()));
    until_open(&transport).await;
    Both { gateway, gateway_tls, transport, serving }
}

#[tokio::test]
async fn tunnel_closes_when_dialer_dies() {
    let Both { gateway: _gateway, transport, serving, .. } = both(&ca()).await;
    let pending = {
        let transport = transport.clone();
        tokio::spawn(async move { fetch_through_tunnel(&transport, "/wait/60000").await })
    };
    fetch_through_tunnel(&transport, "/wait/20").await.unwrap();
    serving.abort();
    until_closed(&transport).await;
    let error = pending.await.unwrap().unwrap_err();
    assert!(matches!(error, CallError::Unknown(_)), "it may have been processed: {error:?}");
}

#[tokio::test]
async fn gateway_shutdown_drains_and_closes_tunnel() {
    let Both { gateway, transport, serving, .. } = both(&ca()).await;
    let pending = {
        let transport = transport.clone();
        tokio::spawn(async move { text(fetch_through_tunnel(&transport, "/wait/300").await.unwrap()).await })
    };
    fetch_through_tunnel(&transport, "/wait/20").await.unwrap();
    gateway.stop().await;
    assert_eq!(pending.await.unwrap(), "waited");
    until_closed(&transport).await;
    let _ended = timeout(TIMEOUT, serving).await.unwrap().unwrap();
}

#[tokio::test]
async fn disconnect_aborts_a_tunnel_and_its_requests() {
    let Both { gateway: _gateway, transport, serving, .. } = both(&ca()).await;
    let edge = NodeEndpoint { address: SocketAddr::from(([127, 0, 0, 3], 1)), datacenter: dc("dc2") };
    let (pending, ()) = tokio::join!(fetch_through_tunnel(&transport, "/wait/60000"), async {
        let sent = Instant::now();
        fetch_through_tunnel(&transport, "/wait/20").await.unwrap();
        assert!(transport.last_received(&edge) > Some(sent));
        transport.disconnect(&edge);
    });
    assert!(matches!(pending, Err(CallError::Unknown(_))));
    assert!(!transport.has_tunnel(&dc("dc2")));
    let _ended = timeout(TIMEOUT, serving).await.unwrap().unwrap();
}

#[tokio::test]
async fn closing_tunnels_lets_requests_finish() {
    let Both { gateway: _gateway, transport, serving, .. } = both(&ca()).await;
    let (pending, ()) = tokio::join!(fetch_through_tunnel(&transport, "/wait/200"), async {
        fetch_through_tunnel(&transport, "/who").await.unwrap();
        assert!(transport.has_tunnel(&dc("dc2")));
        transport.close_tunnels(&dc("dc2"));
        assert!(!transport.has_tunnel(&dc("dc2")));
    });
    assert_eq!(text(pending.unwrap()).await, "waited");
    let _ended = timeout(TIMEOUT, serving).await.unwrap().unwrap();
}

#[tokio::test]
async fn tls_reload_closes_tunnel() {
    let ca = ca();
    let Both { gateway: _gateway, gateway_tls, transport, serving } = both(&ca).await;
    pki::replace(&gateway_tls, &ca.certificate, &pki::issued(&ca, CertificateHolder::Server, "dc1"));
    until_closed(&transport).await;
    let _ended = timeout(TIMEOUT, serving).await.unwrap().unwrap();
}

#[tokio::test]
async fn tunnel_without_node_identity_is_rejected() {
    let ca = ca();
    let transport = transport();
    let acceptor = crate::node::acceptor().await.with_reverse(transport.clone());
    let gateway = Node::start(acceptor.with_tls(pki::server(&ca, "dc1"), ClientAuth::Required).unwrap());
    let person = pki::tls(&ca, &pki::issued(&ca, CertificateHolder::Cli, "dc1"));
    let tunnel = NodeClient::tls(person, true).open_reverse(&gateway.endpoint("dc1")).await.unwrap();
    let ended = tunnel.serve(tower::service_fn(handle_request), std::future::pending());
    let _ended = timeout(TIMEOUT, ended).await.unwrap();
    assert!(transport.connected_datacenters().is_empty());
}
