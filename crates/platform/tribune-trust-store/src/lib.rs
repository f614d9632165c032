//! TLS client trust, shared by health checks, the CLI, nodes and the JWT key fetcher.
//!
//! [`TrustedCertificates`] holds the host's or the configured roots, and a [`ServerVerifier`] verifies servers against
//! them. Authorizing the holder of a valid certificate, for example by its datacenter, is out of scope.
//! [`ProxyVariables`] chooses the proxy for a request to an outside service.

mod any_server_verifier;
mod chain_error;
mod crypto_provider;
mod proxy_variables;
mod server_verifier;
mod trusted_authority;
mod trusted_certificates;

pub use any_server_verifier::AnyServerVerifier;
pub use chain_error::{is_ca_used_as_leaf, is_leaf_used_as_ca};
pub use crypto_provider::{crypto_provider, install_crypto_provider};
pub use proxy_variables::ProxyVariables;
pub use server_verifier::ServerVerifier;
pub use trusted_authority::{CertificateUse, is_trusted_authority};
pub use trusted_certificates::TrustedCertificates;
