//! Acceptance tests for federation with real processes. They are too slow for the gate;
//! `.ci/suite federation` runs them.
//!
//! Each test walks through related requirements in named steps. Times are printed next to their goals but never
//! asserted, because the tests run with a debug build on a busy machine.

mod acl;
mod ca_rotation;
mod cache;
pub(crate) mod callers;
mod clocks;
mod copied_disks;
mod directories;
mod drain;
mod exports;
mod failover;
mod gossip_keys;
mod host_names;
pub(crate) mod identity;
mod invitation_secrecy;
pub(crate) mod key_replication;
pub(crate) mod lab;
mod large_records;
mod links;
mod lost_primary;
mod matrix;
mod membership;
mod offboarding;
mod operator_socket;
mod peering;
mod reenrollment;
mod reloads;
mod remedies;
mod renewal;
mod repeated_joins;
pub(crate) mod replicas;
mod resets;
mod responses;
mod restarts;
mod returns;
pub(crate) mod server_names;
pub(crate) mod site_copy;
pub(crate) mod site_tokens;
mod srv_targets;
mod stale_clients;
mod topology;
