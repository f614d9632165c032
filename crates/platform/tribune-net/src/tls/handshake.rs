//! The client and server sides of the TLS handshake.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::server::NoServerSessionStorage;
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::{DnsName, ServerName};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tokio_util::either::Either;
use tribune_core::acl::{AclId, HostPublicKey};
use tribune_core::{CallError, DatacenterName};

use crate::call::{ConnectError, IoStream, NodeTls};
use crate::listener::AcceptedStream;
use crate::refusal;
use crate::tls;
use crate::tls::certificates::{CertificateMaterial, TlsCredentials, TlsError};
use crate::tls::host_key::presented_host_key;
use crate::tls::host_records::HostRecords;
use crate::tls::identity::{self, PeerIdentity, PeerRole};
use crate::tls::peer_credential::{HandshakeStart, PeerCredential};
use crate::tls::time_provider::AgreedTimeProvider;
use crate::tls::verifier::{CertificateVerifier, ClientAuth};

/// The ALPN protocols of an HTTP listener.
const ALPN_HTTP: [&[u8]; 2] = [ALPN_H2, ALPN_HTTP1];
/// The ALPN protocol for multiplexed connections.
pub(crate) const ALPN_H2: &[u8] = b"h2";
/// The ALPN protocol for connections that carry one request at a time.
pub(crate) const ALPN_HTTP1: &[u8] = b"http/1.1";
/// A reverse tunnel: the side that accepted the connection sends the requests.
pub(crate) const ALPN_REVERSE: &[u8] = b"tribune-reverse";
/// A connection that the accepting server passes on to a server of another datacenter.
pub(crate) const ALPN_PROXY: &[u8] = b"tribune-proxy";

/// The first byte of every TLS connection.
const HANDSHAKE_RECORD: u8 = 22;

/// An acceptor's TLS state.
pub(crate) struct AcceptorTls {
    tls: TlsCredentials,
    client_auth: ClientAuth,
    hosts: Option<Arc<dyn HostRecords>>,
    /// The supported ALPN protocols.
    protocols: Vec<&'static [u8]>,
    cached_config: Mutex<Option<(Arc<CertificateMaterial>, Arc<ServerConfig>)>>,
    timeout: Duration,
}

/// A connection after its handshake.
pub(crate) struct SecuredConnection {
    /// Boxed because it is large and would inflate every future that passes it on.
    pub(crate) stream: Box<server::TlsStream<AcceptedStream>>,
    pub(crate) identity: Option<PeerIdentity>,
    /// The key that the peer has proven to hold, if it presented that instead of a certificate.
    pub(crate) host_key: Option<HostPublicKey>,
    /// Signals that the certificates used for this connection have been replaced.
    pub(crate) certificate_changes: watch::Receiver<u64>,
    /// The certificate with which the connection ends.
    pub(crate) credential: Option<Arc<PeerCredential>>,
}

/// The peer of a connection that this node opened. Nothing is known about it without TLS.
#[derive(Default)]
pub(crate) struct DialedPeer {
    pub(crate) identity: Option<PeerIdentity>,
    /// The certificate with which the connection ends, if it was verified.
    pub(crate) credential: Option<Arc<PeerCredential>>,
    /// Set if the connection passes through another server.
    pub(crate) proxy_permit: Option<OwnedSemaphorePermit>,
}

/// An error in the TLS handshake.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("the handshake timed out")]
    TimedOut,
    /// One side rejected the other.
    #[error("{0}")]
    Refused(String),
    /// The client did not use TLS or disconnected, which is routine for scanners and probes.
    #[error("{0}")]
    Failed(String),
    #[error("TLS is not configured: {0}")]
    NotConfigured(TlsError),
}

impl AcceptorTls {
    pub(crate) fn new(tls: TlsCredentials, auth: ClientAuth, timeout: Duration) -> Result<Self, TlsError> {
        let acceptor_tls = Self {
            tls,
            client_auth: auth,
            hosts: None,
            protocols: ALPN_HTTP.to_vec(),
            cached_config: Mutex::new(None),
            timeout,
        };
        // Connections are rejected until a server has issued this agent's certificate.
        if !acceptor_tls.tls.awaits_certificate() {
            acceptor_tls.config()?;
        }
        Ok(acceptor_tls)
    }

    /// Offers this ALPN protocol besides HTTP.
    pub(crate) fn offer(&mut self, protocol: &'static [u8]) {
        self.protocols.push(protocol);
        *self.cached_config.get_mut() = None;
    }

    pub(crate) fn set_host_records(&mut self, hosts: Arc<dyn HostRecords>) {
        self.hosts = Some(hosts);
        *self.cached_config.get_mut() = None;
    }

