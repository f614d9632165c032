//! Harness for tests with real processes: the Tribune binary, wire scenarios, probes and real clients.
//!
//! The harness treats the binary as a black box. A test node is a child process with a temporary directory, queried
//! over its sockets and stopped by signals. The same tests can run against Consul to validate their expectations.
//! Only [`machine`] uses the product's crates, to read and forge invitations, host keys and certificates.

pub mod agent;
pub mod attack;
mod backend;
mod battery;
mod browser;
mod client;
mod cluster;
mod disk;
mod dns;
mod federation;
mod firewall;
mod host;
mod http;
pub mod linear;
mod link;
pub mod machine;
mod memory_limit;
pub mod nacos;
mod namespace;
mod node;
pub mod oidc_provider;
mod pki;
mod preload;
mod program;
mod raw_connection;
mod reservation;
mod scenario;
mod shifted_clock;
mod slow_cluster;
mod slow_disk;
pub mod step;
mod wait;
mod xds;

pub use backend::Backend;
pub use battery::TestedAgent;
pub use browser::Browser;
pub use client::{Client, skip};
pub use cluster::{ClusterSettings, NodeLocation, TestCluster, long_election_timeout};
pub use disk::SmallDisk;
pub use dns::DnsProbe;
pub use federation::{Federation, FederationSettings, Member};
pub use firewall::BlockedPort;
pub use host::{Host, Ports, free_port};
pub use http::{Request, Response};
pub use link::{ForwardedPort, Link, LinkCondition, LinkTraffic};
pub use memory_limit::MemoryLimit;
pub use namespace::Network;
pub use node::{NodeSettings, Ready, TestNode, merge_json};
pub use pki::{CertificateAuthority, CertificateFiles, sign_for_itself};
pub use program::{Program, end_program, request_shutdown};
pub use raw_connection::{HttpVersion, PolledResponses, RawConnection};
pub use scenario::{EntryPointMatrix, Scenario};
pub use shifted_clock::ShiftedClock;
pub use slow_cluster::SlowCluster;
pub use slow_disk::SlowDisk;
pub use wait::{SetOnDrop, eventually};
pub use xds::{XDS_PORT, XdsSubscription};
