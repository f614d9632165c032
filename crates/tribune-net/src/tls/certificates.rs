//! Certificates in force: loaded from PEM files, shared by everything that speaks TLS, and swapped as one.
//!
//! [`TlsCredentials::reload`] reads all files again. Only when everything in them is valid are they used, and then by
//! everyone who holds a clone, from the next connection on; otherwise everything stays as it was.

mod pem_source;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, SupportedProtocolVersion};
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;
use tribune_core::DatacenterName;
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

use crate::tls::datacenter_rules::DatacenterRules;
use crate::tls::identity::{self, PeerIdentity};
use pem_source::PemSource;

/// Oldest version of TLS that is spoken. Nothing older than 1.2 is, whatever anybody asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TlsVersion {
    /// TLS 1.2 and 1.3.
    #[default]
    V1_2,
    /// TLS 1.3 only.
    V1_3,
}

static ONLY_1_3: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

impl TlsVersion {
    pub(crate) fn rustls_versions(self) -> &'static [&'static SupportedProtocolVersion] {
        match self {
            Self::V1_2 => rustls::ALL_VERSIONS,
            Self::V1_3 => ONLY_1_3,
        }
    }
}

/// The files that a configuration names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// Certificates of the CAs that vouch for others; several while one takes over from another.
    pub ca_file: Option<PathBuf>,
    /// A folder of such files.
    pub ca_path: Option<PathBuf>,
    /// Our own certificate, with those of CAs between it and the root behind it.
    pub cert_file: Option<PathBuf>,
    /// The key of our own certificate.
    pub key_file: Option<PathBuf>,
    /// Oldest version spoken.
    pub min_version: TlsVersion,
    /// The cipher suites that TLS 1.2 may use, by their IANA names; empty for all. A reload does not change them.
    pub cipher_suites: Vec<String>,
}

impl TlsFiles {
    /// Whether `cipher_suites` contains a suite that is implemented, without which only TLS 1.3 is spoken.
    pub fn allows_tls12(&self) -> bool {
        self.crypto_provider().cipher_suites.iter().any(|suite| suite.tls13().is_none())
    }

    /// As in Go, the suites of TLS 1.3 cannot be restricted.
    fn crypto_provider(&self) -> CryptoProvider {
        // Go also names the ChaCha20 suites without their hash.
        let is_listed = |name: &str| self.cipher_suites.iter().any(|it| it == name || format!("{it}_SHA256") == name);
        let mut provider = rustls::crypto::ring::default_provider();
        provider.cipher_suites.retain(|suite| {
            self.cipher_suites.is_empty() || suite.tls13().is_some() || suite.suite().as_str().is_some_and(is_listed)
        });
        provider
    }

    /// Fails when a certificate is named without its key, or a key without its certificate. Reads no file.
    pub fn check_pair(&self) -> Result<(), TlsError> {
        match (&self.cert_file, &self.key_file) {
            (Some(cert), None) => Err(TlsError::new("cert_file", cert, "needs its key: set key_file too")),
            (None, Some(key)) => Err(TlsError::new("key_file", key, "needs its certificate: set cert_file too")),
            _ => Ok(()),
        }
    }
}

/// Certificates or keys that cannot be used. The text names the key and the file, and says what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key} {}: {why}", path.display())]
pub struct TlsError {
    /// The key of the configuration.
    pub key: &'static str,
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it and what to do.
    pub why: String,
}

impl TlsError {
    pub(crate) fn new(key: &'static str, path: &Path, why: impl Into<String>) -> Self {
        Self { key, path: path.to_owned(), why: why.into() }
    }
}

/// The certificates in force. Clones share them: after [`TlsCredentials::reload`] all use the new ones.
#[derive(Clone)]
pub struct TlsCredentials(Arc<SharedCredentials>);

struct SharedCredentials {
    domain: String,
    provider: Arc<CryptoProvider>,
    current: ArcSwap<CertificateMaterial>,
    changes: watch::Sender<u64>,
    /// Held while others are made of those in force: two changes at once would undo one another.
    changing: Mutex<()>,
    rules: OnceLock<DatacenterRules>,
}

