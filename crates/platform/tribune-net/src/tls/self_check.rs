//! Applies the checks of a peer to this node's own certificate, without a connection. The peer is assumed to have the
//! same CAs and rules as this node.

use std::net::Ipv4Addr;

use rustls::CertificateError::{BadSignature, UnknownIssuer};
use rustls::client::danger::ServerCertVerifier as _;
use rustls::server::danger::ClientCertVerifier as _;
use rustls_pki_types::ServerName;
use tribune_core::DatacenterName;

use crate::tls::certificates::TlsCredentials;
use crate::tls::error::describe_certificate_error;
use crate::tls::identity::PeerRole;
use crate::tls::verifier::{CertificateVerifier, ClientAuth};

/// The reason why a peer would reject this node's certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelfCheckError {
    /// None of this node's CAs issued it.
    #[error("it was not issued by a CA in ca_file, or cert_file lacks the intermediate CAs")]
    UnknownIssuer,
    /// The handshake would succeed, but not grant the server role.
    #[error("it does not identify a server of a single datacenter")]
    NotServer,
    /// The handshake would fail.
    #[error("{0}")]
    Rejected(String),
}

impl From<rustls::Error> for SelfCheckError {
    fn from(error: rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature) => Self::UnknownIssuer,
            rustls::Error::InvalidCertificate(error) => Self::Rejected(describe_certificate_error(&error)),
            other => Self::Rejected(other.to_string()),
        }
    }
}

impl TlsCredentials {
    /// Checks that a port with the policy `auth` would accept this node's certificate in `role`, and that callers would
    /// accept that of a server. Succeeds if there is no certificate.
    pub fn check_own_certificate(
        &self,
        role: PeerRole,
        datacenter: &DatacenterName,
        auth: &ClientAuth,
    ) -> Result<(), SelfCheckError> {
        let Some(own) = self.own_certificate() else { return Ok(()) };
        let certificate = &own.cert[0];
        let intermediates = &own.cert[1..];
        let now = super::time_provider::unix_time();

        let acceptor = CertificateVerifier::new(auth.clone(), self, self.material());
        acceptor.verify_client_cert(certificate, intermediates, now)?;
        if role == PeerRole::Client {
            return Ok(());
        }

        let caller = CertificateVerifier::new(Some(datacenter.clone()), self, self.material());
        let unused_name = ServerName::from(Ipv4Addr::LOCALHOST);
        caller.verify_server_cert(certificate, intermediates, &unused_name, &[], now)?;
        match auth.verified_identity(&own.cert, self) {
            Some(identity) if identity.role == PeerRole::Server => Ok(()),
            _ => Err(SelfCheckError::NotServer),
        }
    }
}
