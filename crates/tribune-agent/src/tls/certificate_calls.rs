//! The messages of the `auto_encrypt` calls from client agents to servers.

use serde::{Deserialize, Serialize};

/// The node that a certificate is requested for.
pub(crate) const NODE_HEADER: &str = "x-tribune-certificate-node";

#[derive(Serialize, Deserialize)]
pub(crate) struct HttpsCertificateRequest {
    pub(crate) public_key: Vec<u8>,
    /// `auto_encrypt.dns_san` and `auto_encrypt.ip_san`.
    pub(crate) names: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct HttpsCertificateResponse {
    /// In DER.
    pub(crate) certificate: Vec<u8>,
    /// Requested names that the certificate does not contain.
    pub(crate) omitted: Vec<String>,
}
