//! Trust anchors from the host or from the configuration.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier};
use rustls::pki_types::CertificateDer;

use crate::server_verifier::ServerVerifier;

/// A set of trust anchors.
#[derive(Debug, Clone)]
pub struct TrustedCertificates {
    roots: RootCertStore,
    /// The complete certificates, for servers that present one of them directly.
    certificates: Vec<CertificateDer<'static>>,
}

impl Default for TrustedCertificates {
    fn default() -> Self {
        Self { roots: RootCertStore::empty(), certificates: Vec::new() }
    }
}

impl TrustedCertificates {
    /// Loads the host's trusted certificates. `SSL_CERT_FILE` and `SSL_CERT_DIR` specify their location.
    pub fn of_host() -> Self {
        Self::from_host(rustls_native_certs::load_native_certs().certs)
    }

    /// Uses already loaded host certificates. If there are none, falls back to the public roots built into the binary.
    pub fn from_host(certificates: impl IntoIterator<Item = CertificateDer<'static>>) -> Self {
        let mut trusted = Self::default();
        if trusted.add(certificates) == 0 {
            trusted.roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        }
        trusted
    }

    /// Adds the usable certificates and returns their number.
    pub fn add(&mut self, certificates: impl IntoIterator<Item = CertificateDer<'static>>) -> usize {
        let before = self.certificates.len();
        for certificate in certificates {
            if self.roots.add(certificate.clone()).is_ok() {
                self.certificates.push(certificate);
            }
        }
        self.certificates.len() - before
    }

    /// Returns whether there are no trust anchors.
    pub fn is_empty(&self) -> bool {
        self.roots.is_empty()
    }

    /// Builds a server verifier from the certificates. Fails if there are none.
    pub fn into_verifier(self) -> Result<ServerVerifier, VerifierBuilderError> {
        let provider = crate::crypto_provider();
        let chain = WebPkiServerVerifier::builder_with_provider(Arc::new(self.roots), provider).build()?;
        Ok(ServerVerifier { chain, trusted: self.certificates })
    }
}