/// What was loaded at one time.
pub(crate) struct CertificateMaterial {
    /// Those who vouch for others.
    pub(crate) authorities: Vec<TrustedCa>,
    /// Our own certificate and its key.
    pub(crate) own_certificate: Option<Arc<CertifiedKey>>,
    /// Whether a server has given us our own certificate, and no file holds it.
    is_issued: bool,
    /// When our own certificate begins and ends.
    validity: Option<(SystemTime, SystemTime)>,
    /// The oldest version that is spoken.
    min_version: TlsVersion,
}

/// The certificate of a CA and the time in which it may vouch.
#[derive(Clone)]
pub(crate) struct TrustedCa {
    certificate: CertificateDer<'static>,
    valid_from: SystemTime,
    valid_until: SystemTime,
}

impl TlsCredentials {
    /// Loads the files. The domain is that of the names in certificates (`server.<dc>.<domain>`).
    pub fn load(files: &TlsFiles, domain: &str) -> Result<Self, TlsError> {
        let provider = Arc::new(files.crypto_provider());
        let material = CertificateMaterial::load(files, &provider)?;
        Ok(Self(Arc::new(SharedCredentials {
            domain: identity::normalize_domain(domain),
            provider,
            current: ArcSwap::from_pointee(material),
            changes: watch::Sender::new(0),
            changing: Mutex::new(()),
            rules: OnceLock::new(),
        })))
    }

    /// Reads the files, which may be others than before, and uses them from now on; connections that are open end in
    /// order and are made anew. When anything is wrong with a file, everything stays as it was.
    pub fn reload(&self, files: &TlsFiles) -> Result<(), TlsError> {
        let mut material = CertificateMaterial::load(files, &self.0.provider)?;
        let _changing = self.0.changing.lock();
        let current = self.0.current.load();
        if material.own_certificate.is_none() && current.is_issued {
            let (own_certificate, validity) = (current.own_certificate.clone(), current.validity);
            material = CertificateMaterial { own_certificate, validity, is_issued: true, ..material };
        }
        let missing = match &material {
            it if current.own_certificate.is_some() && it.own_certificate.is_none() => Some("cert_file"),
            it if it.authorities.is_empty() && !current.authorities.is_empty() => Some("ca_file"),
            _ => None,
        };
        if let Some(key) = missing {
            let why = "cannot be given up while the agent runs: others would be refused; restart it for that";
            return Err(TlsError::new(key, Path::new("(not set)"), why));
        }
        self.replace(material);
        Ok(())
    }

    fn replace(&self, material: CertificateMaterial) {
        self.0.current.store(Arc::new(material));
        self.0.changes.send_modify(|generation| *generation += 1);
    }

    /// Shows a certificate from now on that a server has given to this node.
    pub(crate) fn replace_issued(&self, own: CertifiedKey) -> Result<(), TlsError> {
        let source = PemSource::received("the certificate that a server gave");
        let (from, until, _) = parse_certificate(&source, &own.cert[0])?;
        let _changing = self.0.changing.lock();
        let current = self.0.current.load();
        self.replace(CertificateMaterial {
            authorities: current.authorities.clone(),
            own_certificate: Some(Arc::new(own)),
            is_issued: true,
            validity: Some((from, until)),
            min_version: current.min_version,
        });
        Ok(())
    }

    /// Says once what counts inside the datacenter of this node besides certificates that name a role.
    pub fn set_rules(&self, rules: DatacenterRules) {
        let _set_before = self.0.rules.set(rules);
    }

    pub(crate) fn rules(&self) -> Option<&DatacenterRules> {
        self.0.rules.get()
    }

    /// Whether a server has still to give this node its certificate.
    pub(crate) fn awaits_certificate(&self) -> bool {
        !self.has_certificate() && self.rules().is_some_and(|rules| rules.awaits_certificate)
    }

