//! Unmodified third-party clients that the manual documents, and the long tests of the web UI.

mod browser;
mod haproxy;
mod monitoring;
pub(crate) mod prometheus;
mod system_resolvers;
