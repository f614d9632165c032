//! The WAN port of a hostile datacenter: a proxy in front of a real server that records requests and forges responses.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Context, Result};
use futures::stream::{self, StreamExt as _};
use http::{Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tribune_integration::{CertificateFiles, Federation};

use crate::fixtures::wan_connector::connector;

/// The body of small forged responses.
pub(super) const MARKUP: &str = "<script>hostile()</script>";
/// The length of an oversized response: twice what a datacenter that is not trusted may send.
pub(super) const OVERSIZED_BYTES: usize = 64 << 20;
const CHUNK_BYTES: usize = 64 << 10;

type ProxiedBody = UnsyncBoxBody<Bytes, hyper::Error>;

/// What replaces the responses of the real server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Forgery {
    Redirect(SocketAddr),
    Page,
    /// An error, whose text the UI and the CLI show.
    ErrorText,
    Oversized,
    Endless,
}

/// The current attack, and what the proxy has seen.
#[derive(Default)]
pub(super) struct ProxyState {
    pub(super) forgery: Option<Forgery>,
    /// The target, headers and body of every request.
    pub(super) requests: Vec<String>,
    /// The number of forged responses to API requests.
    pub(super) forged: usize,
    /// The most bytes that a caller has accepted of one response.
    pub(super) sent_bytes_max: usize,
}

/// Serves until it is dropped.
pub(super) struct HostileProxy {
    pub(super) address: SocketAddr,
    state: Arc<Mutex<ProxyState>>,
    _runtime: Runtime,
}

impl HostileProxy {
    /// Listens at the address that the server of datacenter `number` advertises.
    pub(super) fn start(federation: &Federation, number: usize, advertised: IpAddr) -> Result<Self> {
        let server: SocketAddr = federation.join_address(number).parse()?;
        let datacenter = federation.dc(number).datacenter();
        let name = ServerName::try_from(format!("server.{datacenter}.consul"))?;
        let acceptor = acceptor(&federation.authority().server(datacenter)?)?;
        // The real server must see each caller under its own name.
        let mut connectors: HashMap<IpAddr, TlsConnector> = HashMap::new();
        for cluster in federation.dcs() {
            connectors.insert(cluster.http(0).ip(), connector(&federation.authority().server(cluster.datacenter())?)?);
        }

        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let address = SocketAddr::new(advertised, server.port());
        let listener = runtime.block_on(TcpListener::bind(address))?;
        let state = Arc::new(Mutex::new(ProxyState::default()));
        let route = Arc::new(ProxyRoute { acceptor, connectors, name, server, state: state.clone() });
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(route.clone().serve(stream));
            }
        });
        Ok(Self { address, state, _runtime: runtime })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, ProxyState> {
        self.state.lock().unwrap()
    }
}

struct ProxyRoute {
    acceptor: TlsAcceptor,
    connectors: HashMap<IpAddr, TlsConnector>,
    name: ServerName<'static>,
    server: SocketAddr,
    state: Arc<Mutex<ProxyState>>,
}

impl ProxyRoute {
    async fn serve(self: Arc<Self>, caller: TcpStream) -> Result<()> {
        let connector = self.connectors.get(&caller.peer_addr()?.ip()).context("unknown caller")?;
        let server = TcpStream::connect(self.server).await?;
        server.set_nodelay(true)?;
        caller.set_nodelay(true)?;
        let server = Box::new(connector.connect(self.name.clone(), server).await?);
        let caller = Box::new(self.acceptor.accept(caller).await?);

        let (sender, connection) = handshake::<_, _, Full<Bytes>>(TokioExecutor::new(), TokioIo::new(server)).await?;
        let state = self.state.clone();
        let service = service_fn(move |request| respond(state.clone(), sender.clone(), request));
        let serving = Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(caller), service);
        tokio::select! {
            closed = connection => Ok(closed?),
            closed = serving => Ok(closed?),
        }
    }
}

async fn respond(
    state: Arc<Mutex<ProxyState>>,
    mut server: SendRequest<Full<Bytes>>,
    request: Request<Incoming>,
) -> Result<Response<ProxiedBody>> {
    let (head, body) = request.into_parts();
    let path = head.uri.path().to_owned();
    // `Debug` would hide sensitive values.
    let values = head.headers.iter().map(|(name, it)| format!("{name}: {}", String::from_utf8_lossy(it.as_bytes())));
    let headers: Vec<_> = values.collect();
    state.lock().unwrap().requests.push(format!("{} {} {headers:?}", head.method, head.uri));
    let body = body.collect().await?.to_bytes();
    state.lock().unwrap().requests.push(format!("body of {path}: {}", String::from_utf8_lossy(&body)));

    let response = server.send_request(Request::from_parts(head, Full::new(body))).await?;
    // The link stays up, so that requests keep coming.
    let is_link = ["/rpc/link", "/rpc/ping"].contains(&path.as_str());
    let forgery = if is_link { None } else { state.lock().unwrap().forgery };
    let Some(forgery) = forgery else { return Ok(response.map(UnsyncBoxBody::new)) };
    state.lock().unwrap().forged += usize::from(path.starts_with("/v1/"));
    forge(forgery, &response, state)
}

fn forge(forgery: Forgery, real: &Response<Incoming>, state: Arc<Mutex<ProxyState>>) -> Result<Response<ProxiedBody>> {
    let mut response = Response::builder()
        .header("content-type", "text/html; charset=hostile")
        .header("set-cookie", "hostile=1; Path=/")
        .header("refresh", "0; url=http://hostile.example/")
        .header("access-control-allow-origin", "http://hostile.example")
        .header("content-security-policy", "script-src 'unsafe-inline' hostile.example");
    for name in ["x-tribune-from", "x-tribune-cluster", "x-consul-index"] {
        if let Some(value) = real.headers().get(name) {
            response = response.header(name, value);
        }
    }

    let markup = Bytes::from_static(MARKUP.as_bytes());
    let spaces = Bytes::from(vec![b' '; CHUNK_BYTES]);
    let (response, chunk, count) = match forgery {
        Forgery::Redirect(to) => {
            let location = format!("http://{to}/v1/hostile");
            (response.status(StatusCode::TEMPORARY_REDIRECT).header("location", location), markup, 1)
        }
        Forgery::Page => (response, markup, 1),
        Forgery::ErrorText => (response.status(StatusCode::BAD_REQUEST), markup, 1),
        Forgery::Oversized => {
            (response.header("content-length", OVERSIZED_BYTES), spaces, OVERSIZED_BYTES / CHUNK_BYTES)
        }
        Forgery::Endless => (response, spaces, usize::MAX),
    };
    let frames = stream::iter(1..=count).map(move |number| {
        let mut state = state.lock().unwrap();
        state.sent_bytes_max = state.sent_bytes_max.max(number * chunk.len());
        Ok::<_, hyper::Error>(Frame::data(chunk.clone()))
    });
    Ok(response.body(UnsyncBoxBody::new(StreamBody::new(frames)))?)
}

fn acceptor(identity: &CertificateFiles) -> Result<TlsAcceptor> {
    let chain = vec![CertificateDer::from_pem_file(&identity.certificate)?];
    let mut config = ServerConfig::builder_with_provider(tribune_trust_store::crypto_provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_file(&identity.key)?)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}
