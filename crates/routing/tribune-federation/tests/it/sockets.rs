//! End-to-end forwarding tests over real mTLS and HTTP/2 connections.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tribune_core::DatacenterName;
use tribune_federation::{Forwarder, Gateway};
use tribune_net::ca::{self, CaRequest, CertificateAndKey, CertificateHolder, CertificateRequest};
use tribune_net::{
    Acceptor, AcceptorLimits, ClientAuth, DiscoveredEndpoint, EndpointDiscovery, NodeClient, NodeEndpoint,
    NodeTransport, TlsCredentials, TlsFiles, TwoWayTransport,
};
use tribune_rpc::ForwardingConfig;
use tribune_rpc_server::RpcService;

use crate::topology::StaticTopology;
use crate::world::{FakeStore, dc, fetch, get, read};

const TIMEOUT: Duration = Duration::from_secs(20);
const UNREACHABLE: &str = "Remote DC has no server currently reachable";

fn server(ca: &CertificateAndKey, datacenter: &str) -> TlsCredentials {
    let request = CertificateRequest::new(CertificateHolder::Server, dc(datacenter), "consul");
    let own = ca::issue_certificate(ca, &request).unwrap();
    let directory = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("{:x}", rand::random::<u64>()));
    std::fs::create_dir(&directory).unwrap();

    let written = |name: &str, text: &str| {
        std::fs::write(directory.join(name), text).unwrap();
        Some(directory.join(name))
    };
    let files = TlsFiles {
        ca_file: written("ca.pem", &ca.certificate),
        cert_file: written("cert.pem", &own.certificate),
        key_file: written("key.pem", &own.key),
        ..TlsFiles::default()
    };

    let credentials = TlsCredentials::load(&files, "consul").unwrap();
    std::fs::remove_dir_all(directory).unwrap();
    credentials
}

/// Every datacenter with the address of its one server.
#[derive(Clone)]
struct AddressBook(Vec<(DatacenterName, SocketAddr)>);

impl EndpointDiscovery for AddressBook {
    fn gateways(&self, datacenter: &DatacenterName) -> Vec<DiscoveredEndpoint> {
        let remote = self.0.iter().filter(|(name, _)| name == datacenter);
        let candidate = |(datacenter, address): &(DatacenterName, SocketAddr)| DiscoveredEndpoint {
            name: datacenter.to_string(),
            endpoint: NodeEndpoint { address: *address, datacenter: datacenter.clone() },
            round_trip: None,
            responded_at: None,
            has_heartbeat: false,
            is_last_resort: false,
        };
        remote.map(candidate).collect()
    }

    fn datacenters(&self) -> Vec<DatacenterName> {
        self.0.iter().map(|(datacenter, _)| datacenter.clone()).collect()
    }
}

fn forwarder_of(own: &str, transport: Arc<dyn NodeTransport>, book: AddressBook) -> Forwarder {
    let topology = StaticTopology::new(own, Arc::new(book));
    Forwarder::new(dc(own), Arc::new(FakeStore::default()), transport, topology, ForwardingConfig::default())
}

/// Echoes the request, or returns 20 MB for `/v1/kv/large`.
async fn api(request: Request<Body>) -> Vec<u8> {
    let uri = request.uri().to_string();
    let token = request.headers().get("x-consul-token").map_or("none", |token| token.to_str().unwrap()).to_owned();
    let body = request.into_body().collect().await.unwrap().to_bytes();
    match uri.as_str() {
        "/v1/kv/large?dc=dc2" => vec![b'x'; 20 << 20],
        _ => format!("{uri} {token} {}", String::from_utf8_lossy(&body)).into_bytes(),
    }
}

fn gateway(own: &str, tls: &TlsCredentials, book: AddressBook, store: Arc<FakeStore>) -> Router {
    let transport = Arc::new(NodeClient::tls(tls.clone(), true));
    let forwarder = forwarder_of(own, transport, book);
    let rpc = RpcService::new(
        Arc::new(tribune_core::NoAccessControl),
        dc(own),
        store,
        Some(forwarder.datacenter_transport()),
    );
    Gateway::new(dc(own), Router::new().fallback(api), rpc, forwarder).into_router()
}

struct Server {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Server {
    async fn start(listener: TcpListener, tls: TlsCredentials, book: AddressBook, store: Arc<FakeStore>) -> Self {
        let gateway = gateway("dc2", &tls, book, store);
        let acceptor =
            Acceptor::new(listener, AcceptorLimits::for_nodes()).with_tls(tls, ClientAuth::Server(None)).unwrap();
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(acceptor.serve(gateway, async {
            let _ = stopped.await;
        }));
        Self { stop, task }
    }

