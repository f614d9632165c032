//! Black-box tests of the real binary: one test executable with one module per subject.

#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

use std::path::{Path, PathBuf};
use std::time::Duration;

mod acl_setup;
mod agent_tokens;
mod battery;
mod blocking;
mod certificates;
mod chaos;
mod children;
mod clients;
mod cluster;
mod consul;
mod container;
mod crash;
mod damage;
mod dead_instances;
mod deltas;
mod deployment;
mod diagnosis;
mod disk;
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
mod hashicorp;
mod healing;
mod history;
mod leases;
mod metrics;
mod nacos;
mod orchestration;
mod outages;
mod partitions;
mod proxies;
mod quota;
mod recorded_commands;
mod recorded_migration;
mod reference;
mod rejoin;
mod remote_commands;
mod remote_operations;
mod replicas;
mod resilience;
mod rollout;
mod safe_defaults;
mod scenarios;
mod security;
mod service_clients;
mod slow_suites;
mod soak;
mod terminal_text;
mod tidy;
mod upgrade;
mod validation;
mod wan_acceptance;
mod wan_compression;

/// How long a test waits for something that takes a second or two on an idle machine.
const LIMIT: Duration = Duration::from_secs(60);

/// Returns the directory of each crate of the product, including the extensions.
fn crate_directories() -> Vec<PathBuf> {
    let mut directories = Vec::new();
    let mut parents = vec![repository().join("crates")];
    while let Some(parent) = parents.pop() {
        for entry in std::fs::read_dir(parent).unwrap() {
            let directory = entry.unwrap().path();
            if directory.join("Cargo.toml").exists() {
                directories.push(directory);
            } else if directory.is_dir() {
                parents.push(directory);
            }
        }
    }
    directories
}

/// Returns the directory of a crate of the product.
fn crate_directory(package: &str) -> PathBuf {
    let found = crate_directories().into_iter().find(|directory| directory.ends_with(package));
    found.unwrap_or_else(|| panic!("there is no crate {package}"))
}

/// Returns the root of the repository. These tests belong to the package in `crates/tribune`.
fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()
}
