//! Certificate verification for both incoming and outgoing connections. webpki checks the chain, validity period and
//! key usage; `identity.rs` determines the holder's identity.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tribune_core::DatacenterName;
use tribune_trust_store::{CertificateUse, is_leaf_used_as_ca, is_trusted_authority};

use crate::tls::certificates::{CertificateMaterial, TlsCredentials};
use crate::tls::host_key::presented_host_key;
use crate::tls::host_records::HostRecords;
use crate::tls::identity::{self, PeerIdentity, PeerRole};
use crate::tls::issued_certificate;

/// An acceptor's client certificate policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientAuth {
    /// No certificate.
    None,
    /// A certificate from a trusted CA, or none. A client without one has no identity.
    Optional,
    /// Any certificate from a trusted CA, regardless of its names.
    Required,
    /// A certificate for `server.<dc>.<domain>` or `client.<dc>.<domain>`, in this datacenter if one is given.
    Node(Option<DatacenterName>),
    /// A certificate for `server.<dc>.<domain>`, in this datacenter if one is given.
    Server(Option<DatacenterName>),
}

impl ClientAuth {
    /// Returns the identity in an already verified certificate.
    pub(crate) fn identity(&self, certificate: &[u8], tls: &TlsCredentials) -> Option<PeerIdentity> {
        let claims = identity::certificate_claims(certificate, tls.domain());
        if claims.is_empty() && matches!(self, Self::Optional | Self::Node(Some(_))) {
            return tls.host_identity(certificate);
        }
        match self {
            Self::None => None,
            Self::Optional | Self::Required => identity::single_identity(claims, None),
            Self::Node(datacenter) => identity::single_identity(claims, datacenter.as_ref()),
            Self::Server(datacenter) => {
                let servers = claims.into_iter().filter(|it| it.role == PeerRole::Server).collect();
                identity::single_identity(servers, datacenter.as_ref())
            }
        }
    }

    /// Returns the peer's identity after a successful handshake. If certificates are optional, an invalid one also
    /// passes the handshake but yields no identity.
    pub(crate) fn verified_identity(&self, shown: &[CertificateDer<'_>], tls: &TlsCredentials) -> Option<PeerIdentity> {
        let (own, behind) = shown.split_first()?;
        let is_genuine = || {
            let verifier = CertificateVerifier::new(self.clone(), tls, tls.material());
            verifier.verify_client_chain(own, behind, super::time_provider::unix_time()).is_ok()
        };
        if *self == Self::Optional && !is_genuine() {
            return None;
        }
        self.identity(own, tls)
    }

    /// Returns an error message if a required identity is missing.
    fn missing_identity(&self, certificate: &[u8], tls: &TlsCredentials) -> Option<String> {
        let (roles, datacenter) = match self {
            Self::None | Self::Optional | Self::Required => return None,
            Self::Node(datacenter) => ("server or client", datacenter),
            Self::Server(datacenter) => ("server", datacenter),
        };
        let wanted = datacenter.as_ref().map_or("<dc>", DatacenterName::as_str);
        let domain = tls.domain();
        let reason = || {
            let remedy = format!(
                "the DNS name <role>.{wanted}.{domain} among its subject alternative names (`tribune tls cert \
                 create` adds it)"
            );
            match datacenter.as_ref().and_then(|_| tls.describe_unknown_host(certificate)) {
                Some(reason) => format!("{reason}: it needs the name of its node, or {remedy}"),
                None => {
                    format!("the certificate does not identify a {roles} of a single datacenter: it needs {remedy}")
                }
            }
        };
        self.identity(certificate, tls).is_none().then(reason)
    }
}

/// Verifies server and client certificates. For servers, `W` is the expected datacenter, or `None` to accept any
/// certificate from a trusted CA. For clients, it is [`ClientAuth`].
pub(crate) struct CertificateVerifier<W> {
    policy: W,
    material: Arc<CertificateMaterial>,
    tls: TlsCredentials,
    /// The subjects of the trusted CAs, sent as hints to clients that have several certificates.
    ca_subjects: Vec<DistinguishedName>,
    /// Whether any server certificate is accepted. See [`NodeClient::unverified`](crate::NodeClient::unverified).
    pub(crate) accepts_any_server: bool,
    /// See [`NodeClient::ignoring_clock`](crate::NodeClient::ignoring_clock).
    pub(crate) ignores_clock: bool,
    /// Set if the certificates of client hosts end with their records.
    pub(crate) hosts: Option<Arc<dyn HostRecords>>,
}

impl<W> CertificateVerifier<W> {
    pub(crate) fn new(wanted: W, tls: &TlsCredentials, material: Arc<CertificateMaterial>) -> Self {
        let hints = material.roots(tribune_clock::now()).subjects();
        Self {
            policy: wanted,
            material,
            tls: tls.clone(),
            ca_subjects: hints,
            accepts_any_server: false,
            ignores_clock: false,
            hosts: None,
        }
    }

