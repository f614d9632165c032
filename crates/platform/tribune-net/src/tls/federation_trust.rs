//! The CAs of other datacenters. Each is trusted only for the name that it is recorded under.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use pem::{EncodeConfig, LineEnding, Pem};
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use sha2::{Digest, Sha256};
use tribune_core::DatacenterName;

use crate::tls::certificates::TlsCredentials;

/// What a server trusts on its WAN port besides the configured CAs.
#[derive(Default)]
pub(crate) struct FederationTrust {
    datacenters: BTreeMap<DatacenterName, Vec<Vec<u8>>>,
    enrollment_end: Option<SystemTime>,
}

impl FederationTrust {
    pub(crate) fn add_roots_of(&self, datacenter: &DatacenterName, roots: &mut RootCertStore) {
        let certificates = self.datacenters.get(datacenter).into_iter().flatten();
        roots.add_parsable_certificates(certificates.map(|der| CertificateDer::from(der.as_slice())));
    }

    /// Returns whether a datacenter may connect without a certificate, to present its invitation.
    pub(crate) fn expects_enrollment(&self) -> bool {
        self.enrollment_end.is_some_and(|end| tribune_clock::now() < end)
    }
}

impl TlsCredentials {
    /// Sets the CA certificates (DER) of other datacenters, and the time until which a port for servers accepts
    /// connections without a certificate. Connections that rely on a CA which is no longer listed are aborted. Calls
    /// must not overlap.
    pub fn set_federation_trust(
        &self,
        authorities: BTreeMap<DatacenterName, Vec<Vec<u8>>>,
        enrollment_end: Option<SystemTime>,
    ) {
        let previous = self.federation_trust();
        let is_withdrawal = previous.datacenters.iter().any(|(name, old)| authorities.get(name) != Some(old));
        self.store_federation_trust(Arc::new(FederationTrust { datacenters: authorities, enrollment_end }));
        if is_withdrawal {
            self.verify_peers_again();
        }
    }
}

/// Returns the SHA-256 hash that identifies a set of CA certificates (DER), whatever their order.
pub fn authorities_hash(authorities: &[Vec<u8>]) -> [u8; 32] {
    let mut digests: Vec<[u8; 32]> = authorities.iter().map(|der| Sha256::digest(der).into()).collect();
    digests.sort_unstable();
    Sha256::digest(digests.concat()).into()
}

/// Returns the certificates (DER) in the text of a `ca_file`, or `None` if it is malformed.
pub fn authorities_from_pem(text: &str) -> Option<Vec<Vec<u8>>> {
    CertificateDer::pem_slice_iter(text.as_bytes()).map(|found| Some(found.ok()?.to_vec())).collect()
}

/// Returns CA certificates (DER) as the text of a `ca_file`.
pub fn authorities_to_pem(authorities: &[Vec<u8>]) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    let encode = |der: &Vec<u8>| pem::encode_config(&Pem::new("CERTIFICATE", der.clone()), config);
    authorities.iter().map(encode).collect()
}
