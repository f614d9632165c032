//! The messages of the `auto_encrypt` calls from client agents to servers.

use serde::{Deserialize, Serialize};
use tribune_core::Timestamp;
use tribune_net::CaHistory;

/// The body of each of these calls.
#[derive(Serialize, Deserialize)]
pub(crate) struct CertificateCall {
    /// The node that a certificate is requested for.
    pub(crate) node: String,
    pub(crate) body: Vec<u8>,
    /// The body again, sealed with the gossip key. Servers with the built-in CA ignore it: they know their hosts.
    pub(crate) proof: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct NodeCertificateResponse {
    /// The certificate that a client agent presents to servers, followed by its chain, in DER.
    pub(crate) chain: Vec<Vec<u8>>,
    /// With the built-in CA, the agreed time, if the server has one.
    pub(crate) time: Option<Timestamp>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct HttpsCertificateRequest {
    pub(crate) public_key: Vec<u8>,
    /// `auto_encrypt.dns_san` and `auto_encrypt.ip_san`.
    pub(crate) names: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct HttpsCertificateResponse {
    /// The certificate, followed by its chain, in DER.
    pub(crate) chain: Vec<Vec<u8>>,
    /// Requested names that the certificate does not contain.
    pub(crate) omitted: Vec<String>,
}

/// What a server tells anyone about its built-in CA.
#[derive(Serialize, Deserialize)]
pub(crate) struct CaReport {
    pub(crate) history: CaHistory,
    /// The names outside the cluster's domain that the next root should permit for this server.
    pub(crate) configured_names: Vec<String>,
}
