//! A CA that version 0.1 has imported from Consul. It may sign with an intermediate, which cannot be renewed here.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use x509_parser::pem::parse_x509_pem;

use super::AgentCa;
use crate::tls::ca_history::PREDECESSORS_MAX;
use crate::tls::identity;

/// What an imported CA has besides its root and its key. Certificates are PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ImportedChain {
    index: u64,
    /// The certificate of the key: the root or one of the intermediates.
    pub(super) signer: String,
    /// Oldest first.
    intermediates: Vec<String>,
}

impl AgentCa {
    /// Returns the index of Consul's snapshot that had this CA, or `None` for a generated one. The higher prevails.
    pub fn import_index(&self) -> Option<u64> {
        self.imported.as_ref().map(|chain| chain.index)
    }
}

impl ImportedChain {
    pub(super) fn signer_expiry(&self) -> Option<SystemTime> {
        parse_certificate(&self.signer).map(|(_, expiry)| expiry)
    }

    /// Returns the intermediates in DER, newest first. Some clients reject a chain that contains an expired one.
    pub(super) fn links(&self) -> Vec<Vec<u8>> {
        let parsed = self.intermediates.iter().rev().filter_map(|pem| parse_certificate(pem));
        let valid = parsed.filter(|(_, expiry)| *expiry > tribune_clock::now());
        valid.map(|(der, _)| der).take(PREDECESSORS_MAX).collect()
    }
}

/// Returns a certificate in DER, and its expiry.
fn parse_certificate(text: &str) -> Option<(Vec<u8>, SystemTime)> {
    let (_, pem) = parse_x509_pem(text.as_bytes()).ok()?;
    let seconds = pem.parse_x509().ok()?.validity().not_after.timestamp();
    Some((pem.contents, identity::system_time(seconds)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::client::danger::ServerCertVerifier as _;
    use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
    use tribune_core::DatacenterName;
    use tribune_trust_store::TrustedCertificates;

    use super::*;
    use crate::AgentKey;
    use crate::tls::ca::{self, CaRequest, CertificateAndKey, CertificateHolder, CertificateRequest};

    /// Returns a CA that signs with an intermediate of `root` that lasts `days`. Like Consul's, it has no subject.
    fn with_intermediate(root: &AgentCa, days: u32) -> AgentCa {
        let key = ca::fresh_key().unwrap();
        let mut params = ca::authority_params(&CaRequest { days, ..CaRequest::default() }, &key).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        let signer = params.signed_by(&key, &ca::issuer(&root.pem()).unwrap()).unwrap().pem();
        let stored = CertificateAndKey { certificate: root.certificate.clone(), key: key.serialize_pem() };
        let mut ca = AgentCa::new(root.id.clone(), stored);
        ca.imported = Some(Box::new(ImportedChain { index: 1, intermediates: vec![signer.clone()], signer }));
        ca
    }

    #[test]
    fn the_original_root_verifies_certificates_of_an_imported_intermediate() {
        let root = AgentCa::generate("a".to_owned()).unwrap();
        let imported = with_intermediate(&root, 365);
        assert_eq!(imported.certificate, root.certificate);
        assert!(imported.usable_until().unwrap() < root.usable_until().unwrap());

        let request = CertificateRequest::new(CertificateHolder::Client, DatacenterName::new("dc2").unwrap(), "consul");
        let public_key = AgentKey::generate().unwrap().public_key();
        let issued = imported.issue_for_node(&public_key, &request, Duration::from_secs(3600)).unwrap();
        let chain: Vec<_> = imported.chain_of(issued).into_iter().map(CertificateDer::from).collect();
        let mut roots = TrustedCertificates::default();
        roots.add([CertificateDer::from(root.certificate_der().unwrap())]);
        let name = ServerName::try_from("localhost").unwrap();
        roots.into_verifier().unwrap().verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now()).unwrap();
    }

    #[test]
    fn an_intermediate_that_is_about_to_expire_is_not_used() {
        let root = AgentCa::generate("a".to_owned()).unwrap();
        assert!(!with_intermediate(&root, 7).is_usable());
    }
}
