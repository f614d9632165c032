//! Unmodified third-party clients that the manual documents, and the long tests of the web UI.

mod browser;
mod consul_template;
mod haproxy;
mod host_name;
mod monitoring;
mod nginx;
mod patroni;
pub(crate) mod prometheus;
mod rolling_deployment;
mod single_sign_on;
mod snippet;
mod system_resolvers;
