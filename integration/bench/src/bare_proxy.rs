//! The lower bound for the cost of forwarding: a bare hyper proxy from HTTP/1.1 to HTTP/2 over TLS.
//!
//! Like a client agent, the proxy is a process with jemalloc and one worker thread per core, and sends all requests
//! over one connection. It has no routes, limits, timeouts, retries or metrics. Its backend is not a registry, but bare
//! hyper in the benchmark's process, which answers `true` at once. Real servers answer in bursts, one per commit, so
//! the agent and the proxy may handle different numbers of requests per system call.

use std::convert::Infallible;
use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::http::uri::{Authority, Scheme};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response, Uri, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tempfile::NamedTempFile;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tribune_integration::end_program;

use crate::ceiling::BareHyper;

/// The name in the backend's certificate.
const BACKEND_NAME: &str = "localhost";

/// A running proxy and its backend. Both stop when it is dropped.
pub(crate) struct BareProxy {
    pub(crate) address: SocketAddr,
    child: Child,
    _backend: BareHyper,
}

/// The command line of the proxy's process.
#[derive(Debug, clap::Args)]
pub(crate) struct ProxyArguments {
    /// Address of the backend
    backend: SocketAddr,
    /// File with the backend's certificate in DER format
    certificate: PathBuf,
}

impl BareProxy {
    /// Starts the backend, and this binary as the proxy. Blocks until they are connected.
    pub(crate) fn start() -> Result<Self> {
        let certified = rcgen::generate_simple_self_signed(vec![BACKEND_NAME.to_owned()])?;
        let key = PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into());
        let tls = ServerConfig::builder_with_provider(tribune_trust_store::crypto_provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certified.cert.der().clone()], key)?;
        let backend = BareHyper::spawn(|listener| serve_backend(listener, TlsAcceptor::from(Arc::new(tls))))?;

        let certificate = NamedTempFile::new()?;
        fs::write(certificate.path(), certified.cert.der())?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("bare-proxy").arg(backend.address.to_string()).arg(certificate.path());
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let address = read_address(&mut child).inspect_err(|_| end_program(&mut child))?;
        Ok(Self { address, child, _backend: backend })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for BareProxy {
    fn drop(&mut self) {
        end_program(&mut self.child);
    }
}

/// Prints the proxy's address, and forwards requests until the backend closes the connection.
#[tokio::main]
pub(crate) async fn run(arguments: &ProxyArguments) -> Result<()> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(fs::read(&arguments.certificate)?))?;
    let tls = ClientConfig::builder_with_provider(tribune_trust_store::crypto_provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = TcpStream::connect(arguments.backend).await?;
    stream.set_nodelay(true)?;
    let stream = TlsConnector::from(Arc::new(tls)).connect(ServerName::try_from(BACKEND_NAME)?, stream).await?;
    let stream = TokioIo::new(Box::new(stream));
    let (backend, connection) = handshake::<_, _, Full<Bytes>>(TokioExecutor::new(), stream).await?;

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    println!("{}", listener.local_addr()?);
    // On this thread, which is not a worker, the connection would cost a wake-up per request.
    let connection = tokio::spawn(connection);
    tokio::select! {
        closed = connection => closed?.context("the connection to the backend failed"),
        failed = serve_clients(listener, backend) => failed,
    }
}

fn read_address(proxy: &mut Child) -> Result<SocketAddr> {
    let output = proxy.stdout.take().context("the proxy has no output")?;
    let line = BufReader::new(output).lines().next().context("the proxy exited before it listened")??;
    Ok(line.parse()?)
}

async fn serve_clients(listener: TcpListener, backend: SendRequest<Full<Bytes>>) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let backend = backend.clone();
        let service = service_fn(move |request| forward(backend.clone(), request));
        connections
            .spawn(http1::Builder::new().title_case_headers(true).serve_connection(TokioIo::new(stream), service));
    }
}

/// Collects both bodies, so that each can be written together with its head.
async fn forward(mut backend: SendRequest<Full<Bytes>>, request: Request<Incoming>) -> Result<Response<Full<Bytes>>> {
    let (mut head, body) = request.into_parts();
    let mut uri = head.uri.into_parts();
    uri.scheme = Some(Scheme::HTTPS);
    uri.authority = Some(Authority::from_static(BACKEND_NAME));
    head.uri = Uri::from_parts(uri)?;
    head.version = Version::HTTP_2;
    head.headers.remove(HOST);
    let body = body.collect().await?.to_bytes();
    let response = backend.send_request(Request::from_parts(head, Full::new(body))).await?;

    let (mut head, body) = response.into_parts();
    head.version = Version::HTTP_11;
    let body = body.collect().await?.to_bytes();
    Ok(Response::from_parts(head, Full::new(body)))
}

async fn serve_backend(listener: std::net::TcpListener, tls: TlsAcceptor) -> Result<Infallible> {
    let listener = TcpListener::from_std(listener)?;
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let stream = TokioIo::new(tls.accept(stream).await?);
        connections.spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service_fn(acknowledge)));
    }
}

async fn acknowledge(request: Request<Incoming>) -> Result<Response<Full<Bytes>>> {
    request.into_body().collect().await?;
    Ok(Response::builder().header(CONTENT_TYPE, "application/json").body(Full::new(Bytes::from_static(b"true")))?)
}
