//! The paths and messages of the `auto_encrypt` calls from client agents to servers.

use serde::{Deserialize, Serialize};

/// Requests the certificate that an agent presents to servers. The body is a public key; the response is a certificate
/// chain.
pub(crate) const CERTIFICATE_PATH: &str = "/rpc/certificate";

/// Requests the certificate for an agent's HTTPS port, with an [`HttpsCertificateRequest`].
pub(crate) const HTTPS_CERTIFICATE_PATH: &str = "/rpc/https-certificate";

/// Checks whether a token has `agent:write` on a node, so that an agent without a certificate can be given its token.
pub(crate) const AGENT_ACCESS_PATH: &str = "/rpc/agent-access";

/// The calls that need no certificate.
pub(crate) const ISSUER_PATHS: [&str; 3] = [CERTIFICATE_PATH, HTTPS_CERTIFICATE_PATH, AGENT_ACCESS_PATH];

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
