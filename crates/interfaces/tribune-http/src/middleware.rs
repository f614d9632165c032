//! Processing that surrounds every handler: cross-site checks, path normalization, tokens, authorization, body limits
//! and metrics.

pub(crate) mod authorize;
pub(crate) mod body_limit;
pub(crate) mod cross_site;
pub(crate) mod metrics;
pub(crate) mod path;
pub(crate) mod peer_naming;
pub(crate) mod request_scope;
pub(crate) mod request_token;
pub(crate) mod route_access;
pub(crate) mod route_layer;
