//! The active TLS certificates: loaded from PEM files, shared by all TLS users, and replaced atomically.
//!
//! [`TlsCredentials::reload`] rereads all files. If they are all valid, every clone uses them from the next connection
//! on. Otherwise nothing changes.

mod bundle;
mod pem_source;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, SupportedProtocolVersion};
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;
use tribune_core::DatacenterName;
use tribune_trust_store::crypto_provider;
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

use crate::tls::ca_history::CaHistory;
use crate::tls::datacenter_rules::DatacenterRules;
use crate::tls::federation_trust::FederationTrust;
use crate::tls::identity::{self, PeerIdentity};
use pem_source::PemSource;

pub use bundle::CertificateBundle;

/// The minimum TLS version. Versions before 1.2 are never supported.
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

/// TLS files and options from the configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// Trusted CA certificates. May contain several during a CA rotation.
    pub ca_file: Option<PathBuf>,
    /// A directory of CA certificate files.
    pub ca_path: Option<PathBuf>,
    /// This node's certificate, followed by any intermediate CAs.
    pub cert_file: Option<PathBuf>,
    /// The private key of this node's certificate.
    pub key_file: Option<PathBuf>,
    /// The minimum TLS version.
    pub min_version: TlsVersion,
    /// The cipher suites that TLS 1.2 may use, by their IANA names; empty for all. A reload does not change them.
    pub cipher_suites: Vec<String>,
}

impl TlsFiles {
    /// Returns whether `cipher_suites` includes an implemented TLS 1.2 suite. If not, only TLS 1.3 is available.
    pub fn allows_tls12(&self) -> bool {
        self.crypto_provider().cipher_suites.iter().any(|suite| suite.tls13().is_none())
    }

    /// As in Go, the suites of TLS 1.3 cannot be restricted.
    fn crypto_provider(&self) -> CryptoProvider {
        // Go also names the ChaCha20 suites without their hash.
        let is_listed = |name: &str| self.cipher_suites.iter().any(|it| it == name || format!("{it}_SHA256") == name);
        let mut provider = Arc::unwrap_or_clone(crypto_provider());
        provider.cipher_suites.retain(|suite| {
            self.cipher_suites.is_empty() || suite.tls13().is_some() || suite.suite().as_str().is_some_and(is_listed)
        });
        provider
    }

    /// Fails if only one of certificate and key is set. Does not read any file.
    pub fn check_pair(&self) -> Result<(), TlsError> {
        match (&self.cert_file, &self.key_file) {
            (Some(cert), None) => Err(TlsError::new("cert_file", cert, "requires a key: also set key_file")),
            (None, Some(key)) => Err(TlsError::new("key_file", key, "requires a certificate: also set cert_file")),
            _ => Ok(()),
        }
    }
}

/// An unusable certificate or key. The message names the configuration key, the file, and a remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key} {}: {reason}", path.display())]
pub struct TlsError {
    /// The configuration key.
    pub key: &'static str,
    /// The file.
    pub path: PathBuf,
    /// The problem and its remedy.
    pub reason: String,
}

impl TlsError {
    pub(crate) fn new(key: &'static str, path: &Path, reason: impl Into<String>) -> Self {
        Self { key, path: path.to_owned(), reason: reason.into() }
    }
}

/// The active certificates. Clones share them, so [`TlsCredentials::reload`] affects all clones.
#[derive(Clone)]
pub struct TlsCredentials(Arc<SharedCredentials>);

struct SharedCredentials {
    domain: String,
    provider: Arc<CryptoProvider>,
    current: ArcSwap<CertificateMaterial>,
    changes: watch::Sender<u64>,
    /// Signals that a chain which has verified may no longer do so.
    trust_changes: watch::Sender<()>,
    /// Serializes read-modify-write updates of `current`, so that concurrent ones are not lost.
    changing: Mutex<()>,
    /// Replaces the configured roots of the built-in CA, also after a reload.
    rotated_ca: Mutex<Option<CaHistory>>,
    rules: OnceLock<DatacenterRules>,
    federation: ArcSwap<FederationTrust>,
}

