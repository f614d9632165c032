//! Names, reads and writes certificate and key files. Keys are readable only by their owner.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::Context;
use tribune_net::ca::CertificateAndKey;

/// Keys are readable only by their owner, and certificates by everyone.
const KEY_MODE: u32 = 0o600;
const CERTIFICATE_MODE: u32 = 0o644;

/// Maximum number of certificates of one kind in a directory.
const NUMBER_MAX: u32 = 10_000;

/// The paths of a certificate and its key.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct KeyPairFiles {
    pub(super) certificate: String,
    pub(super) key: String,
}

impl KeyPairFiles {
    pub(super) fn for_ca(domain: &str) -> Self {
        Self { certificate: format!("{domain}-agent-ca.pem"), key: format!("{domain}-agent-ca-key.pem") }
    }

    /// Returns the paths with the lowest unused number.
    pub(super) fn first_free(prefix: &str) -> anyhow::Result<Self> {
        let numbered = (0..NUMBER_MAX).map(|number| Self {
            certificate: format!("{prefix}-{number}.pem"),
            key: format!("{prefix}-{number}-key.pem"),
        });
        let is_free = |pair: &Self| !Path::new(&pair.certificate).exists() && !Path::new(&pair.key).exists();
        let mut free = numbered.filter(is_free);
        free.next()
            .with_context(|| format!("all {NUMBER_MAX} names {prefix}-<n>.pem are taken: clean up this directory"))
    }

    pub(super) fn read(&self) -> anyhow::Result<CertificateAndKey> {
        let read = |path: &str, flag: &str| {
            tribune_os::read_text_file(path, tribune_os::PEM_FILE_BYTES_MAX).with_context(|| {
                format!("Error reading {path}: create a CA here with `tribune tls ca create`, or pass -{flag}")
            })
        };
        Ok(CertificateAndKey { certificate: read(&self.certificate, "ca")?, key: read(&self.key, "key")? })
    }

    /// Writes both files. Fails instead of overwriting an existing one.
    pub(super) fn write(&self, pem: &CertificateAndKey) -> anyhow::Result<()> {
        write_new_file(&self.key, &pem.key, KEY_MODE)?;
        let written = write_new_file(&self.certificate, &pem.certificate, CERTIFICATE_MODE);
        if written.is_err() {
            // A leftover key would block the next attempt.
            let _removed = fs::remove_file(&self.key);
        }
        written
    }

    pub(super) fn saved_message(&self) -> String {
        format!("==> Saved {}\n==> Saved {}\n", self.certificate, self.key)
    }
}

fn write_new_file(path: &str, text: &str, mode: u32) -> anyhow::Result<()> {
    let create = || -> std::io::Result<()> {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    };
    create().with_context(|| format!("Error writing {path}"))
}
