//! Unmodified third-party clients. Those that discover instances share the changing service in `fleet`.

mod browser;
mod fleet;
mod haproxy;
mod monitoring;
mod nacos;
mod patroni;
pub(crate) mod prometheus;
mod python;
mod resolvers;
mod system_resolvers;
mod unbound;
