//! Recognizes the errors of webpki for which rustls has no variant of its own.

use rustls::CertificateError;

/// Returns whether a peer was rejected because its own certificate is marked as a CA. At that point webpki has checked
/// only its validity period.
pub fn is_ca_used_as_leaf(error: &CertificateError) -> bool {
    matches!(webpki_error(error), Some(webpki::Error::CaUsedAsEndEntity))
}

/// Returns whether a peer was rejected because its certificate was issued by one that is not a CA.
pub fn is_leaf_used_as_ca(error: &CertificateError) -> bool {
    matches!(webpki_error(error), Some(webpki::Error::EndEntityUsedAsCa))
}

fn webpki_error(error: &CertificateError) -> Option<&webpki::Error> {
    let CertificateError::Other(other) = error else { return None };
    other.0.downcast_ref()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
    use rustls::client::verify_server_cert_signed_by_trust_anchor;
    use rustls::pki_types::{CertificateDer, UnixTime};
    use rustls::server::ParsedCertificate;
    use rustls::{Error, OtherError, RootCertStore};

    use super::*;

    fn params(name: &str, is_ca: IsCa) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = is_ca;
        params
    }

    fn rejection(root: &CertificateDer<'static>, chain: &[CertificateDer<'_>]) -> CertificateError {
        let mut roots = RootCertStore::empty();
        roots.add(root.clone()).unwrap();
        let own = ParsedCertificate::try_from(&chain[0]).unwrap();
        let algorithms = crate::crypto_provider().signature_verification_algorithms.all;
        match verify_server_cert_signed_by_trust_anchor(&own, &roots, &chain[1..], UnixTime::now(), algorithms) {
            Err(Error::InvalidCertificate(error)) => error,
            other => panic!("{other:?}"),
        }
    }

    /// The downcast would fail silently if rustls moved to another version of webpki.
    #[test]
    fn the_errors_of_rustls_are_recognized() {
        let key = || KeyPair::generate().unwrap();
        let root = params("root", IsCa::Ca(BasicConstraints::Unconstrained));
        let root = CertifiedIssuer::self_signed(root, key()).unwrap();
        let server = CertifiedIssuer::signed_by(params("server", IsCa::ExplicitNoCa), key(), &root).unwrap();
        let agent = params("agent", IsCa::ExplicitNoCa).signed_by(&key(), &server).unwrap();

        let error = rejection(root.der(), std::slice::from_ref(root.der()));
        assert!(is_ca_used_as_leaf(&error) && !is_leaf_used_as_ca(&error), "{error:?}");
        let error = rejection(root.der(), &[agent.der().clone(), server.der().clone()]);
        assert!(is_leaf_used_as_ca(&error) && !is_ca_used_as_leaf(&error), "{error:?}");
    }

    #[test]
    fn another_error_with_the_same_text_is_not_recognized() {
        let with_text = |text: &str| CertificateError::Other(OtherError(Arc::new(std::io::Error::other(text))));
        assert!(!is_ca_used_as_leaf(&with_text("CaUsedAsEndEntity")));
        assert!(!is_leaf_used_as_ca(&with_text("EndEntityUsedAsCa")));
    }
}
