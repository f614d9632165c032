//! The certificates of client agents: how servers issue them, and how agents renew them. A server with the built-in CA
//! renews its own in `ca/builtin_ca.rs`.

pub(crate) mod calls;
pub(crate) mod issuer;
pub(crate) mod renewal;
