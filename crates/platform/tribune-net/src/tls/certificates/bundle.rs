//! A file of certificates that verify services, as opposed to nodes.

use std::path::{Path, PathBuf};

use rustls_pki_types::CertificateDer;
use x509_parser::parse_x509_certificate;

use super::TlsError;
use super::pem_source::PemSource;

/// Certificates that are trusted for outgoing connections only, and so give their holders no access to this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateBundle {
    /// The PEM file, if one is configured.
    pub path: Option<PathBuf>,
    /// Its certificates.
    pub certificates: Vec<CertificateDer<'static>>,
}

impl CertificateBundle {
    /// Reads the PEM file that the configuration key `key` names. Fails if it has no certificate, or an invalid one.
    pub fn load(key: &'static str, path: &Path) -> Result<Self, TlsError> {
        let source = PemSource::read(key, path)?;
        let certificates = source.certificates()?;
        for certificate in &certificates {
            parse_x509_certificate(certificate)
                .map_err(|error| source.error(format!("contains an invalid certificate: {error}")))?;
        }
        Ok(Self { path: Some(path.to_owned()), certificates })
    }
}
