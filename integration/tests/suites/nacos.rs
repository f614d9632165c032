//! The Nacos tests that wait for Nacos's timeouts or need every client library. `.ci/suite nacos` runs them.

mod access;
pub(crate) mod clients;
mod drains;
pub(crate) mod failover;
mod pushes;
