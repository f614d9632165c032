//! The agent: configuration, assembly of a server or client agent, listeners, leader duties and shutdown.
//!
//! ```text
//!   ConfigSources ─▶ Config ─▶ Settings ─▶ Daemon
//!   files and flags  merged    validated   runs until a signal, the API or a failure stops it
//! ```
//!
//! The command line is in the `tribune` crate. No library crate below this one binds a socket or reads configuration.

// Building blocks that know nothing of the configuration.
pub mod data_dir;
mod host_port;
pub mod logging;
pub mod operator_socket;
mod rpc_message;
pub mod runtimes;
pub mod shell;
mod supervisor;
mod takeover_status;
pub mod telemetry;
pub mod version;
pub mod watch;

// The configuration, and what is derived from it.
pub mod config;
mod live_settings;
pub mod membership;
mod start_context;

// The components of a node.
mod acl;
pub mod backup;
mod callers;
mod gossip;
mod identity;
mod leader;
mod listeners;
mod local_server;
pub mod setup;
mod token_usage;

// The roles of a node.
mod client;
mod federation;
mod role;
mod server;

// What runs on top of either role.
mod api;
mod diagnosis;
mod local_agent;
mod protocols;
mod provisional;
mod readiness;
mod reload;
mod setup_completion;
mod takeover;

// The assembled node.
mod banner;
mod daemon;

pub use banner::startup_banner;
pub use daemon::{Daemon, DaemonExit, LEAVE_TIME_MAX};
pub use tribune_local::{DRAIN_MARKER, is_drain};

#[cfg(test)]
#[path = "../../model/tribune-core/src/fuzzer.rs"]
mod fuzzer;