/// One immutable set of loaded certificates.
#[derive(Clone, Default)]
pub(crate) struct CertificateMaterial {
    /// The trusted CAs.
    pub(crate) authorities: Vec<TrustedCa>,
    /// This node's certificate and key.
    pub(crate) own_certificate: Option<Arc<CertifiedKey>>,
    /// Whether this node's certificate was issued by a server rather than loaded from a file.
    is_issued: bool,
    /// The validity period of this node's certificate.
    validity: Option<(SystemTime, SystemTime)>,
    /// The minimum TLS version.
    min_version: TlsVersion,
}

/// A CA certificate and its validity period.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct TrustedCa {
    certificate: CertificateDer<'static>,
    valid_from: SystemTime,
    valid_until: SystemTime,
}

/// The validity period of a certificate, and whether it is a CA.
struct CertificateFacts {
    valid_from: SystemTime,
    valid_until: SystemTime,
    is_authority: bool,
}

impl TlsCredentials {
    /// Loads the files. `domain` is the suffix of names in certificates (`server.<dc>.<domain>`).
    pub fn load(files: &TlsFiles, domain: &str) -> Result<Self, TlsError> {
        let provider = Arc::new(files.crypto_provider());
        let material = CertificateMaterial::load(files, &provider)?;
        Ok(Self::new(material, provider, domain))
    }

    /// Creates credentials that trust these CA certificates (DER) and have no certificate of their own.
    pub fn trusting(authorities: &[Vec<u8>], domain: &str) -> Result<Self, TlsError> {
        let source = PemSource::received("the datacenter's CA");
        let certificates = authorities.iter().cloned().map(CertificateDer::from).collect();
        let authorities = TrustedCa::select(&source, certificates)?;
        let material = CertificateMaterial { authorities, ..CertificateMaterial::default() };
        Ok(Self::new(material, Arc::new(TlsFiles::default().crypto_provider()), domain))
    }

    fn new(material: CertificateMaterial, provider: Arc<CryptoProvider>, domain: &str) -> Self {
        Self(Arc::new(SharedCredentials {
            domain: identity::normalize_domain(domain),
            provider,
            current: ArcSwap::from_pointee(material),
            changes: watch::Sender::new(0),
            trust_changes: watch::Sender::new(()),
            changing: Mutex::new(()),
            rotated_ca: Mutex::new(None),
            rules: OnceLock::new(),
            federation: ArcSwap::default(),
        }))
    }

    /// Loads the files, whose paths may have changed, and activates them. If their contents have changed, open
    /// connections close gracefully and are reestablished, or are aborted if their peer is no longer trusted. If any
    /// file is invalid, nothing changes.
    pub fn reload(&self, files: &TlsFiles) -> Result<(), TlsError> {
        let mut material = CertificateMaterial::load(files, &self.0.provider)?;
        let _changing = self.0.changing.lock();
        let rotated_ca = self.0.rotated_ca.lock().clone();
        if let Some(history) = rotated_ca {
            material.follow_ca(&history)?;
        }
        let current = self.0.current.load();
        if material.own_certificate.is_none() && current.is_issued {
            let own_certificate = current.own_certificate.clone();
            let validity = current.validity;
            material = CertificateMaterial { own_certificate, validity, is_issued: true, ..material };
        }

        let missing = match &material {
            it if current.own_certificate.is_some() && it.own_certificate.is_none() => Some("cert_file"),
            it if it.authorities.is_empty() && !current.authorities.is_empty() => Some("ca_file"),
            _ => None,
        };
        if let Some(key) = missing {
            let reason = "cannot be removed by a reload, because peers would be rejected; restart the agent instead";
            return Err(TlsError::new(key, Path::new("(not set)"), reason));
        }
        // Closing an idle connection fails a request that its client is just sending.
        if material.differs_from(&current) {
            self.replace(material);
        }
        Ok(())
    }

