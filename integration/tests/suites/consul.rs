//! Migration from Consul and comparisons with it, with real processes of both products. The gate has no Consul, so
//! `.ci/consul` runs them.
//!
//! Times are printed but never asserted.

mod comparisons;
mod guides;
mod lab;
mod migration;