    async fn stop(self) {
        let _ = self.stop.send(());
        tokio::time::timeout(TIMEOUT, self.task).await.unwrap().unwrap();
    }
}

async fn listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

/// Returns an address that refuses connections and stays reserved while the socket is held.
fn closed_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Returns the first response from dc2. On a stalled machine, a live gateway briefly counts as dead.
async fn reach(forwarder: &Forwarder, request: impl Fn() -> Request<Full<Bytes>>) -> (u16, String) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let (status, _, body) = read(forwarder.handle(&dc("dc2"), request()).await).await;
        if (status, body.as_str()) != (500, UNREACHABLE) || Instant::now() > deadline {
            return (status, body);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn requests_travel_over_mutual_tls() {
    let ca = ca::create_ca(&CaRequest::default()).unwrap();
    let remote = listener().await;
    let (_reserved, closed) = closed_port();
    let book = AddressBook(vec![(dc("dc1"), closed), (dc("dc2"), remote.local_addr().unwrap()), (dc("dc3"), closed)]);
    let store = Arc::new(FakeStore::default());
    store.register("web", "n1");
    let server_dc2 = Server::start(remote, server(&ca, "dc2"), book.clone(), store).await;
    let transport = Arc::new(NodeClient::tls(server(&ca, "dc1"), true));
    let forwarder = forwarder_of("dc1", transport, book.clone());

    let call = || {
        let mut request = get("/v1/kv/a%2fb?dc=dc2&raw");
        request.headers_mut().insert("x-consul-token", "secret".parse().unwrap());
        request
    };
    let (status, body) = reach(&forwarder, call).await;
    assert_eq!((status, body.as_str()), (200, "/v1/kv/a%2fb?dc=dc2&raw secret "));

    let write = || Request::put("/v1/kv/a").body(Full::new(Bytes::from_static(b"value"))).unwrap();
    let (status, body) = reach(&forwarder, write).await;
    assert_eq!((status, body.as_str()), (200, "/v1/kv/a?dc=dc2 none value"));
    let (status, body) = reach(&forwarder, || get("/v1/kv/large")).await;
    assert_eq!((status, body.len()), (200, 20 << 20));
    let (status, _, body) = fetch(&forwarder, "dc3", "/v1/kv/a").await;
    assert_eq!((status, body.as_str()), (500, UNREACHABLE));

    // An unknown peer with a certificate of our CA, and one that claims to be a server of a known datacenter.
    for (name, text) in [("dc9", "dc9 is not federated with dc2"), ("dc2", "the caller is also in dc2")] {
        let transport = Arc::new(NodeClient::tls(server(&ca, name), true));
        let known = AddressBook(vec![(dc("dc1"), closed), book.0[1].clone()]);
        let foreign = forwarder_of(if name == "dc2" { "dc1" } else { name }, transport, known);
        let (status, body) = reach(&foreign, || get("/v1/kv/a")).await;
        assert_eq!(status, 403, "{body}");
        assert!(body.contains(text), "{body}");
    }

    let other_ca = ca::create_ca(&CaRequest::default()).unwrap();
    let transport = Arc::new(NodeClient::tls(server(&other_ca, "dc1"), true));
    let foreign = forwarder_of("dc1", transport, book);
    let (status, _, body) = fetch(&foreign, "dc2", "/v1/kv/a").await;
    assert_eq!((status, body.as_str()), (500, UNREACHABLE));
    drop((forwarder, foreign));
    server_dc2.stop().await;
}

/// The dc2 gateway is behind a firewall, so it dials dc1 and receives requests over that connection.
#[tokio::test]
async fn outbound_only_datacenter_is_reached_through_tunnel() {
    let ca = ca::create_ca(&CaRequest::default()).unwrap();
    let home = listener().await;
    let (_reserved, closed) = closed_port();
    let book = AddressBook(vec![(dc("dc1"), home.local_addr().unwrap()), (dc("dc2"), closed)]);
    let transport = TwoWayTransport::new(NodeClient::tls(server(&ca, "dc1"), true));
    let acceptor = Acceptor::new(home, AcceptorLimits::for_nodes()).with_reverse(transport.clone());
    let acceptor = acceptor.with_tls(server(&ca, "dc1"), ClientAuth::Server(None)).unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let closed_port = tower::service_fn(|_| async { Ok::<_, Infallible>(Response::new(Full::new(Bytes::new()))) });
    let home = tokio::spawn(acceptor.serve(closed_port, async {
        let _ = stopped.await;
    }));
    let forwarder = forwarder_of("dc1", Arc::new(transport.clone()), book.clone());
    assert_eq!(fetch(&forwarder, "dc2", "/v1/kv/a").await.0, 500);

    let tls = server(&ca, "dc2");
    let gateway = gateway("dc2", &tls, book.clone(), Arc::default());
    let back = NodeClient::tls(tls, true).open_reverse(&book.gateways(&dc("dc1"))[0].endpoint).await.unwrap();
    let (leave, left) = oneshot::channel::<()>();
    let serving = tokio::spawn(back.serve(gateway, async {
        let _ = left.await;
    }));
    let found = async {
        while fetch(&forwarder, "dc2", "/v1/kv/a").await.0 != 200 {
            tokio::task::yield_now().await;
        }
    };

    tokio::time::timeout(TIMEOUT, found).await.unwrap();
    assert_eq!(transport.connected_datacenters(), [dc("dc2")]);
    let (status, body) = reach(&forwarder, || get("/v1/kv/b")).await;
    assert_eq!((status, body.as_str()), (200, "/v1/kv/b?dc=dc2 none "));

    leave.send(()).unwrap();
    tokio::time::timeout(TIMEOUT, serving).await.unwrap().unwrap().unwrap();
    let gone = async {
        while !transport.connected_datacenters().is_empty() {
            tokio::task::yield_now().await;
        }
    };

    tokio::time::timeout(TIMEOUT, gone).await.unwrap();
    assert_eq!(fetch(&forwarder, "dc2", "/v1/kv/a").await.0, 500);
    stop.send(()).unwrap();
    tokio::time::timeout(TIMEOUT, home).await.unwrap().unwrap();
}
