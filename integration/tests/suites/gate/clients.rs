//! Unmodified third-party clients. Those that discover instances share the changing service in `fleet`.

pub(crate) mod browser;
pub(crate) mod fleet;
mod patroni;
mod python;
mod resolvers;
mod unbound;
