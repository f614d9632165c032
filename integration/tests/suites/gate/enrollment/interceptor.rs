//! A proxy that terminates TLS with a certificate of the test's choice, records requests, and can withhold responses.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use anyhow::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tribune_integration::machine::has_text;
use tribune_net::ca::CertificateAndKey;

use crate::fixtures::tls_client::{TlsClient, chain, key};

/// The size of one read.
const BUFFER_BYTES: usize = 16 << 10;

/// A running proxy. Dropping it closes its port and all connections.
pub(crate) struct Interceptor {
    traffic: Arc<Mutex<InterceptedTraffic>>,
    _runtime: Runtime,
}

/// Where a proxy sends the requests.
#[derive(Clone)]
pub(crate) struct Upstream {
    pub(crate) client: TlsClient,
    pub(crate) address: SocketAddr,
    /// Responses are discarded once a client has sent this text.
    pub(crate) cut_after: Option<String>,
}

/// The activity of a proxy's clients.
#[derive(Debug, Clone, Default)]
pub(crate) struct InterceptedTraffic {
    pub(crate) handshakes_completed: usize,
    pub(crate) handshakes_failed: usize,
    /// The decrypted bytes from all clients.
    pub(crate) received: Vec<u8>,
}

impl Interceptor {
    pub(crate) fn start(address: SocketAddr, identity: &CertificateAndKey, upstream: Upstream) -> Self {
        let builder = ServerConfig::builder_with_provider(tribune_trust_store::crypto_provider());
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let mut config = builder.with_single_cert(chain(&identity.certificate), key(identity)).unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(config));

        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind(address)).unwrap();
        let traffic: Arc<Mutex<InterceptedTraffic>> = Arc::default();
        let shared = Arc::clone(&traffic);
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(Box::pin(relay(stream, acceptor.clone(), upstream.clone(), Arc::clone(&shared))));
            }
        });
        Self { traffic, _runtime: runtime }
    }

    pub(crate) fn traffic(&self) -> InterceptedTraffic {
        self.traffic.lock().unwrap().clone()
    }
}

async fn relay(
    stream: TcpStream,
    acceptor: TlsAcceptor,
    upstream: Upstream,
    traffic: Arc<Mutex<InterceptedTraffic>>,
) -> Result<()> {
    let Ok(mut client) = acceptor.accept(stream).await else {
        traffic.lock().unwrap().handshakes_failed += 1;
        return Ok(());
    };
    traffic.lock().unwrap().handshakes_completed += 1;

    let mut server = upstream.client.connect(upstream.address).await?;
    let is_cut = || upstream.cut_after.as_ref().is_some_and(|text| has_text(&traffic.lock().unwrap().received, text));
    let mut request = Vec::with_capacity(BUFFER_BYTES);
    let mut response = Vec::with_capacity(BUFFER_BYTES);
    loop {
        let length = tokio::select! {
            read = client.read_buf(&mut request) => read?,
            read = server.read_buf(&mut response) => read?,
        };
        if length == 0 {
            return Ok(());
        }
        traffic.lock().unwrap().received.extend_from_slice(&request);
        server.write_all(&request).await?;
        server.flush().await?;
        if !is_cut() {
            client.write_all(&response).await?;
            client.flush().await?;
        }
        request.clear();
        response.clear();
    }
}
