//! The agent: configuration, assembly of a server or client agent, listeners, leader duties and shutdown.
//!
//! ```text
//!   ConfigSources ─▶ Config ─▶ Settings ─▶ Daemon
//!   files and flags  merged    validated   runs until a signal, the API or a failure stops it
//! ```
//!
//! The command line is in the `tribune` crate. No library crate below this one binds a socket or reads configuration.

pub mod config;

mod banner;
mod daemon;
pub mod data_dir;
pub mod node;
pub mod runtimes;

mod acl;
mod client;
mod federation;
mod gossip;
mod host_port;
mod leader;
mod listeners;
pub mod membership;
mod server;
pub mod shell;
mod start_context;
mod tls;
pub mod watch;

pub mod logging;
pub mod telemetry;
pub mod version;

pub use banner::startup_banner;
pub use daemon::{Daemon, DaemonExit};

#[cfg(test)]
#[path = "../../tribune-core/src/fuzzer.rs"]
mod fuzzer;
