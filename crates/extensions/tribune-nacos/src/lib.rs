//! The Nacos naming and configuration protocols: HTTP for version 1 clients, and gRPC for later ones.
//!
//! This crate has no data of its own. Instances are registrations of the local agent, and configurations are keys. Both
//! are read through the agent's HTTP API, so its ACLs, caches and forwarding apply unchanged.
//!
//! ```text
//!   http_api ─┬─▶ registry ──▶ claims (who keeps an instance alive) ──▶ LocalAgent
//!   grpc_api ─┤       ╰──────▶ the other servers, which may hold the instance
//!             ├─▶ watches (one per subject and token) ─┬─▶ discovery ─┬─▶ agent_api ──▶ /v1
//!             ╰────────────────────────────────────────┴─▶ configs ───╯
//! ```

mod error;
mod json;
mod names;

mod claims;
mod instance;
mod operator;
mod service_info;
mod steering;

mod agent_api;
mod host;

mod config_listeners;
mod configs;
mod discovery;
mod registry;
mod watches;

mod grpc_api;
mod http_api;

mod server;

pub use error::Error;
pub use host::NacosHost;
pub use http_api::{LISTENER_PATH, find_access_token};
pub use registry::{ForwardOutcome, ForwardedChange, HolderRank};
pub use server::{GRPC_PORT_OFFSET, NacosServer, NacosStats};