    /// Returns the CAs that may have issued a certificate, which depends on the datacenters that it names.
    fn roots(&self, certificate: &[u8], now: UnixTime) -> Result<Arc<RootCertStore>, Error> {
        let now = system_time(now);
        let mut roots = self.material.roots(now);
        if roots.is_empty() {
            return Err(rejection_error(self.material.explain_no_roots(now).to_owned()));
        }

        let claims = identity::certificate_claims(certificate, self.tls.domain());
        if self.tls.rules().is_some_and(|rules| rules.has_own_ca && rules.is_foreign(&claims)) {
            roots = RootCertStore::empty();
        }
        if let Some(identity) = identity::single_identity(claims, None) {
            self.tls.federation_trust().add_roots_of(&identity.datacenter, &mut roots);
        }
        if roots.is_empty() { Err(CertificateError::UnknownIssuer.into()) } else { Ok(Arc::new(roots)) }
    }

    /// Verifies a certificate's chain, validity period and key usage for server authentication.
    pub(crate) fn verify_server_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let certificate = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.provider().signature_verification_algorithms.all;
        let roots = self.roots(end_entity, now)?;
        let verified = rustls::client::verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &roots,
            intermediates,
            now,
            algorithms,
        );
        verified.or_else(|refused| self.accept_authority(refused, end_entity, CertificateUse::Server, now))
    }

    /// Accepts a certificate that was rejected only because it is marked as a CA.
    fn accept_authority(
        &self,
        refused: Error,
        certificate: &CertificateDer<'_>,
        shown_by: CertificateUse,
        now: UnixTime,
    ) -> Result<(), Error> {
        let trusted = self.material.valid_authorities(system_time(now));
        if is_trusted_authority(&refused, certificate, shown_by, trusted) { Ok(()) } else { Err(refused) }
    }

    fn provider(&self) -> &Arc<CryptoProvider> {
        self.tls.provider()
    }
}

impl<W> fmt::Debug for CertificateVerifier<W> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateVerifier").field("domain", &self.tls.domain()).finish_non_exhaustive()
    }
}

