//! Request handlers, in one module per endpoint family.

pub(crate) mod acl;
pub(crate) mod agent;
pub(crate) mod ca_roots;
pub(crate) mod catalog;
pub(crate) mod clients;
pub(crate) mod config_entry;
pub(crate) mod coordinate;
pub(crate) mod datacenters;
pub(crate) mod event;
mod federated_instances;
mod federated_services;
pub(crate) mod federation;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod kv;
pub(crate) mod maintenance;
pub(crate) mod mesh;
pub(crate) mod node_lease;
pub(crate) mod operator;
pub(crate) mod query;
pub(crate) mod servers;
pub(crate) mod session;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod summary;
pub(crate) mod txn;
pub(crate) mod unsupported;
