//! A node's certificates, both sides of `auto_encrypt`, and the servers whose certificates have been verified.

pub(crate) mod agent_ca_store;
pub(crate) mod agent_certificate;
pub(crate) mod certificate_issuer;
pub(crate) mod security;
pub(crate) mod verified_servers;