impl ServerCertVerifier for CertificateVerifier<Option<DatacenterName>> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.accepts_any_server {
            return Ok(ServerCertVerified::assertion());
        }
        let now = if self.ignores_clock { last_valid_time(end_entity).unwrap_or(now) } else { now };
        self.verify_server_chain(end_entity, intermediates, now)?;
        if let Some(datacenter) = &self.policy {
            let is_it = |claim: &PeerIdentity| {
                claim.role == PeerRole::Server && identity::is_same_datacenter(&claim.datacenter, datacenter.as_str())
            };
            let claims = identity::certificate_claims(end_entity, self.tls.domain());
            if !claims.iter().any(is_it) && !self.tls.host_identity(end_entity).as_ref().is_some_and(is_it) {
                let name = identity::certificate_name(PeerRole::Server, datacenter, self.tls.domain());
                let reason = if claims.is_empty() { self.tls.describe_unknown_host(end_entity) } else { None };
                let reason = reason.unwrap_or_else(|| {
                    "a different node is at that address, or its certificate was issued for another role or datacenter".to_owned()
                });
                return Err(rejection_error(format!("the certificate does not carry the DNS name {name}: {reason}")));
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider().signature_verification_algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for CertificateVerifier<ClientAuth> {
    fn client_auth_mandatory(&self) -> bool {
        match self.policy {
            ClientAuth::Optional => false,
            // Admit agents without a certificate, so that they can request one.
            ClientAuth::Node(_) => !self.tls.rules().is_some_and(|rules| rules.issues_certificates),
            ClientAuth::Server(_) => !self.tls.federation_trust().expects_enrollment(),
            _ => true,
        }
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.ca_subjects
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        // It counts as no certificate, so only the port of a server's own agents accepts it, if that needs none.
        if self.hosts.is_some() && !self.client_auth_mandatory() && presented_host_key(end_entity).is_some() {
            return Ok(ClientCertVerified::assertion());
        }
        if let Err(error) = self.verify_client_chain(end_entity, intermediates, now) {
            // If certificates are optional, tolerate an invalid one, such as a client agent's expired one. Servers need
            // a valid one.
            let is_server =
                || self.policy.identity(end_entity, &self.tls).is_some_and(|it| it.role == PeerRole::Server);
            let is_needless = self.policy == ClientAuth::Optional && !is_server();
            return if is_needless { Ok(ClientCertVerified::assertion()) } else { Err(error) };
        }
        if let Some(hosts) = &self.hosts
            && let Some(peer) = self.policy.identity(end_entity, &self.tls)
            && peer.client_host().is_some_and(|host| hosts.is_gone(host))
        {
            // This alert makes the agent request a certificate, and the response tells it why it gets none.
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        match self.policy.missing_identity(end_entity, &self.tls) {
            Some(reason) => Err(rejection_error(reason)),
            None => Ok(ClientCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider().signature_verification_algorithms.supported_schemes()
    }
}

impl CertificateVerifier<ClientAuth> {
    /// Verifies a certificate's chain, validity period and key usage for client authentication.
    pub(crate) fn verify_client_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let chain =
            WebPkiClientVerifier::builder_with_provider(self.roots(end_entity, now)?, Arc::clone(self.provider()));
        let chain = chain.build().map_err(|error| rejection_error(error.to_string()))?;
        let verified = chain.verify_client_cert(end_entity, intermediates, now).map(drop);
        let verified =
            verified.or_else(|refused| self.accept_authority(refused, end_entity, CertificateUse::Client, now));
        let Err(error) = verified else { return Ok(()) };

        // Corporate CAs mostly issue server-only certificates. As in Consul, accept them if no certificate is required.
        let is_of_server =
            self.policy == ClientAuth::Optional && self.verify_server_chain(end_entity, intermediates, now).is_ok();
        if is_of_server || self.is_issued(end_entity, intermediates, now) {
            return Ok(());
        }

        // This alert makes the client agent request a new certificate from a server, without operator action.
        let is_of_agent = matches!(&error, Error::InvalidCertificate(reason) if is_leaf_used_as_ca(reason));
        Err(if is_of_agent { CertificateError::ApplicationVerificationFailure.into() } else { error })
    }

    /// Returns whether a server of this datacenter issued the certificate to a client agent. The server's certificate
    /// is next in the chain.
    fn is_issued(&self, end_entity: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>], now: UnixTime) -> bool {
        let is_of_datacenter = matches!(self.policy, ClientAuth::Optional | ClientAuth::Node(Some(_)));
        let rules = self.tls.rules().filter(|rules| rules.issues_certificates && is_of_datacenter);
        let (Some(rules), Some((server, behind))) = (rules, intermediates.split_first()) else { return false };
        let own = &rules.datacenter;
        let identity = ClientAuth::Node(Some(own.clone())).identity(server, &self.tls);
        identity.is_some_and(|identity| identity.role == PeerRole::Server)
            && issued_certificate::is_issued_by(end_entity, server, own, self.tls.domain(), now)
            && self.verify_server_chain(server, behind, now).is_ok()
    }
}

fn last_valid_time(certificate: &[u8]) -> Option<UnixTime> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let seconds = u64::try_from(parsed.validity().not_after.timestamp()).ok()?;
    Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
}

fn system_time(now: UnixTime) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(now.as_secs())
}

/// Builds a certificate error with a custom message.
fn rejection_error(reason: String) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(CertificateRejection(reason)))))
}

/// The reason an authentic certificate was rejected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct CertificateRejection(String);
