//! A listening test node and helpers for sending requests to it.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tribune_core::CallError;
use tribune_net::{
    Acceptor, AcceptorLimits, ClientAuth, NodeClient, NodeEndpoint, NodeTransport, PeerIdentity, RequestBody,
    TlsCredentials, TwoWayTransport,
};

use crate::pki::dc;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// A request that outlasts every test, and so keeps a gracefully closed connection open.
pub(crate) const ENDLESS: &str = "/wait/3600000";

pub(crate) struct Node {
    pub(crate) address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    pub(crate) task: JoinHandle<()>,
}

impl Node {
    pub(crate) async fn plain() -> Self {
        Self::start(acceptor().await)
    }

    pub(crate) async fn tls(tls: &TlsCredentials, auth: ClientAuth) -> Self {
        Self::start(acceptor().await.with_tls(tls.clone(), auth).unwrap())
    }

    pub(crate) async fn with_reverse(tls: &TlsCredentials, transport: &TwoWayTransport) -> Self {
        let acceptor = acceptor().await.with_reverse(transport.clone());
        Self::start(acceptor.with_tls(tls.clone(), ClientAuth::Server(None)).unwrap())
    }

    /// Starts a node on an address that no other test uses, so that its port is not reused after it stops.
    pub(crate) async fn apart() -> Self {
        // macOS has no second loopback address, but it assigns ports in sequence.
        let host = if cfg!(target_os = "linux") { 2 } else { 1 };
        Self::plain_at(SocketAddr::from(([127, 0, 0, host], 0))).await
    }

    /// A node that listens there, perhaps where another one has listened.
    pub(crate) async fn plain_at(address: SocketAddr) -> Self {
        Self::start(Acceptor::new(TcpListener::bind(address).await.unwrap(), AcceptorLimits::for_nodes()))
    }

    /// Ends as a process does that is killed.
    pub(crate) async fn kill(self) {
        self.task.abort();
        let _ = self.task.await;
    }

    pub(crate) fn start(acceptor: Acceptor) -> Self {
        let address = acceptor.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let service = tower::service_fn(handle_request);
        let task = tokio::spawn(acceptor.serve(service, async {
            let _ = stopped.await;
        }));
        Self { address, stop: Some(stop), task }
    }

    pub(crate) fn endpoint(&self, datacenter: &str) -> NodeEndpoint {
        NodeEndpoint { address: self.address, datacenter: dc(datacenter) }
    }

    pub(crate) async fn stop(mut self) {
        let _ = self.stop.take().unwrap().send(());
        tokio::time::timeout(TIMEOUT, self.task).await.unwrap().unwrap();
    }
}

pub(crate) async fn acceptor() -> Acceptor {
    Acceptor::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), AcceptorLimits::for_nodes())
}

/// `/who` returns the caller's identity, `/echo` the body, `/wait/<ms>` a delayed response, `/big/<bytes>` a body of
/// that size.
pub(crate) async fn handle_request(request: Request<RequestBody>) -> Result<Response<Full<Bytes>>, Infallible> {
    let identity = request.extensions().get::<PeerIdentity>().cloned();
    let path = request.uri().path().to_owned();
    let number = || path.rsplit('/').next().unwrap().parse::<u64>().unwrap();
    let body = match path.as_str() {
        "/who" => Bytes::from(describe_identity(identity.as_ref())),
        "/echo" => request.into_body().collect().await.map(|it| it.to_bytes()).unwrap_or_default(),
        path if path.starts_with("/wait/") => {
            tokio::time::sleep(Duration::from_millis(number())).await;
            Bytes::from_static(b"waited")
        }
        path if path.starts_with("/big/") => Bytes::from(vec![7; usize::try_from(number()).unwrap()]),
        _ => Bytes::from_static(b"hello"),
    };
    Ok(Response::new(Full::new(body)))
}

/// Waits until something is so.
pub(crate) async fn eventually(description: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_so() {
        assert!(Instant::now() < deadline, "never: {description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub(crate) fn describe_identity(identity: Option<&PeerIdentity>) -> String {
    identity
        .map_or("nobody".to_owned(), |identity| format!("{} {}", identity.role.as_str(), identity.datacenter.as_str()))
}

/// Returns whether a request lost its connection, as opposed to timing out.
pub(crate) fn is_aborted(result: &Result<Bytes, CallError>) -> bool {
    matches!(result, Err(CallError::Unknown(reason)) if reason.contains("the connection closed"))
}

pub(crate) fn request(path: &str) -> Request<Bytes> {
    Request::post(path).body(Bytes::new()).unwrap()
}

pub(crate) async fn fetch(dialer: &NodeClient, to: &NodeEndpoint, path: &str) -> Result<Bytes, CallError> {
    dialer.post(to, path, Bytes::new(), Instant::now() + TIMEOUT).await
}