    /// Offers only this ALPN protocol instead of HTTP.
    pub(crate) fn offer_only(&mut self, protocol: &'static [u8]) {
        self.protocols = vec![protocol];
        *self.cached_config.get_mut() = None;
    }

    /// Performs the handshake. Concurrent handshakes have no separate limit: a stalled one holds a connection permit
    /// and is evicted first.
    pub(crate) async fn accept_tls(&self, stream: AcceptedStream) -> Result<SecuredConnection, HandshakeError> {
        let changes = self.tls.changes();
        let start = HandshakeStart::new(&self.tls);
        let acceptor = TlsAcceptor::from(self.config().map_err(HandshakeError::NotConfigured)?);
        let accepting = timeout(self.timeout, acceptor.accept(stream).into_fallible());
        let stream = match accepting.await.map_err(|_| HandshakeError::TimedOut)? {
            Ok(stream) => stream,
            Err((error, stream)) => {
                // Let the peer read the alert, even if it is not configured for TLS.
                if tls::error::tls_error(&error).is_some() {
                    refusal::lingering_close(stream).await;
                }
                return Err(classify_error(&error));
            }
        };

        let (_, session) = stream.get_ref();
        let host_key = session.peer_certificates().and_then(|chain| presented_host_key(chain.first()?));
        // No CA has signed the certificate around a host's key.
        let verified_chain = if host_key.is_none() { session.peer_certificates() } else { None };
        let identity = verified_chain.and_then(|it| self.client_auth.verified_identity(it, &self.tls));
        // An optional certificate that gives no identity grants nothing, and may not even be valid.
        let is_relied_on = identity.is_some() || self.client_auth != ClientAuth::Optional;
        let mut credential = match verified_chain {
            Some(chain) if is_relied_on => Some(start.finish(chain, Some(self.client_auth.clone()))),
            _ => None,
        };

        if let Some(hosts) = &self.hosts
            && let Some(host) = identity.as_ref().and_then(PeerIdentity::client_host)
            && let Some(credential) = &mut credential
        {
            self.check_enrollment(hosts.as_ref(), host).await?;
            credential.host = Some((host.clone(), Arc::clone(hosts)));
        }
        Ok(SecuredConnection {
            stream: Box::new(stream),
            identity,
            host_key,
            certificate_changes: changes,
            credential: credential.map(Arc::new),
        })
    }

    async fn check_enrollment(&self, hosts: &dyn HostRecords, host: &AclId) -> Result<(), HandshakeError> {
        match timeout(self.timeout, hosts.is_enrolled(host)).await {
            Ok(true) => Ok(()),
            Ok(false) => {
                let reason = "the host is no longer enrolled; stop its agent, or join it with a new invitation";
                Err(HandshakeError::Refused(reason.to_owned()))
            }
            Err(_) => Err(HandshakeError::Failed("no leader has confirmed that the host is enrolled".to_owned())),
        }
    }

    /// Returns the rustls configuration for the active certificates, cached until they change.
    fn config(&self) -> Result<Arc<ServerConfig>, TlsError> {
        let current = self.tls.material();
        let mut made = self.cached_config.lock();
        if let Some((material, config)) = made.as_ref()
            && Arc::ptr_eq(material, &current)
        {
            return Ok(Arc::clone(config));
        }
        let config = Arc::new(self.build_config(&current)?);
        *made = Some((current, Arc::clone(&config)));
        Ok(config)
    }

    fn build_config(&self, material: &Arc<CertificateMaterial>) -> Result<ServerConfig, TlsError> {
        let nowhere = |key, reason: &str| TlsError::new(key, "(not set)".as_ref(), reason);
        let Some(own) = material.own_certificate.clone() else {
            return Err(nowhere("cert_file", "is required, together with key_file, to accept TLS connections"));
        };
        let versions = self.tls.min_version().rustls_versions();
        let builder = ServerConfig::builder_with_details(Arc::clone(self.tls.provider()), Arc::new(AgreedTimeProvider))
            .with_protocol_versions(versions)
            .map_err(|error| nowhere("tls_min_version", &error.to_string()))?;
        let builder = if self.client_auth != ClientAuth::None {
            if material.authorities.is_empty() {
                let reason = "is required to verify client certificates";
                return Err(nowhere("ca_file", reason));
            }
            let mut judge = CertificateVerifier::new(self.client_auth.clone(), &self.tls, Arc::clone(material));
            judge.hosts.clone_from(&self.hosts);
            builder.with_client_cert_verifier(Arc::new(judge))
        } else {
            builder.with_no_client_auth()
        };

        let mut config = builder.with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(own)));
        config.alpn_protocols = self.protocols.iter().map(|it| it.to_vec()).collect();

        // Disable resumption, which would admit a client whose certificate has since expired.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }
}

