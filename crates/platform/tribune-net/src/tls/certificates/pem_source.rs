//! Reads certificates and keys from PEM files, with actionable errors for invalid files.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tribune_os::{PEM_FILE_BYTES_MAX, read_text_file};

use super::TlsError;

/// Maximum number of files in a CA directory. A Linux distribution has about 300: each certificate, a hash link to it,
/// and a bundle.
const FILES_MAX: usize = 4096;

/// PEM data and its origin.
pub(super) struct PemSource {
    /// The configuration key that refers to it.
    pub(super) key: &'static str,
    /// The file path, or a label if it did not come from a file.
    pub(super) path: PathBuf,
    text: String,
}

impl PemSource {
    pub(super) fn read(key: &'static str, path: &Path) -> Result<Self, TlsError> {
        let text = read_text_file(path, PEM_FILE_BYTES_MAX);
        let text = text.map_err(|error| TlsError::new(key, path, describe_read_error(&error)))?;
        Ok(Self { key, path: path.to_owned(), text })
    }

    /// Creates a label for errors about a certificate that did not come from a file.
    pub(super) fn received(name: &str) -> Self {
        Self { key: "auto_encrypt", path: name.into(), text: String::new() }
    }

    /// Reads every file in a directory, sorted by name. Skips hidden files, because directories mounted by an
    /// orchestrator contain hidden links to the same files.
    pub(super) fn read_directory(key: &'static str, directory: &Path) -> Result<Vec<Self>, TlsError> {
        let refused = |error: &io::Error| TlsError::new(key, directory, describe_read_error(error));
        let mut files = Vec::new();
        for entry in fs::read_dir(directory).map_err(|error| refused(&error))? {
            let path = entry.map_err(|error| refused(&error))?.path();
            let is_hidden = path.file_name().is_none_or(|name| name.as_encoded_bytes().first() == Some(&b'.'));
            if !is_hidden && path.is_file() {
                files.push(path);
            }
        }

        files.sort();
        if files.is_empty() {
            let reason = "contains no files: add each CA's certificate to it, or use ca_file";
            return Err(TlsError::new(key, directory, reason));
        }
        if files.len() > FILES_MAX {
            let reason = format!("contains more than {FILES_MAX} files: keep only CA certificates in it");
            return Err(TlsError::new(key, directory, reason));
        }
        files.iter().map(|path| Self::read(key, path)).collect()
    }

    /// Parses all certificates. Fails if there are none.
    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.text.as_bytes()).collect();
        match found {
            Ok(found) if found.is_empty() => {
                Err(self.error("contains no certificate: it must be PEM text with a BEGIN CERTIFICATE line"))
            }
            Ok(found) => Ok(found),
            Err(pem::Error::MissingSectionEnd { .. }) => {
                Err(self.error("is truncated: the END CERTIFICATE line is missing; copy the whole file"))
            }
            Err(error) => Err(self.error(format!("is not valid PEM: {error}"))),
        }
    }

    /// Parses the private key.
    pub(super) fn private_key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        PrivateKeyDer::from_pem_slice(self.text.as_bytes()).map_err(|_| {
            let is_locked = self.text.contains("ENCRYPTED");
            self.error(if is_locked {
                "contains a passphrase-protected key: decrypt it and make it readable only by the agent's user"
            } else {
                "contains no private key: it must be PEM text with a BEGIN PRIVATE KEY line"
            })
        })
    }

    pub(super) fn error(&self, reason: impl Into<String>) -> TlsError {
        TlsError::new(self.key, &self.path, reason)
    }
}

fn describe_read_error(error: &io::Error) -> String {
    let advice = match error.kind() {
        io::ErrorKind::NotFound => {
            "create certificates with `tribune tls ca create` and `tribune tls cert create`, or correct the path"
        }
        io::ErrorKind::PermissionDenied => "make it readable by the agent's user",
        io::ErrorKind::InvalidData => "it must be PEM text with a BEGIN line, not DER or PKCS #12",
        _ => "specify a PEM file",
    };
    format!("cannot be read: {error}; {advice}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::ca::{self, CaRequest};
    use crate::tls::certificates::{TlsCredentials, TlsFiles};

    /// `/etc/ssl/certs` of Debian 12 has 291 files: certificates, links to them, and one file with all.
    #[test]
    fn ca_directory_deduplicates_certificates() {
        let directory = tempfile::tempdir().unwrap();
        let ca = ca::create_ca(&CaRequest::default()).unwrap().certificate;
        let own = directory.path().join("ca.pem");
        fs::write(&own, &ca).unwrap();
        fs::write(directory.path().join("ca-certificates.crt"), ca.repeat(3)).unwrap();
        for number in 0..300 {
            std::os::unix::fs::symlink(&own, directory.path().join(format!("{number:08x}.0"))).unwrap();
        }
        let files = TlsFiles { ca_path: Some(directory.path().to_owned()), ..TlsFiles::default() };
        assert_eq!(TlsCredentials::load(&files, "consul").unwrap().authorities().len(), 1);
    }
}
