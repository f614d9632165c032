//! A read-only xDS server, from which gRPC clients and Envoy get the healthy instances of services.
//!
//! ```text
//!   Resolver ───────▶ watches ─────────────▶ resources ───────────▶ stream ─▶ client
//!                     one per name and token  one per name and zone  ADS, state of the world
//! ```
//!
//! This is not a service mesh: there are no certificates, routing rules or Envoy listeners.

mod request;
mod resources;
mod server;
mod stream;
mod watches;

pub use server::{XdsHost, XdsServer, XdsStats};
