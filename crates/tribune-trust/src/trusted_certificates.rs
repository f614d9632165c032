//! The certificates that are trusted without anybody's signature: those of the host, or those that a configuration names.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier};
use rustls::pki_types::CertificateDer;

use crate::server_verifier::ServerVerifier;

/// Certificates that count without anybody's signature.
#[derive(Debug, Clone)]
pub struct TrustedCertificates {
    roots: RootCertStore,
    /// The same as a whole, for servers that show one of them.
    certificates: Vec<CertificateDer<'static>>,
}

impl Default for TrustedCertificates {
    fn default() -> Self {
        Self { roots: RootCertStore::empty(), certificates: Vec::new() }
    }
}

impl TrustedCertificates {
    /// Those that the host trusts (`SSL_CERT_FILE` and `SSL_CERT_DIR` say where they are).
    pub fn of_host() -> Self {
        Self::from_host(rustls_native_certs::load_native_certs().certs)
    }

    /// The same, read already. A host without any trusts the public ones that are built into the program.
    pub fn from_host(certificates: impl IntoIterator<Item = CertificateDer<'static>>) -> Self {
        let mut trusted = Self::default();
        if trusted.add(certificates) == 0 {
            trusted.roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        }
        trusted
    }

    /// Adds what can be used of these, and says how many that are.
    pub fn add(&mut self, certificates: impl IntoIterator<Item = CertificateDer<'static>>) -> usize {
        let before = self.certificates.len();
        for certificate in certificates {
            if self.roots.add(certificate.clone()).is_ok() {
                self.certificates.push(certificate);
            }
        }
        self.certificates.len() - before
    }

    /// Whether nobody is trusted.
    pub fn is_empty(&self) -> bool {
        self.roots.is_empty()
    }

    /// What judges servers by them. Fails when there are none.
    pub fn into_verifier(self) -> Result<ServerVerifier, VerifierBuilderError> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let chain = WebPkiServerVerifier::builder_with_provider(Arc::new(self.roots), provider).build()?;
        Ok(ServerVerifier { chain, trusted: self.certificates })
    }
}
