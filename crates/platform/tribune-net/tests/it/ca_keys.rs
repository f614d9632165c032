//! CA keys as Consul and OpenSSL write them: SEC 1 and PKCS #1 instead of PKCS #8.
//!
//! Each file in `ca_keys/` has a key that exists only for this test, followed by its self-signed certificate.

use rustls::client::danger::ServerCertVerifier as _;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tribune_net::ca::{CertificateAndKey, CertificateHolder};
use tribune_trust_store::TrustedCertificates;

use crate::pki::issued;

#[test]
fn a_ca_of_every_key_type_issues_certificates_that_verify() {
    let files = [
        ("P-256", include_str!("ca_keys/p256.pem")),
        ("P-384", include_str!("ca_keys/p384.pem")),
        ("P-521", include_str!("ca_keys/p521.pem")),
        ("RSA", include_str!("ca_keys/rsa.pem")),
    ];
    for (key_type, file) in files {
        let (key, certificate) = file.split_at(file.find("-----BEGIN CERTIFICATE").unwrap());
        let ca = CertificateAndKey { certificate: certificate.to_owned(), key: key.to_owned() };
        let server = issued(&ca, CertificateHolder::Server, "dc1");

        let mut trusted = TrustedCertificates::default();
        trusted.add(vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()]);
        let leaf = CertificateDer::from_pem_slice(server.certificate.as_bytes()).unwrap();
        let name = ServerName::try_from("server.dc1.consul").unwrap();
        let verified = trusted.into_verifier().unwrap().verify_server_cert(&leaf, &[], &name, &[], UnixTime::now());
        assert!(verified.is_ok(), "{key_type}: {verified:?}");
    }
}
