//! The Rust client for applications and for the command line.
//!
//! A [`Client`] connects to one or more agents. It fails over between them, retries with exponential backoff, jitter
//! and a retry budget, skips agents that fail repeatedly (circuit breaker), and falls back to the last good
//! responses while no agent can be reached. An [`ApiQuery`] is a value: [`Client::query`] sends it once,
//! [`Client::watch`] follows it with blocking queries.
//!
//! ```no_run
//! use tribune_client::{Client, Config, catalog};
//!
//! # async fn run() -> Result<(), tribune_client::Error> {
//! let client = Client::new(Config::default())?;
//! let services = client.query(&catalog::services()).await?;
//! println!("{:?} at index {}", services.value, services.index);
//! # Ok(())
//! # }
//! ```
//!
//! Reads are always retried; writes only if they were definitely not applied, because sending an old write
//! again could undo a newer one. A write whose response is lost ends in [`Error::OutcomeUnknown`].
//!
//! Read the modules in this order.

mod agent_address;
mod config;
mod error;

pub mod circuit_breaker;
pub mod retry;

mod request;

mod api_query;

mod agent_host;
mod endpoint;
mod tls_config;

mod api_query_response;

mod fallback_cache;

mod client;

mod prefix_copy;
mod watch;

pub mod snapshot;

pub mod acl;
pub mod agent;
pub mod ca;
pub mod callers;
pub mod catalog;
pub mod config_entry;
pub mod coordinate;
pub mod event;
pub mod federation;
pub mod health;
pub mod history;
pub mod invitation;
pub mod kv;
pub mod kv_replication;
pub mod lock;
pub mod maintenance;
pub mod operator;
pub mod prepared_query;
pub mod session;
pub mod status;
pub mod takeover;
pub mod traffic;
pub mod txn;

pub use agent_address::AgentAddress;
pub use agent_host::AgentHost;
pub use api_query::ApiQuery;
pub use api_query_response::{ApiQueryResponse, ResponseSource};
pub use client::Client;
pub use config::{ClientTls, Config, SecretString};
pub use error::{AttemptFailure, Error};
pub use tribune_api::in_process::InProcessAgent;
pub use watch::Watch;
