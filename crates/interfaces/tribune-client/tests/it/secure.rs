//! Agents behind TLS and behind a Unix socket.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::serve::Listener;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tribune_client::{AgentAddress, AttemptFailure, Client, ClientTls, Config, Error, catalog};

use crate::fake_agent::config;

const NAME: &str = "server.dc1.consul";

struct TestAuthority {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl TestAuthority {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self { issuer: CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap() }
    }

    fn issue(&self, name: &str) -> (rcgen::Certificate, KeyPair) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        (params.signed_by(&key, &self.issuer).unwrap(), key)
    }

    fn pem(&self) -> Vec<u8> {
        self.issuer.pem().into_bytes()
    }

    /// An agent with a certificate for [`NAME`] that demands one of this authority from its clients.
    async fn agent(&self) -> AgentAddress {
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).unwrap();
        let provider = tribune_trust_store::crypto_provider();
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build().unwrap();
        let (certificate, key) = self.issue(NAME);
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let tls = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier)
            .with_single_cert(vec![certificate.der().clone()], key)
            .unwrap();

        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("https://{}", tcp.local_addr().unwrap()).parse().unwrap();
        let listener = TlsListener { tcp, acceptor: Arc::new(tls).into() };
        tokio::spawn(async move { axum::serve(listener, agent()).await });
        address
    }

    fn client_tls(&self) -> ClientTls {
        let (certificate, key) = self.issue("client.dc1.consul");
        ClientTls {
            authorities: vec![self.pem()],
            certificate: Some(certificate.pem().into_bytes()),
            key: Some(key.serialize_pem().into_bytes()),
            server_name: Some(NAME.into()),
            skip_verify: false,
        }
    }
}

struct TlsListener {
    tcp: TcpListener,
    acceptor: TlsAcceptor,
}

impl Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            let (stream, peer) = self.tcp.accept().await.unwrap();
            if let Ok(stream) = self.acceptor.accept(stream).await {
                return (stream, peer);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}

fn agent() -> Router {
    Router::new().fallback(|| async { "[\"dc1\"]" })
}

async fn query_datacenters(address: &AgentAddress, tls: ClientTls) -> Result<Vec<String>, Error> {
    let client = Client::new(Config { tls, ..config(&[address]) })?;
    client.query(&catalog::datacenters()).await?.require_fresh()
}

#[tokio::test]
async fn agent_is_verified_by_its_certificate_name() {
    let authority = TestAuthority::new();
    let address = authority.agent().await;
    assert_eq!(query_datacenters(&address, authority.client_tls()).await.unwrap(), ["dc1"]);
    let unverified = ClientTls { skip_verify: true, server_name: None, ..authority.client_tls() };
    assert_eq!(query_datacenters(&address, unverified).await.unwrap(), ["dc1"]);
}

#[tokio::test]
async fn untrusted_agent_is_rejected() {
    let authority = TestAuthority::new();
    let address = authority.agent().await;
    let other_name = ClientTls { server_name: Some("server.dc2.consul".into()), ..authority.client_tls() };
    let by_address = ClientTls { server_name: None, ..authority.client_tls() };
    let other_authority = ClientTls { authorities: vec![TestAuthority::new().pem()], ..authority.client_tls() };
    for tls in [other_name, by_address, other_authority] {
        let error = query_datacenters(&address, tls).await.unwrap_err();
        let Error::Unavailable { last: AttemptFailure::Connect { reason, .. }, .. } = error else {
            panic!("{error:?}")
        };
        assert!(reason.contains("certificate"), "{reason}");
    }
}

#[tokio::test]
async fn mutual_tls_requires_a_client_certificate() {
    let authority = TestAuthority::new();
    let address = authority.agent().await;
    let anonymous = ClientTls { certificate: None, key: None, ..authority.client_tls() };
    assert!(matches!(query_datacenters(&address, anonymous).await, Err(Error::Unavailable { .. })));
}

#[tokio::test]
async fn unusable_certificates_are_refused_at_once() {
    let address: AgentAddress = "https://127.0.0.1:1".parse().unwrap();
    let authority = TestAuthority::new();
    let half = ClientTls { key: None, ..authority.client_tls() };
    let garbage = ClientTls { authorities: vec![b"garbage".to_vec()], ..ClientTls::default() };
    let broken = ClientTls { key: Some(b"garbage".to_vec()), ..authority.client_tls() };
    for tls in [half, garbage, broken] {
        let result = query_datacenters(&address, tls).await;
        assert!(matches!(result, Err(Error::InvalidConfig(_))), "{result:?}");
    }
}

#[tokio::test]
async fn client_connects_over_a_unix_socket() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("agent.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let task = tokio::spawn(async move { axum::serve(listener, agent()).await });
    let address = format!("unix://{}", path.display()).parse().unwrap();
    assert_eq!(query_datacenters(&address, ClientTls::default()).await.unwrap(), ["dc1"]);
    task.abort();
}
