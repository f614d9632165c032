//! User-facing tests of the binary: command line, configuration files, demo, and a complete in-process agent.
#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

mod addresses;
mod cli;
mod configs;
mod configurations;
mod daemon;
mod definitions;
mod demo;
mod invitations;
mod listings;
mod saved_files;
mod secured_dns;
mod service_list;
mod tls;
mod watches;
