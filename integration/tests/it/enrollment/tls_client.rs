//! A TLS client for the ports between nodes, which presents any certificate or none.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use hyper::body::Bytes;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tribune_core::DatacenterName;
use tribune_integration::machine::{CA_FILE, Machine};
use tribune_net::ca::{CertificateAndKey, CertificateHolder, CertificateRequest, issue_certificate};
use tribune_rpc::NodeCall;

use crate::LIMIT;

/// A client that verifies one machine by its address and its `ca.pem`.
#[derive(Clone)]
pub(crate) struct TlsClient(TlsConnector);

impl TlsClient {
    pub(crate) fn new(machine: &Machine, identity: Option<&CertificateAndKey>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(chain(&machine.read(CA_FILE)));
        let builder = ClientConfig::builder_with_provider(tribune_trust_store::crypto_provider());
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let mut config = match identity {
            Some(identity) => builder.with_client_auth_cert(chain(&identity.certificate), key(identity)).unwrap(),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Self(TlsConnector::from(Arc::new(config)))
    }

    pub(crate) async fn connect(&self, to: SocketAddr) -> Result<TlsStream<TcpStream>> {
        Ok(self.0.connect(ServerName::from(to.ip()), TcpStream::connect(to).await?).await?)
    }

    /// Returns the certificate that a port presents. That of a client agent has `localhost`, but not its address.
    pub(crate) fn certificate(&self, to: SocketAddr) -> Result<Vec<u8>> {
        let stream = block_on(Box::pin(async {
            anyhow::Ok(self.0.connect(ServerName::try_from("localhost")?, TcpStream::connect(to).await?).await?)
        }))?;
        Ok(stream.get_ref().1.peer_certificates().unwrap()[0].to_vec())
    }

    /// Returns the status of the response, or `None` if the server ends the connection after its part of the handshake,
    /// which is how TLS 1.3 rejects a client.
    pub(crate) fn send(&self, to: SocketAddr, method: &str, path: &str, body: &[u8]) -> Result<Option<u16>> {
        let request = http::Request::builder().method(method).uri(format!("https://{to}{path}")).body(())?;
        block_on(Box::pin(async {
            let stream = self.connect(to).await?;
            anyhow::Ok(exchange(stream, request, body).await.ok())
        }))
    }
}

/// Signs a certificate for the first datacenter, with the names of the others too. The chain includes the CA.
pub(crate) fn sign(ca: &CertificateAndKey, holder: CertificateHolder, datacenters: &[&str]) -> CertificateAndKey {
    let mut request = CertificateRequest::new(holder, DatacenterName::new(datacenters[0]).unwrap(), "consul");
    request.dns_names = datacenters[1..].iter().map(|name| format!("{}.{name}.consul", holder.as_str())).collect();
    let mut issued = issue_certificate(ca, &request).unwrap();
    issued.certificate.push_str(&ca.certificate);
    issued
}

/// Checks whether a server's RPC port takes a certificate for that of a node of its datacenter.
pub(crate) fn rpc_accepts(server: &Machine, identity: &CertificateAndKey, expected: bool) -> Result<()> {
    let status = TlsClient::new(server, Some(identity)).send(server.rpc(), "POST", NodeCall::Identity.path(), &[])?;
    check_acceptance(server, status, 200, expected)
}

/// Checks whether a server's WAN port takes a certificate for that of any server. Only then does it decode the body.
pub(crate) fn wan_accepts(server: &Machine, identity: &CertificateAndKey, expected: bool) -> Result<()> {
    let status = TlsClient::new(server, Some(identity)).send(server.wan(), "POST", NodeCall::Link.path(), &[])?;
    check_acceptance(server, status, 400, expected)
}

pub(crate) fn chain(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).map(|certificate| certificate.unwrap()).collect()
}

pub(crate) fn key(identity: &CertificateAndKey) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).unwrap()
}

fn check_acceptance(server: &Machine, status: Option<u16>, accepted: u16, expected: bool) -> Result<()> {
    let is_expected = if expected { status == Some(accepted) } else { matches!(status, None | Some(403)) };
    ensure!(is_expected, "{} responded with {status:?}", server.name);
    Ok(())
}

async fn exchange(stream: TlsStream<TcpStream>, request: http::Request<()>, body: &[u8]) -> Result<u16> {
    let (mut client, connection) = h2::client::handshake(stream).await?;
    let (mut response, mut upload) = client.send_request(request, body.is_empty())?;
    if !body.is_empty() {
        upload.send_data(Bytes::copy_from_slice(body), true)?;
    }
    tokio::select! {
        response = &mut response => return Ok(response?.status().as_u16()),
        _ = connection => {}
    }
    // A response may have arrived together with the end of the connection.
    match response.await {
        Ok(response) => Ok(response.status().as_u16()),
        Err(error) => bail!("the connection closed without a response: {error}"),
    }
}

pub(crate) fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(LIMIT, future).await })?
}
