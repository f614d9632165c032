//! Processing that surrounds every handler: path normalization, authorization, body limits and metrics.

pub(crate) mod authorize;
pub(crate) mod body_limit;
pub(crate) mod metrics;
pub(crate) mod path;
pub(crate) mod route_access;
pub(crate) mod route_layer;
