//! Server certificate verification: the chain of trust, the validity period and the name.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, Error, SignatureScheme};

use crate::trusted_authority::{CertificateUse, is_trusted_authority};

/// Verifies servers against trusted certificates.
#[derive(Debug)]
pub struct ServerVerifier {
    pub(crate) chain: Arc<WebPkiServerVerifier>,
    pub(crate) trusted: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.chain.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now) {
            Err(refused) if is_trusted_authority(&refused, end_entity, CertificateUse::Server, &self.trusted) => {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
                Ok(ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, date_time_ymd};

    use super::*;
    use crate::TrustedCertificates;

    const NOW: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));

    /// Returns parameters like those of `openssl req -x509`: a host certificate that is marked as a CA.
    fn marked_params(name: &str) -> CertificateParams {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    fn self_signed(params: CertificateParams) -> CertifiedIssuer<'static, KeyPair> {
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    fn verify(trusted: &CertificateDer<'static>, shown: &CertificateDer<'_>, name: &'static str) -> Result<(), String> {
        let mut certificates = TrustedCertificates::default();
        assert_eq!(certificates.add([trusted.clone()]), 1);
        let verifier = certificates.into_verifier().unwrap();
        let name = ServerName::try_from(name).unwrap();
        let verified = verifier.verify_server_cert(shown, &[], &name, &[], NOW);
        verified.map(drop).map_err(|refused| refused.to_string())
    }

    #[test]
    fn trusted_self_signed_certificate_is_accepted() {
        let own = self_signed(marked_params("web.test"));
        assert_eq!(verify(own.der(), own.der(), "web.test"), Ok(()));
        let refused = verify(own.der(), own.der(), "other.test").unwrap_err();
        assert!(refused.contains("not valid for name"), "{refused}");
        let mut over = marked_params("web.test");
        over.not_after = date_time_ymd(2020, 1, 1);
        let ended = self_signed(over);
        let refused = verify(ended.der(), ended.der(), "web.test").unwrap_err();
        assert!(refused.contains("expired"), "{refused}");
        let untrusted = self_signed(marked_params("web.test"));
        assert!(verify(own.der(), untrusted.der(), "web.test").unwrap_err().contains("CaUsedAsEndEntity"));
    }

    #[test]
    fn issued_certificate_with_ca_flag_is_accepted() {
        let ca = self_signed(marked_params("ca.test"));
        let key = KeyPair::generate().unwrap();
        let issued = marked_params("web.test").signed_by(&key, &ca).unwrap();
        assert_eq!(verify(ca.der(), issued.der(), "web.test"), Ok(()));
        // Another CA of the same name has not signed it.
        let same_name_ca = self_signed(marked_params("ca.test"));
        assert!(verify(same_name_ca.der(), issued.der(), "web.test").is_err());
    }
}