    /// Trusts the current roots of a rotated CA in place of its configured ones, and aborts the connections that rely
    /// on a retired one. Other CAs stay, and a CA that is not configured is not added.
    pub fn follow_ca(&self, history: &CaHistory) -> Result<(), TlsError> {
        let _changing = self.0.changing.lock();
        let mut material = CertificateMaterial::clone(&self.0.current.load());
        material.follow_ca(history)?;
        *self.0.rotated_ca.lock() = Some(history.clone());
        self.0.current.store(Arc::new(material));
        self.verify_peers_again();
        Ok(())
    }

    fn replace(&self, material: CertificateMaterial) {
        self.0.current.store(Arc::new(material));
        self.0.changes.send_modify(|generation| *generation += 1);
        self.verify_peers_again();
    }

    /// Makes each connection verify its peer again, and abort if that fails.
    pub(crate) fn verify_peers_again(&self) {
        self.0.trust_changes.send_replace(());
    }

    /// Activates a certificate that was issued to this node. Outgoing requests move to new connections. Incoming
    /// connections stay, because their peers replace them before the previous certificate expires. If the CA has
    /// changed, they close gracefully, because the previous one is about to be withdrawn.
    pub(crate) fn replace_issued(&self, own: CertifiedKey) -> Result<(), TlsError> {
        let source = PemSource::received("the server-issued certificate");
        let CertificateFacts { valid_from, valid_until, .. } = parse_certificate(&source, &own.cert[0])?;
        let _changing = self.0.changing.lock();
        let current = self.0.current.load();
        let has_new_issuer = current.own_certificate.as_ref().is_some_and(|old| issuer_name(old) != issuer_name(&own));
        let material = CertificateMaterial {
            authorities: current.authorities.clone(),
            own_certificate: Some(Arc::new(own)),
            is_issued: true,
            validity: Some((valid_from, valid_until)),
            min_version: current.min_version,
        };
        if has_new_issuer {
            self.replace(material);
        } else {
            self.0.current.store(Arc::new(material));
        }
        Ok(())
    }

    /// Sets the rules for identifying nodes of the local datacenter whose certificates name no role. Only the first
    /// call has an effect.
    pub fn set_rules(&self, rules: DatacenterRules) {
        let _set_before = self.0.rules.set(rules);
    }

    pub(crate) fn rules(&self) -> Option<&DatacenterRules> {
        self.0.rules.get()
    }

    /// Returns whether this node is still waiting for a server to issue its certificate.
    pub(crate) fn awaits_certificate(&self) -> bool {
        !self.has_certificate() && self.rules().is_some_and(|rules| rules.awaits_certificate)
    }

    /// Returns the expiry time of this node's certificate.
    pub fn expiry(&self) -> Option<SystemTime> {
        self.0.current.load().validity.map(|(_, until)| until)
    }

    /// If any certificate is not yet valid, returns the configuration key and start time of the one that becomes valid
    /// last.
    pub fn valid_from(&self, now: SystemTime) -> Option<(&'static str, SystemTime)> {
        let material = self.0.current.load();
        let authorities = material.authorities.iter().map(|it| ("ca_file", it.valid_from));
        let own = material.validity.map(|(from, _)| ("cert_file", from));
        authorities.chain(own).filter(|(_, from)| *from > now).max_by_key(|(_, from)| *from)
    }

    /// Returns whether this node's certificate names roles in more than one datacenter.
    pub fn names_several_datacenters(&self) -> bool {
        let claims = self.own_certificate().map(|own| identity::certificate_claims(&own.cert[0], self.domain()));
        claims.is_some_and(|claims| claims.iter().any(|claim| claim.datacenter != claims[0].datacenter))
    }

    /// Returns the DNS names and IP addresses in this node's certificate.
    pub fn own_host_names(&self) -> Vec<String> {
        let names = self.own_certificate().and_then(|own| identity::host_names(&own.cert[0]));
        names.map(|(names, _)| names).unwrap_or_default()
    }