    /// When our own certificate ends.
    pub fn expiry(&self) -> Option<SystemTime> {
        self.0.current.load().validity.map(|(_, until)| until)
    }

    /// The certificate that is valid last, when it is not valid yet: the key of the configuration that names it, and from
    /// when on it is.
    pub fn valid_from(&self, now: SystemTime) -> Option<(&'static str, SystemTime)> {
        let material = self.0.current.load();
        let authorities = material.authorities.iter().map(|it| ("ca_file", it.valid_from));
        let own = material.validity.map(|(from, _)| ("cert_file", from));
        authorities.chain(own).filter(|(_, from)| *from > now).max_by_key(|(_, from)| *from)
    }

    /// Whether our own certificate names a role in any datacenter, and not only hosts.
    pub fn names_role(&self) -> bool {
        let own = self.own_certificate();
        own.is_some_and(|own| !identity::certificate_claims(&own.cert[0], self.domain()).is_empty())
    }

    /// The DNS names and addresses in our own certificate.
    pub fn own_host_names(&self) -> Vec<String> {
        let names = self.own_certificate().and_then(|own| identity::host_names(&own.cert[0]));
        names.map(|(names, _)| names).unwrap_or_default()
    }

    /// The certificates of the CAs.
    pub fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.0.current.load().authorities.iter().map(|it| it.certificate.clone()).collect()
    }

    /// Our own certificate with its key.
    pub fn own_certificate(&self) -> Option<Arc<CertifiedKey>> {
        self.0.current.load().own_certificate.clone()
    }

    /// Who our own certificate says we are; of several datacenters, whether we are of this one.
    pub fn identity(&self, datacenter: &DatacenterName) -> Option<PeerIdentity> {
        let material = self.0.current.load();
        let own = material.own_certificate.as_ref()?.cert.first()?;
        identity::single_identity(identity::certificate_claims(own, &self.0.domain), Some(datacenter))
    }

    /// Whether there is a certificate of our own to show.
    pub fn has_certificate(&self) -> bool {
        self.0.current.load().own_certificate.is_some()
    }

    /// Whether there is a CA, so that the certificates of others can be told from forged ones.
    pub fn has_authority(&self) -> bool {
        !self.0.current.load().authorities.is_empty()
    }

    /// The domain of the names in certificates, in lower case and without outer dots.
    pub fn domain(&self) -> &str {
        &self.0.domain
    }

    pub(crate) fn material(&self) -> Arc<CertificateMaterial> {
        self.0.current.load_full()
    }

    pub(crate) fn provider(&self) -> &Arc<CryptoProvider> {
        &self.0.provider
    }

    pub(crate) fn min_version(&self) -> TlsVersion {
        self.0.current.load().min_version
    }

    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }
}

impl fmt::Debug for TlsCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsCredentials").field("domain", &self.0.domain).finish_non_exhaustive()
    }
}

