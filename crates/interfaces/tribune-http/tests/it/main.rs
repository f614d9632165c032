//! In-process API tests against an in-memory replica, an agent and the HTTP service.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod access_matrix;
mod acl;
mod acl_diagnostics;
mod acl_regressions;
mod acl_visibility;
mod agent;
mod audit_trail;
mod config_entry;
mod coordinate;
mod datacenter;
mod event;
mod federated_reads;
mod history;
mod indexed_reads;
mod invitation;
mod kv;
mod kv_changes;
mod lock_contention;
mod login;
mod maintenance;
mod node;
mod operator;
mod origin;
mod promotion;
mod query;
mod repeated;
mod session;
mod snapshot;
mod transport;
mod txn;
