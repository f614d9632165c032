//! Mutual TLS between nodes: certificates, their verification, peer identities and the built-in CA.

pub(crate) mod agent_ca;
pub mod ca;
pub(crate) mod ca_history;
pub(crate) mod certificates;
pub(crate) mod datacenter_rules;
pub(crate) mod error;
pub(crate) mod federation_trust;
pub(crate) mod handshake;
pub(crate) mod host_key;
pub(crate) mod host_records;
pub(crate) mod identity;
pub(crate) mod issued_certificate;
pub(crate) mod peer_credential;
pub(crate) mod self_check;
mod time_provider;
pub(crate) mod verifier;