impl CertificateMaterial {
    fn load(files: &TlsFiles, provider: &CryptoProvider) -> Result<Self, TlsError> {
        let mut bundles = Vec::new();
        if let Some(path) = &files.ca_file {
            bundles.push(PemSource::read("ca_file", path)?);
        }
        if let Some(path) = &files.ca_path {
            bundles.extend(PemSource::read_folder("ca_path", path)?);
        }
        files.check_pair()?;
        let own = match (&files.cert_file, &files.key_file) {
            (Some(cert), Some(key)) => Some((PemSource::read("cert_file", cert)?, PemSource::read("key_file", key)?)),
            _ => None,
        };
        let (min_version, mut authorities) = (files.min_version, Vec::new());
        // The folder of a Linux distribution holds each three times, and every handshake goes through all.
        let mut seen = BTreeSet::new();
        for bundle in &bundles {
            let read = TrustedCa::read_bundle(bundle)?.into_iter();
            authorities.extend(read.filter(|authority| seen.insert(authority.certificate.to_vec())));
        }
        if let (Some(bundle), true) = (bundles.first(), authorities.is_empty()) {
            return Err(bundle.error("holds a certificate that is not one of a CA: name the CA's certificate"));
        }
        let Some((certificate, key)) = own else {
            return Ok(Self { authorities, own_certificate: None, is_issued: false, validity: None, min_version });
        };
        let chain = certificate.certificates()?;
        let (from, until, _) = parse_certificate(&certificate, &chain[0])?;
        let key = provider.key_provider.load_private_key(key.private_key()?).map_err(|_| {
            key.error(
                "holds a key that cannot be used: make an EC key (P-256 or P-384), or one for RSA of 2048 bits \
                                    or more",
            )
        })?;
        let own = CertifiedKey::new(chain, key);
        match own.keys_match() {
            Ok(()) | Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::Unknown)) => {}
            Err(rustls::Error::InconsistentKeys(_)) => {
                return Err(certificate.error(
                    "does not belong to the key in key_file: name the two of one pair, and \
                                              have this node's certificate before those of CAs",
                ));
            }
            Err(_) => {
                let why = "holds a certificate that is not of version 3 of X.509, and has no names: make one that bears those of \
                           its host (openssl x509 -extfile), or use `tribune tls cert create`";
                return Err(certificate.error(why));
            }
        }
        let (own_certificate, validity) = (Some(Arc::new(own)), Some((from, until)));
        Ok(Self { authorities, own_certificate, is_issued: false, validity, min_version })
    }

    /// Why there is no CA that may vouch at this time.
    pub(crate) fn explain_no_roots(&self, now: SystemTime) -> &'static str {
        match self.authorities.iter().any(|it| it.valid_from > now) {
            true => "the certificate in ca_file is not valid yet: the clock of this host is behind, set it",
            false => "no CA of ours is valid any more: renew the certificate in ca_file",
        }
    }

    /// The CAs that may vouch at this time: one whose own certificate has ended may not.
    pub(crate) fn roots(&self, now: SystemTime) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.valid_authorities(now).cloned());
        roots
    }

    pub(crate) fn valid_authorities(&self, now: SystemTime) -> impl Iterator<Item = &CertificateDer<'static>> {
        let valid = self.authorities.iter().filter(move |it| it.valid_from <= now && now <= it.valid_until);
        valid.map(|it| &it.certificate)
    }
}

impl TrustedCa {
    /// The CAs in a file. What else is in it, such as the certificate of a server before that of its CA, vouches for nobody.
    fn read_bundle(bundle: &PemSource) -> Result<Vec<Self>, TlsError> {
        let mut authorities = Vec::new();
        for certificate in bundle.certificates()? {
            let (valid_from, valid_until, is_authority) = parse_certificate(bundle, &certificate)?;
            if !is_authority {
                continue;
            }
            RootCertStore::empty()
                .add(certificate.clone())
                .map_err(|error| bundle.error(format!("holds a certificate that cannot be used: {error}")))?;
            authorities.push(Self { certificate, valid_from, valid_until });
        }
        Ok(authorities)
    }
}

/// From when and until when a certificate is valid, and whether it is one of a CA.
fn parse_certificate(
    pem: &PemSource,
    certificate: &CertificateDer<'_>,
) -> Result<(SystemTime, SystemTime, bool), TlsError> {
    let (_, x509) = parse_x509_certificate(certificate)
        .map_err(|error| pem.error(format!("holds something that is no X.509 certificate: {error}")))?;
    let from = identity::system_time(x509.validity().not_before.timestamp());
    let until = identity::system_time(x509.validity().not_after.timestamp());
    Ok((from, until, is_ca_certificate(&x509)))
}

/// Whether a certificate in `ca_file` is one of a CA. Version 1 knows no such mark, so there it is believed.
fn is_ca_certificate(x509: &X509Certificate<'_>) -> bool {
    match x509.basic_constraints() {
        Ok(Some(constraints)) => constraints.value.ca,
        Ok(None) => x509.version() != X509Version::V3,
        Err(_) => false,
    }
}
