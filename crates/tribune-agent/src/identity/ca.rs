//! The CAs that servers hold, the roots that nodes trust, and the rotation of the built-in CA. Other datacenters learn
//! of a rotation in `federation/ca_reports.rs`.

pub(crate) mod agent_ca_store;
pub(crate) mod builtin_ca;
pub(crate) mod check_roots;
pub(crate) mod root_survey;
pub(crate) mod rotation;
pub(crate) mod trusted_roots;
