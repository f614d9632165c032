//! Migration from Consul and comparisons with it, with real processes of both products. The gate has no Consul, so
//! `.ci/consul` runs them.
//!
//! Times are printed but never asserted.

mod acl_api;
mod acl_commands;
mod archives;
mod auto_encrypt;
mod command_line;
mod data_dir;
mod datacenters;
mod events;
mod faults;
mod handback;
mod idle_consul;
mod in_charge;
pub(crate) mod lab;
mod links;
mod live;
pub(crate) mod logins;
mod peers;
mod remote_locks;
mod service_files;
mod wakeups;
mod workload;