    /// Returns the trusted CA certificates.
    pub fn authorities(&self) -> Vec<CertificateDer<'static>> {
        self.0.current.load().authorities.iter().map(|it| it.certificate.clone()).collect()
    }

    /// Returns the trusted CA certificates, in DER.
    pub fn authority_certificates(&self) -> Vec<Vec<u8>> {
        self.0.current.load().authorities.iter().map(|it| it.certificate.to_vec()).collect()
    }

    pub(crate) fn federation_trust(&self) -> Arc<FederationTrust> {
        self.0.federation.load_full()
    }

    pub(crate) fn store_federation_trust(&self, trust: Arc<FederationTrust>) {
        self.0.federation.store(trust);
    }

    /// Returns this node's certificate and key.
    pub fn own_certificate(&self) -> Option<Arc<CertifiedKey>> {
        self.0.current.load().own_certificate.clone()
    }

    /// Returns the identity that this node's certificate grants in `datacenter`.
    pub fn identity(&self, datacenter: &DatacenterName) -> Option<PeerIdentity> {
        let material = self.0.current.load();
        let own = material.own_certificate.as_ref()?.cert.first()?;
        identity::single_identity(identity::certificate_claims(own, &self.0.domain), Some(datacenter))
    }

    /// Returns whether this node has a certificate.
    pub fn has_certificate(&self) -> bool {
        self.0.current.load().own_certificate.is_some()
    }

    /// Returns whether there is a CA to verify peers against.
    pub fn has_authority(&self) -> bool {
        !self.0.current.load().authorities.is_empty()
    }

    /// Returns the domain of names in certificates, lowercase and without leading or trailing dots.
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

    pub(crate) fn trust_changes(&self) -> watch::Receiver<()> {
        self.0.trust_changes.subscribe()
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
    fn differs_from(&self, other: &Self) -> bool {
        // The certificate determines the key and the validity.
        let Self { authorities, own_certificate, is_issued, validity: _, min_version } = self;
        *authorities != other.authorities
            || own_certificate.as_ref().map(|own| &own.cert) != other.own_certificate.as_ref().map(|own| &own.cert)
            || *is_issued != other.is_issued
            || *min_version != other.min_version
    }

    fn load(files: &TlsFiles, provider: &CryptoProvider) -> Result<Self, TlsError> {
        let mut bundles = Vec::new();
        if let Some(path) = &files.ca_file {
            bundles.push(PemSource::read("ca_file", path)?);
        }
        if let Some(path) = &files.ca_path {
            bundles.extend(PemSource::read_directory("ca_path", path)?);
        }

        files.check_pair()?;
        let own = match (&files.cert_file, &files.key_file) {
            (Some(cert), Some(key)) => Some((PemSource::read("cert_file", cert)?, PemSource::read("key_file", key)?)),
            _ => None,
        };
        let min_version = files.min_version;
        let mut authorities = Vec::new();

        // Deduplicate: a Linux distribution's CA directory contains each CA three times, and every handshake iterates
        // over all.
        let mut seen = BTreeSet::new();
        for bundle in &bundles {
            let read = TrustedCa::read_bundle(bundle)?.into_iter();
            authorities.extend(read.filter(|authority| seen.insert(authority.certificate.to_vec())));
        }

        if let Some(bundle) = bundles.first()
            && authorities.is_empty()
        {
            return Err(bundle.error("contains no CA certificate: specify the CA's certificate"));
        }

        let Some((certificate, key)) = own else {
            return Ok(Self { authorities, own_certificate: None, is_issued: false, validity: None, min_version });
        };
        let chain = certificate.certificates()?;
        let CertificateFacts { valid_from, valid_until, .. } = parse_certificate(&certificate, &chain[0])?;

        let loaded = provider.key_provider.load_private_key(key.private_key()?);
        let advice = "use an EC key (P-256, P-384 or P-521) or an RSA key of at least 2048 bits";
        let key = loaded.map_err(|_| key.error(format!("contains an unsupported key: {advice}")))?;
        let own = CertifiedKey::new(chain, key);
        match own.keys_match() {
            Ok(()) | Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::Unknown)) => {}
            Err(rustls::Error::InconsistentKeys(_)) => {
                return Err(certificate.error(
                    "does not match the key in key_file: use a matching pair, and put this node's certificate \
                     before any CA certificates",
                ));
            }
            Err(_) => {
                let reason = "contains a certificate that is not X.509 version 3 and has no names: create one with the \
                     host's names (openssl x509 -extfile), or use `tribune tls cert create`";
                return Err(certificate.error(reason));
            }
        }

        let own_certificate = Some(Arc::new(own));
        let validity = Some((valid_from, valid_until));
        Ok(Self { authorities, own_certificate, is_issued: false, validity, min_version })
    }

    fn follow_ca(&mut self, history: &CaHistory) -> Result<(), TlsError> {
        let configured = self.authorities.len();
        self.authorities.retain(|authority| !history.includes(&authority.certificate));
        if self.authorities.len() < configured {
            let roots = history.trusted_roots().into_iter().map(CertificateDer::from).collect();
            self.authorities.extend(TrustedCa::select(&PemSource::received("the datacenter's CA"), roots)?);
        }
        Ok(())
    }

    /// Explains why no CA is currently valid.
    pub(crate) fn explain_no_roots(&self, now: SystemTime) -> &'static str {
        if self.authorities.iter().any(|it| it.valid_from > now) {
            "the certificate in ca_file is not valid yet: correct this host's clock, which is behind"
        } else {
            "all trusted CAs have expired: renew the certificate in ca_file"
        }
    }

    /// Returns the time until the next CA expires. The last second of its validity is inclusive.
    pub(crate) fn next_authority_expiry(&self, now: SystemTime) -> Option<Duration> {
        let ends = self.authorities.iter().map(|authority| authority.valid_until + Duration::from_secs(1));
        ends.filter_map(|end| end.duration_since(now).ok()).min()
    }

    /// Returns the CAs whose certificates are valid at `now`.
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
    /// Reads the CAs in a file. Other certificates, such as a server certificate preceding its CA, are ignored.
    fn read_bundle(bundle: &PemSource) -> Result<Vec<Self>, TlsError> {
        Self::select(bundle, bundle.certificates()?)
    }

    fn select(bundle: &PemSource, certificates: Vec<CertificateDer<'static>>) -> Result<Vec<Self>, TlsError> {
        let mut authorities = Vec::new();
        for certificate in certificates {
            let CertificateFacts { valid_from, valid_until, is_authority } = parse_certificate(bundle, &certificate)?;
            if !is_authority {
                continue;
            }
            RootCertStore::empty()
                .add(certificate.clone())
                .map_err(|error| bundle.error(format!("contains an unusable certificate: {error}")))?;
            authorities.push(Self { certificate, valid_from, valid_until });
        }
        Ok(authorities)
    }
}

