//! A node's certificates, the client side of `auto_encrypt`, and the servers whose certificates have been verified.

pub(crate) mod agent_certificate;
pub(crate) mod builtin_ca;
pub(crate) mod certificate_calls;
pub(crate) mod credential_client;
pub(crate) mod identity;
pub(crate) mod root_survey;
pub(crate) mod security;
pub(crate) mod trusted_roots;
pub(crate) mod verified_servers;
