//! Migration from Consul and back. `.ci/consul migration` runs it.

mod archives;
mod auto_encrypt;
mod data_dir;
mod datacenters;
mod earlier_release;
mod enrolled;
mod enrolled_federation;
mod events;
mod faults;
mod handback;
mod idle_consul;
mod in_charge;
mod links;
mod live;
mod peers;
mod remote_locks;
mod resumption;
mod service_files;
mod workload;
