//! The built-in CA: creates CA certificates and issues node certificates, in process and as PEM text. Storage is left
//! to the caller.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, NameConstraints, PKCS_ECDSA_P256_SHA256, SanType,
};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use tribune_core::DatacenterName;
use tribune_core::acl::AclId;
use x509_parser::pem::parse_x509_pem;

use crate::tls::identity;

/// Amount by which certificates are backdated, to tolerate clock skew.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

const DAY: Duration = Duration::from_secs(24 * 3600);

/// A certificate and its key, as PEM text.
#[derive(Clone, PartialEq, Eq)]
pub struct CertificateAndKey {
    /// The certificate.
    pub certificate: String,
    /// The certificate's private key.
    pub key: String,
}

impl std::fmt::Debug for CertificateAndKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertificateAndKey").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// An error creating a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthorityError {
    /// The CA certificate or key is unusable.
    #[error("invalid CA certificate or key: {0}; use the pair that `tribune tls ca create` wrote")]
    Ca(String),
    /// A name is not valid in a certificate.
    #[error("{0:?} is not a valid certificate name: use only letters, digits, dots and hyphens")]
    Name(String),
    /// The validity period is out of range.
    #[error("a certificate cannot be valid for {0} days: choose between 1 and {DAYS_MAX}")]
    Days(u32),
    /// Any other failure.
    #[error("failed to create certificate: {0}")]
    Failed(String),
}

/// Maximum validity period in days (100 years).
pub const DAYS_MAX: u32 = 36_500;

/// Parameters for a new CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaRequest {
    /// Validity period in days.
    pub days: u32,
    /// The domain of the names that it will sign.
    pub domain: String,
    /// The common name. By default, one is generated from the key.
    pub common_name: Option<String>,
    /// The cluster ID, included in the certificate as `spiffe://<id>.<domain>`.
    pub cluster_id: Option<String>,
    /// Domains that the CA may sign for, in addition to its own and `localhost`. `None` adds no name constraints.
    pub name_constraints: Option<Vec<String>>,
}

impl Default for CaRequest {
    fn default() -> Self {
        let domain = "consul".to_owned();
        Self { days: 1825, domain, common_name: None, cluster_id: None, name_constraints: None }
    }
}

/// The kind of subject that a certificate is issued to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateHolder {
    /// A server: `server.<dc>.<domain>`.
    Server,
    /// A client agent: `client.<dc>.<domain>`.
    Client,
    /// A CLI user: `cli.<dc>.<domain>`, which grants no node identity.
    Cli,
}

impl CertificateHolder {
    /// Returns the label used in certificate names and file names.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Client => "client",
            Self::Cli => "cli",
        }
    }
}

/// Parameters for a new certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateRequest {
    /// The kind of subject.
    pub holder: CertificateHolder,
    /// The datacenter of the holder.
    pub datacenter: DatacenterName,
    /// The domain.
    pub domain: String,
    /// Validity period in days.
    pub days: u32,
    /// The server's node name, if it should be included in the certificate.
    pub node: Option<String>,
    /// The record of the enrolled host that holds the certificate. The certificate ends with that record.
    pub host: Option<AclId>,
    /// Additional DNS names.
    pub dns_names: Vec<String>,
    /// Additional IP addresses.
    pub addresses: Vec<IpAddr>,
}

impl CertificateRequest {
    /// Creates a request with default names, valid for one year.
    pub fn new(holder: CertificateHolder, datacenter: DatacenterName, domain: &str) -> Self {
        Self {
            holder,
            datacenter,
            domain: domain.to_owned(),
            days: 365,
            node: None,
            host: None,
            dns_names: Vec::new(),
            addresses: Vec::new(),
        }
    }

    fn names(&self) -> Result<Vec<SanType>, AuthorityError> {
        let domain = identity::normalize_domain(&self.domain);
        let own = self.common_name();
        let mut dns = Vec::new();
        if let (Some(node), CertificateHolder::Server) = (&self.node, self.holder) {
            dns.push(format!("{node}.server.{}.{domain}", self.datacenter.as_str().to_lowercase()));
        }

        dns.push(own);
        if let Some(host) = &self.host {
            dns.push(identity::enrolled_host_name(host, &self.datacenter, &domain));
        }
        dns.push("localhost".to_owned());
        dns.extend(self.dns_names.iter().cloned());
        let mut names = dns.into_iter().map(dns_name).collect::<Result<Vec<_>, _>>()?;

        // CLI certificates get no loopback address.
        if self.holder != CertificateHolder::Cli {
            names.push(SanType::IpAddress(IpAddr::V4(Ipv4Addr::LOCALHOST)));
        }
        names.extend(self.addresses.iter().copied().map(SanType::IpAddress));
        Ok(names)
    }

    fn common_name(&self) -> String {
        let domain = identity::normalize_domain(&self.domain);
        format!("{}.{}.{domain}", self.holder.as_str(), self.datacenter.as_str().to_lowercase())
    }
}

