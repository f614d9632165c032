//! Whom probes trust, and what they show to services that ask for a certificate. Both may be replaced while probes run.

use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme};
use tribune_trust::{ServerVerifier, TrustedCertificates};

use super::tls::ProbeTls;

/// The certificate that this agent shows to the services that it checks.
#[derive(Debug, Clone)]
pub struct ProbeCertificate {
    /// The certificate and its key; `None` where there is none, and only the name counts.
    pub certificate: Option<Arc<CertifiedKey>>,
    /// A name that services may bear in their certificates instead of the host of the check: that of this node, where
    /// they use the certificate of its agent. Empty for none.
    pub agent_name: String,
}

/// The CAs whose certificates probes accept. What cannot be read among them is left out.
#[derive(Debug, Clone, Default)]
pub struct TrustedAuthorities {
    /// Those of the host. Without any, the public ones count that are built into the program.
    pub of_host: Vec<CertificateDer<'static>>,
    /// Those that the configuration names.
    pub configured: Vec<CertificateDer<'static>>,
}

/// Whom probes trust and what they show. Clones share it.
#[derive(Clone)]
pub struct ProbeCredentials(Arc<ArcSwap<Material>>);

struct Material {
    verifier: ServerVerifier,
    certificate: Option<ProbeCertificate>,
}

impl ProbeCredentials {
    /// Trusts these CAs, and shows this certificate.
    pub fn new(trusted: TrustedAuthorities, certificate: Option<ProbeCertificate>) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(Material::new(trusted, certificate))))
    }

    /// The same from the next handshake on.
    pub fn replace(&self, trusted: TrustedAuthorities, certificate: Option<ProbeCertificate>) {
        self.0.store(Arc::new(Material::new(trusted, certificate)));
    }

    /// For calls to what is no service under check: the same CAs are trusted, and no certificate is shown.
    pub fn client_config(&self, any_certificate: bool) -> Result<ClientConfig, String> {
        let mut config = ProbeTls::new(self.clone()).client_config(any_certificate, &[b"h2", b"http/1.1"])?;
        config.client_auth_cert_resolver = Arc::new(Self::default());
        Ok(config)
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
        let verifier = certificates.into_verifier().unwrap_or_else(|_| unreachable!("a host trusts somebody"));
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
            Err(rustls::Error::InvalidCertificate(why)) => why,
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

/// Adds what to do where that is not obvious. Of an error with a text of ours the library shows only a general one.
fn explain(refused: CertificateError) -> rustls::Error {
    match refused {
        // The signature is wrong when a CA of the same name has issued it with another key.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => rustls::Error::General(
            "no CA that this agent trusts has issued the certificate (UnknownIssuer): add its CA to the certificates of \
             this host or to ca_file, and reload the agent"
                .to_owned(),
        ),
        other => rustls::Error::InvalidCertificate(other),
    }
}
