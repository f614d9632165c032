//! Trusted CAs and the client certificate for probes. Both can be replaced while probes run.

use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme};
use tribune_trust_store::{ServerVerifier, TrustedCertificates};

use super::api_client::client_builder;
use super::tls::ProbeTls;

/// The client certificate that this agent presents to the services it checks.
#[derive(Debug, Clone)]
pub struct ProbeCertificate {
    /// The certificate and its key, or `None` if only the name is used.
    pub certificate: Option<Arc<CertifiedKey>>,
    /// This node's name, accepted in server certificates in place of the check's host, for services that use the
    /// agent's certificate. Empty to disable.
    pub agent_name: String,
}

/// The CAs that probes trust. Unparsable certificates are skipped.
#[derive(Debug, Clone, Default)]
pub struct TrustedAuthorities {
    /// The host's CAs. If empty, the public roots built into the binary are used.
    pub of_host: Vec<CertificateDer<'static>>,
    /// The CAs from the configuration.
    pub configured: Vec<CertificateDer<'static>>,
}

/// Trusted CAs and the client certificate for probes. Clones share the same state.
#[derive(Clone)]
pub struct ProbeCredentials(Arc<ArcSwap<Material>>);

struct Material {
    verifier: ServerVerifier,
    certificate: Option<ProbeCertificate>,
}

impl ProbeCredentials {
    /// Creates credentials that trust these CAs and present this certificate.
    pub fn new(trusted: TrustedAuthorities, certificate: Option<ProbeCertificate>) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(Material::new(trusted, certificate))))
    }

    /// Replaces the CAs and the certificate, effective from the next handshake.
    pub fn replace(&self, trusted: TrustedAuthorities, certificate: Option<ProbeCertificate>) {
        self.0.store(Arc::new(Material::new(trusted, certificate)));
    }

    /// Returns a TLS configuration for requests other than probes. It trusts the same CAs but presents no certificate.
    pub fn client_config(&self, any_certificate: bool) -> Result<ClientConfig, String> {
        ProbeTls::new(self.clone()).without_certificate().client_config(any_certificate, &[b"h2", b"http/1.1"])
    }

    /// Starts an HTTP client that trusts the same CAs as probes, and presents the same certificate.
    pub fn http_client(&self) -> Result<reqwest::ClientBuilder, String> {
        client_builder(&ProbeTls::new(self.clone()))
    }
}

impl Default for ProbeCredentials {
    fn default() -> Self {
        Self::new(TrustedAuthorities::default(), None)
    }
}

impl fmt::Debug for ProbeCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProbeCredentials").field("certificate", &self.0.load().certificate).finish_non_exhaustive()
    }
}

impl Material {
    fn new(trusted: TrustedAuthorities, certificate: Option<ProbeCertificate>) -> Self {
        let mut certificates = TrustedCertificates::from_host(trusted.of_host);
        certificates.add(trusted.configured);
        let verifier =
            certificates.into_verifier().unwrap_or_else(|_| unreachable!("the host trust store is never empty"));
        Self { verifier, certificate }
    }
}

impl ServerCertVerifier for ProbeCredentials {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let material = self.0.load();
        let verify = |name: &ServerName<'_>| {
            material.verifier.verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
        };
        let refused = match verify(server_name) {
            Err(rustls::Error::InvalidCertificate(reason)) => reason,
            verified => return verified,
        };

        let is_misnamed =
            matches!(refused, CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. });
        let agent_name = material.certificate.as_ref().map(|it| ServerName::try_from(it.agent_name.as_str()));
        match agent_name {
            Some(Ok(agent_name)) if is_misnamed && verify(&agent_name).is_ok() => Ok(ServerCertVerified::assertion()),
            _ => Err(explain(refused)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.load().verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.load().verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.load().verifier.supported_verify_schemes()
    }
}

impl ResolvesClientCert for ProbeCredentials {
    fn resolve(&self, _authorities: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.load().certificate.as_ref()?.certificate.clone()
    }

    fn has_certs(&self) -> bool {
        self.0.load().certificate.as_ref().is_some_and(|shown| shown.certificate.is_some())
    }
}

/// Adds a remedy to non-obvious errors. Uses `General` because rustls displays custom text only for that variant.
fn explain(refused: CertificateError) -> rustls::Error {
    match refused {
        // `BadSignature` occurs when the issuer is a CA with the same name but a different key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => rustls::Error::General(
            "the certificate was not issued by a trusted CA (UnknownIssuer): add its CA to the file in the \
             agent's check_ca_bundle or to the host's trust store, and reload the agent"
                .to_owned(),
        ),
        other => rustls::Error::InvalidCertificate(other),
    }
}
