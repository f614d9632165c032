//! Whom a client of TLS trusts: one answer for health checks, the command line, nodes, and whoever fetches keys.
//!
//! [`TrustedCertificates`] are those of this host or of a configuration, and a [`ServerVerifier`] judges servers by them.
//! Who is behind a genuine certificate, a server of which datacenter say, is not asked here.

mod any_server_verifier;
mod server_verifier;
mod trusted_authority;
mod trusted_certificates;

pub use any_server_verifier::AnyServerVerifier;
pub use server_verifier::ServerVerifier;
pub use trusted_authority::{CertificateUse, is_trusted_authority};
pub use trusted_certificates::TrustedCertificates;