/// Returns whether a client's first byte starts a TLS handshake. A client that sends nothing in time is treated as TLS.
pub(crate) async fn speaks_tls(stream: &AcceptedStream, timeout_after: Duration) -> bool {
    let Either::Left(stream) = stream else { return true };
    let mut first = [0];
    match timeout(timeout_after, stream.peek(&mut first)).await {
        Ok(Ok(1..)) => first[0] == HANDSHAKE_RECORD,
        _ => true,
    }
}

/// Separates rejections, which warrant a warning, from other failures.
fn classify_error(error: &io::Error) -> HandshakeError {
    match tls::error::tls_error(error) {
        Some(rustls::Error::InvalidCertificate(reason)) => {
            let reason = tls::error::describe_certificate_error(reason);
            HandshakeError::Refused(format!("the client certificate is not accepted: {reason}"))
        }
        Some(rustls::Error::NoCertificatesPresented) => {
            let reason = "the client presented no certificate; configure one from the cluster's CA with cert_file and \
                 key_file, or let servers issue certificates to client agents with auto_encrypt";
            HandshakeError::Refused(reason.to_owned())
        }
        Some(rustls::Error::AlertReceived(alert)) => {
            let reason = tls::error::describe_alert(*alert);
            HandshakeError::Refused(format!("the client rejected our certificate ({alert:?}): {reason}"))
        }
        Some(rustls::Error::InvalidMessage(_)) => HandshakeError::Failed("the client does not use TLS".to_owned()),
        _ => HandshakeError::Failed(error.to_string()),
    }
}

/// Performs the client side of the handshake. Returns the stream and the server's identity.
pub(crate) async fn connect_tls<S: IoStream>(
    node_tls: &NodeTls,
    stream: S,
    address: IpAddr,
    name: &str,
    expected: Option<DatacenterName>,
    alpn: &[u8],
) -> Result<(client::TlsStream<S>, DialedPeer), ConnectError> {
    let name = match DnsName::try_from(name.to_owned()) {
        Ok(name) => ServerName::DnsName(name),
        Err(_) => ServerName::IpAddress(address.into()),
    };
    let tls = &node_tls.credentials;
    let start = HandshakeStart::new(tls);
    let config = client_config(node_tls, expected.clone(), alpn)?;
    let connector = TlsConnector::from(Arc::new(config));
    let stream = connector.connect(name, stream).await.map_err(|error| tls::error::handshake_error(&error))?;
    let (_, session) = stream.get_ref();
    if session.alpn_protocol() != Some(alpn) {
        let negotiated = String::from_utf8_lossy(alpn).into_owned();
        let reason = format!("the peer does not support {negotiated}: another program is listening on that port");
        return Err(CallError::Refused(reason).into());
    }

    let shown = session.peer_certificates().and_then(<[_]>::first);
    let identity = shown
        .and_then(|it| identity::single_identity(identity::certificate_claims(it, tls.domain()), expected.as_ref()));
    let identity = identity.or_else(|| tls.host_identity(shown?));
    if identity.as_ref().is_some_and(|it| it.role == PeerRole::Client) {
        let reason = "the peer presented a client agent's certificate, but a server is required";
        return Err(CallError::Refused(reason.to_owned()).into());
    }
    let credential = match session.peer_certificates() {
        Some(chain) if !node_tls.is_unverified && !node_tls.ignores_clock => Some(Arc::new(start.finish(chain, None))),
        _ => None,
    };
    Ok((stream, DialedPeer { identity, credential, proxy_permit: None }))
}

fn client_config(node_tls: &NodeTls, expected: Option<DatacenterName>, alpn: &[u8]) -> Result<ClientConfig, CallError> {
    let tls = &node_tls.credentials;
    let material = tls.material();
    if material.authorities.is_empty() && !node_tls.is_unverified {
        let reason = "no CA is configured to verify the peer's certificate: set ca_file";
        return Err(CallError::Refused(reason.to_owned()));
    }

    let own = if node_tls.is_anonymous { None } else { material.own_certificate.clone() };
    if own.is_none() && !node_tls.is_anonymous && tls.rules().is_some_and(|rules| rules.awaits_certificate) {
        let reason = "no server has issued a certificate to this agent yet (auto_encrypt)";
        return Err(CallError::NotSent(reason.to_owned()));
    }

    let own = own.or_else(|| node_tls.host_key.as_ref().map(|key| Arc::clone(&key.certificate)));

    let mut judge = CertificateVerifier::new(expected, tls, material);
    judge.accepts_any_server = node_tls.is_unverified;
    judge.ignores_clock = node_tls.ignores_clock;
    let builder = ClientConfig::builder_with_details(Arc::clone(tls.provider()), Arc::new(AgreedTimeProvider))
        .with_protocol_versions(tls.min_version().rustls_versions())
        .map_err(|error| CallError::Refused(error.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(judge));

    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(config)
}
