//! Support for server and client certificates that are marked as CA certificates. Many tools, such as `openssl req
//! -x509`, mark every certificate that way.

use rustls::Error;
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::parse_x509_certificate;

use crate::chain_error::is_ca_used_as_leaf;

/// The role of the peer that presents a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateUse {
    /// A server.
    Server,
    /// A client.
    Client,
}

/// Returns whether a certificate that was rejected for being a CA certificate should be accepted anyway, because it is
/// trusted itself or signed by a trusted one. Its holder could issue itself an acceptable certificate for the same
/// names.
pub fn is_trusted_authority<'a>(
    refused: &Error,
    certificate: &CertificateDer<'_>,
    shown_by: CertificateUse,
    trusted: impl IntoIterator<Item = &'a CertificateDer<'static>>,
) -> bool {
    if !matches!(refused, Error::InvalidCertificate(reason) if is_ca_used_as_leaf(reason)) {
        return false;
    }
    let Ok((_, parsed)) = parse_x509_certificate(certificate) else { return false };
    let is_for_this = match (parsed.extended_key_usage(), shown_by) {
        (Ok(None), _) => true,
        (Ok(Some(usage)), CertificateUse::Server) => usage.value.any || usage.value.server_auth,
        (Ok(Some(usage)), CertificateUse::Client) => usage.value.any || usage.value.client_auth,
        (Err(_), _) => false,
    };
    is_for_this && trusted.into_iter().any(|trusted| trusted == certificate || has_signed(trusted, &parsed))
}

fn has_signed(authority: &CertificateDer<'_>, certificate: &X509Certificate<'_>) -> bool {
    let Ok((_, authority)) = parse_x509_certificate(authority) else { return false };
    let is_weak = [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&certificate.signature_algorithm.algorithm);
    authority.subject().as_raw() == certificate.issuer().as_raw()
        && authority.is_ca()
        // Name constraints are enforced only for ordinary certificates.
        && matches!(authority.name_constraints(), Ok(None))
        && !is_weak
        && certificate.verify_signature(Some(authority.public_key())).is_ok()
}
