//! The tests with real processes that `cargo test` runs, and the rules for the sources. One module per subject.
//!
//! A test that takes more than about five seconds, or needs root or another program, belongs in `../suites`.

#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

#[allow(dead_code, reason = "each of the two targets uses only a part")]
#[path = "../fixtures/lib.rs"]
mod fixtures;

mod agent_tokens;
mod battery;
mod children;
mod cluster;
mod container;
mod damage;
mod dead_instances;
mod directories;
mod enrollment;
mod entry_points;
mod exit_codes;
mod external_checks;
mod external_services;
mod failover;
mod features;
mod federation;
mod field_policies;
mod flood;
mod formats;
mod guides;
mod history;
mod leases;
mod metrics;
mod nacos;
mod oidc;
mod orchestration;
mod outages;
mod proxies;
mod quota;
mod recorded_commands;
mod recorded_migration;
mod reference;
mod rejoin;
mod remote_commands;
mod safe_defaults;
mod security;
mod service_clients;
mod slow_suites;
mod terminal_text;
mod tidy;
mod unknown_datacenters;
mod validation;
mod wakeup_coverage;

use fixtures::{LIMIT, crate_directories, crate_directory, repository};