fn issuer_name(own: &CertifiedKey) -> Option<Vec<u8>> {
    let (_, parsed) = parse_x509_certificate(own.cert.first()?).ok()?;
    Some(parsed.issuer().as_raw().to_vec())
}

/// Returns a certificate's validity period and whether it is a CA.
fn parse_certificate(pem: &PemSource, certificate: &CertificateDer<'_>) -> Result<CertificateFacts, TlsError> {
    let (_, x509) = parse_x509_certificate(certificate)
        .map_err(|error| pem.error(format!("contains an invalid X.509 certificate: {error}")))?;
    let valid_from = identity::system_time(x509.validity().not_before.timestamp());
    let valid_until = identity::system_time(x509.validity().not_after.timestamp());
    Ok(CertificateFacts { valid_from, valid_until, is_authority: is_ca_certificate(&x509) })
}

/// Returns whether a certificate in `ca_file` is a CA. X.509 version 1 has no CA flag, so such certificates are
/// accepted.
fn is_ca_certificate(x509: &X509Certificate<'_>) -> bool {
    match x509.basic_constraints() {
        Ok(Some(constraints)) => constraints.value.ca,
        Ok(None) => x509.version() != X509Version::V3,
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reload_that_changes_something_closes_connections() {
        let tls = TlsCredentials::load(&TlsFiles::default(), "consul").unwrap();
        let changes = tls.changes();
        tls.reload(&TlsFiles::default()).unwrap();
        assert!(!changes.has_changed().unwrap());
        tls.reload(&TlsFiles { min_version: TlsVersion::V1_3, ..TlsFiles::default() }).unwrap();
        assert!(changes.has_changed().unwrap());
    }
}
