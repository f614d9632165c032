//! Valid and invalid certificates for tests.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose, NameConstraints,
};
use tribune_core::DatacenterName;
use tribune_net::ca::{self, CaRequest, CertificateAndKey, CertificateHolder, CertificateRequest};
use tribune_net::{TlsCredentials, TlsError, TlsFiles};

pub(crate) const DAY: Duration = Duration::from_secs(24 * 3600);

pub(crate) fn dc(name: &str) -> DatacenterName {
    DatacenterName::new(name).unwrap()
}

/// Creates a federation's CA as the binary does.
pub(crate) fn ca() -> CertificateAndKey {
    ca::create_ca(&CaRequest::default()).unwrap()
}

/// Issues a certificate as the binary does.
pub(crate) fn issued(ca: &CertificateAndKey, holder: CertificateHolder, datacenter: &str) -> CertificateAndKey {
    ca::issue_certificate(ca, &CertificateRequest::new(holder, dc(datacenter), "consul")).unwrap()
}

pub(crate) fn server(ca: &CertificateAndKey, datacenter: &str) -> TlsCredentials {
    tls(ca, &issued(ca, CertificateHolder::Server, datacenter))
}

pub(crate) fn tls(ca: &CertificateAndKey, own: &CertificateAndKey) -> TlsCredentials {
    loaded(ca, own).unwrap()
}

pub(crate) fn loaded(ca: &CertificateAndKey, own: &CertificateAndKey) -> Result<TlsCredentials, TlsError> {
    from_pem(&ca.certificate, Some(own))
}

/// Certificates of CAs, and an own one, as a node loads them.
pub(crate) fn from_pem(authorities: &str, own: Option<&CertificateAndKey>) -> Result<TlsCredentials, TlsError> {
    with_files(authorities, own, |files| TlsCredentials::load(files, "consul"))
}

/// Replaces the credentials of a node.
pub(crate) fn replace(tls: &TlsCredentials, authorities: &str, own: &CertificateAndKey) {
    with_files(authorities, Some(own), |files| tls.reload(files)).unwrap();
}

fn with_files<T>(authorities: &str, own: Option<&CertificateAndKey>, load: impl FnOnce(&TlsFiles) -> T) -> T {
    let directory = tempfile::tempdir().unwrap();
    let written = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    load(&TlsFiles {
        ca_file: (!authorities.is_empty()).then(|| written("ca.pem", authorities)),
        cert_file: own.map(|own| written("cert.pem", &own.certificate)),
        key_file: own.map(|own| written("key.pem", &own.key)),
        ..TlsFiles::default()
    })
}

/// A certificate that the binary would not issue.
pub(crate) struct CustomCertificate {
    pub(crate) params: CertificateParams,
}

impl CustomCertificate {
    /// Returns a valid certificate with these DNS names.
    pub(crate) fn named(names: &[&str]) -> Self {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "odd");
        params.not_before = (SystemTime::now() - DAY).into();
        params.not_after = (SystemTime::now() + DAY).into();
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Self { params }
    }

    pub(crate) fn with(mut self, change: impl FnOnce(&mut CertificateParams)) -> Self {
        change(&mut self.params);
        self
    }

    pub(crate) fn signed_by(self, issuer: &CertifiedIssuer<'_, KeyPair>) -> CertificateAndKey {
        let key = KeyPair::generate().unwrap();
        let certificate = self.params.signed_by(&key, issuer).unwrap();
        CertificateAndKey { certificate: certificate.pem(), key: key.serialize_pem() }
    }

    pub(crate) fn self_signed(self) -> CertificateAndKey {
        let key = KeyPair::generate().unwrap();
        let certificate = self.params.self_signed(&key).unwrap();
        CertificateAndKey { certificate: certificate.pem(), key: key.serialize_pem() }
    }
}

/// Parameters of a CA.
pub(crate) fn ca_params(name: &str) -> CertificateParams {
    let mut params = CustomCertificate::named(&[]).params;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = Vec::new();
    params
}

/// Sets the validity period, relative to now.
pub(crate) fn with_time(mut params: CertificateParams, from: Duration, until: Duration) -> CertificateParams {
    params.not_before = (SystemTime::now() + from).into();
    params.not_after = (SystemTime::now() + until).into();
    params
}

pub(crate) fn confined_to(domains: &[&str]) -> NameConstraints {
    let permitted_subtrees = domains.iter().map(|it| GeneralSubtree::DnsName((*it).to_owned())).collect();
    NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() }
}

pub(crate) fn root(params: CertificateParams) -> CertifiedIssuer<'static, KeyPair> {
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}
