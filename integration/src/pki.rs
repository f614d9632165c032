//! A throwaway certificate authority for one test, created with the tested binary's own commands.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::{Result, bail};
use rcgen::{CertificateParams, Issuer, KeyPair};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::program::Program;

/// The files that `tls ca create` writes.
const CERTIFICATE: &str = "consul-agent-ca.pem";
const KEY: &str = "consul-agent-ca-key.pem";

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A CA and all certificates that it issued, deleted on drop.
pub struct CertificateAuthority {
    program: Program,
    dir: TempDir,
    issued: AtomicU32,
}

/// The paths of a certificate, its key and the CA certificate that verifies it.
#[derive(Debug, Clone)]
pub struct CertificateFiles {
    /// The CA certificate.
    pub authority: PathBuf,
    /// The certificate.
    pub certificate: PathBuf,
    /// Path of the certificate's private key.
    pub key: PathBuf,
}

impl CertificateAuthority {
    /// Runs `tls ca create`.
    pub fn create(program: &Program) -> Result<Self> {
        let dir = TempDir::with_prefix("tribune-pki-")?;
        run(program, dir.path(), &["tls", "ca", "create"])?;
        Ok(Self { program: program.clone(), dir, issued: AtomicU32::new(0) })
    }

    /// Runs `tls cert create -server`.
    pub fn server(&self, datacenter: &str) -> Result<CertificateFiles> {
        self.issue("server", datacenter)
    }

    /// Runs `tls cert create -client`.
    pub fn client(&self, datacenter: &str) -> Result<CertificateFiles> {
        self.issue("client", datacenter)
    }

    /// Issues an otherwise valid certificate that expired an hour ago.
    pub fn expired(&self, role: &str, datacenter: &str) -> Result<CertificateFiles> {
        let now = SystemTime::now();
        self.issue_for(role, datacenter, [now - DAY, now - HOUR])
    }

    /// Issues a certificate that expires after `span`.
    pub fn issue_expiring_in(&self, span: Duration, role: &str, datacenter: &str) -> Result<CertificateFiles> {
        let now = SystemTime::now();
        self.issue_for(role, datacenter, [now - DAY, now + span])
    }

    /// Issues an otherwise valid certificate whose validity starts tomorrow.
    pub fn not_yet(&self, role: &str, datacenter: &str) -> Result<CertificateFiles> {
        let now = SystemTime::now();
        self.issue_for(role, datacenter, [now + DAY, now + 2 * DAY])
    }

    /// Issues a certificate with a custom validity period, which the binary's own command cannot do.
    fn issue_for(&self, role: &str, datacenter: &str, [from, to]: [SystemTime; 2]) -> Result<CertificateFiles> {
        let number = self.issued.fetch_add(1, Ordering::Relaxed);
        let stem = self.dir.path().join(format!("{number}-{datacenter}-{role}"));
        let authority = self.dir.path().join(CERTIFICATE);
        let key = self.dir.path().join(KEY);
        let signer = KeyPair::from_pem(&fs::read_to_string(key)?)?;
        let issuer = Issuer::from_ca_cert_pem(&fs::read_to_string(&authority)?, signer)?;
        let mut params = CertificateParams::new(vec![format!("{role}.{datacenter}.consul")])?;
        params.not_before = from.into();
        params.not_after = to.into();
        params.use_authority_key_identifier_extension = true;

        let own = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let identity = CertificateFiles {
            authority,
            certificate: stem.with_extension("pem"),
            key: stem.with_extension("key.pem"),
        };
        fs::write(&identity.certificate, params.signed_by(&own, &issuer)?.pem())?;
        fs::write(&identity.key, own.serialize_pem())?;
        Ok(identity)
    }

    fn issue(&self, role: &str, datacenter: &str) -> Result<CertificateFiles> {
        let number = self.issued.fetch_add(1, Ordering::Relaxed);
        let dir = self.dir.path().join(number.to_string());
        fs::create_dir(&dir)?;
        let authority = self.dir.path().join(CERTIFICATE);
        let key = self.dir.path().join(KEY);
        let role_flag = format!("-{role}");
        let dc_flag = format!("-dc={datacenter}");
        let ca_flag = format!("-ca={}", authority.display());
        let key_flag = format!("-key={}", key.display());
        run(&self.program, &dir, &["tls", "cert", "create", &role_flag, &dc_flag, &ca_flag, &key_flag])?;

        let stem = format!("{datacenter}-{role}-consul-0");
        Ok(CertificateFiles {
            authority,
            certificate: dir.join(format!("{stem}.pem")),
            key: dir.join(format!("{stem}-key.pem")),
        })
    }
}

impl CertificateFiles {
    /// Returns the agent configuration that presents this certificate and requires mTLS.
    pub fn configuration(&self) -> Value {
        json!({
            "ca_file": self.authority, "cert_file": self.certificate, "key_file": self.key,
            "verify_incoming": true, "verify_outgoing": true, "verify_server_hostname": true,
        })
    }
}

fn run(program: &Program, dir: &Path, arguments: &[&str]) -> Result<()> {
    let output = Command::new(program.path()?).args(arguments).current_dir(dir).output()?;
    if !output.status.success() {
        let out = String::from_utf8_lossy(&output.stdout);
        let error = String::from_utf8_lossy(&output.stderr);
        bail!("`{}` failed ({}): {out}{error}", arguments.join(" "), output.status);
    }
    Ok(())
}

/// Returns a certificate in PEM that `key` has signed for itself, with any names.
pub fn sign_for_itself(key: &str, common_name: &str, names: &[&str]) -> Result<String> {
    let mut params = CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>())?;
    params.distinguished_name.push(rcgen::DnType::CommonName, common_name);
    Ok(params.self_signed(&KeyPair::from_pem(key)?)?.pem())
}