/// Creates a self-signed CA.
pub fn create_ca(request: &CaRequest) -> Result<CertificateAndKey, AuthorityError> {
    let key = fresh_key()?;
    let certificate = authority_params(request, &key)?.self_signed(&key).map_err(generation_error)?;
    Ok(CertificateAndKey { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Returns the parameters of a CA certificate for `key`.
pub(crate) fn authority_params(request: &CaRequest, key: &KeyPair) -> Result<CertificateParams, AuthorityError> {
    let mut params = params_valid_for(request.days)?;
    let domain = identity::normalize_domain(&request.domain);
    // Make the name unique, so that the old and new CA are distinguishable during a rotation.
    let public_key = key.public_key_raw();
    let drawn = hex::encode(&public_key[public_key.len() - 6..]);
    let default_name = || format!("Tribune Agent CA {drawn}");
    let name = request.common_name.clone().unwrap_or_else(default_name);
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    if let Some(id) = &request.cluster_id {
        let name = format!("spiffe://{id}.{domain}");
        let refused = || AuthorityError::Name(name.clone());
        params.subject_alt_names.push(SanType::URI(name.clone().try_into().map_err(|_| refused())?));
    }

    if request.name_constraints.is_some() {
        let permitted_subtrees = permitted_names(request).into_iter().map(GeneralSubtree::DnsName).collect();
        params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    }
    Ok(params)
}

/// Returns the names that a CA with name constraints may sign for, each once.
pub(crate) fn permitted_names(request: &CaRequest) -> Vec<String> {
    let mut names = vec![identity::normalize_domain(&request.domain), "localhost".to_owned()];
    for name in request.name_constraints.iter().flatten().map(|name| identity::normalize_domain(name)) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// Issues a certificate signed by `ca`.
pub fn issue_certificate(
    ca: &CertificateAndKey,
    request: &CertificateRequest,
) -> Result<CertificateAndKey, AuthorityError> {
    let key = fresh_key()?;
    let certificate = node_params(request)?.signed_by(&key, &issuer(ca)?).map_err(generation_error)?;
    Ok(CertificateAndKey { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Returns the number of days for which a PEM certificate remains valid, rounded up.
pub fn days_left(certificate: &str) -> Result<u32, AuthorityError> {
    let wrong = |error: &dyn std::fmt::Display| AuthorityError::Ca(error.to_string());
    let (_, pem) = parse_x509_pem(certificate.as_bytes()).map_err(|error| wrong(&error))?;
    let left = pem.parse_x509().map_err(|error| wrong(&error))?.validity().time_to_expiration();
    let left = left.ok_or_else(|| wrong(&"the certificate has expired or is not valid yet"))?;
    Ok(u32::try_from(left.whole_days() + 1).unwrap_or(DAYS_MAX).min(DAYS_MAX))
}

/// Returns the parameters of a node or CLI certificate.
pub(crate) fn node_params(request: &CertificateRequest) -> Result<CertificateParams, AuthorityError> {
    let mut params = params_valid_for(request.days)?;
    params.distinguished_name.push(DnType::CommonName, request.common_name());
    params.subject_alt_names = request.names()?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    // Every node both accepts and opens connections.
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

pub(crate) fn issuer(ca: &CertificateAndKey) -> Result<Issuer<'static, KeyPair>, AuthorityError> {
    let wrong = |error: &dyn std::fmt::Display| AuthorityError::Ca(error.to_string());
    let (_, pem) = parse_x509_pem(ca.certificate.as_bytes()).map_err(|error| wrong(&error))?;
    // Unlike rcgen's reader, this skips other sections, such as the `EC PARAMETERS` that OpenSSL writes first.
    let key = PrivateKeyDer::from_pem_slice(ca.key.as_bytes()).map_err(|error| wrong(&error))?;
    let key = KeyPair::try_from(&key).map_err(|error| wrong(&error))?;
    let parsed = pem.parse_x509().map_err(|error| wrong(&error))?;
    if !parsed.is_ca() {
        return Err(wrong(&"the certificate is not a CA certificate"));
    }
    if parsed.public_key().subject_public_key.data.as_ref() != key.public_key_raw() {
        return Err(wrong(&"the key does not match the certificate"));
    }
    Issuer::from_ca_cert_pem(&ca.certificate, key).map_err(|error| wrong(&error))
}

/// Generates a new key. The certificate's serial number is derived from it.
pub(crate) fn fresh_key() -> Result<KeyPair, AuthorityError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(generation_error)
}

fn params_valid_for(days: u32) -> Result<CertificateParams, AuthorityError> {
    if !(1..=DAYS_MAX).contains(&days) {
        return Err(AuthorityError::Days(days));
    }
    let now = tribune_clock::now();
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.not_before = (now - CLOCK_TOLERANCE).into();
    params.not_after = (now + DAY * days).into();
    Ok(params)
}

fn dns_name(name: String) -> Result<SanType, AuthorityError> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | '*');
    let is_name = !name.is_empty() && name.len() <= 253 && name.chars().all(is_plain);
    let refused = || AuthorityError::Name(name.clone());
    if !is_name {
        return Err(refused());
    }
    Ok(SanType::DnsName(name.clone().try_into().map_err(|_| refused())?))
}

pub(crate) fn generation_error(error: rcgen::Error) -> AuthorityError {
    AuthorityError::Failed(error.to_string())
}
