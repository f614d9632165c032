//! Replica integration tests, in one binary with a module per subject.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod harness;

mod cluster;
mod damage;
mod degradation;
mod divergence;
mod elections;
mod faults;
mod features;
mod history;
mod leader_duties;
mod leases;
mod lost_log;
mod members;
mod provisional;
mod quota;
mod recovery;
mod replica;
mod revocation;
mod sim;
mod slowness;
mod staleness;
mod storage;
mod tie_breaker;
mod waits;
