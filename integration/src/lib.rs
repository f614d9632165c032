//! Harness for tests with real processes: the program itself, wire scenarios, probes and real clients.
//!
//! Nothing here knows how the program works inside. A test node is a child process with a temporary folder,
//! asked over its sockets, stopped by signals; the same tests can be pointed at a Consul to see whether what
//! they expect is true.

pub mod attack;
mod backend;
mod battery;
mod browser;
mod client;
mod cluster;
mod disk;
mod dns;
mod federation;
mod host;
mod http;
pub mod linear;
mod link;
mod namespace;
mod node;
mod pki;
mod program;
mod scenario;
mod wait;

pub use backend::Backend;
pub use battery::TestedAgent;
pub use browser::Browser;
pub use client::{Client, skip};
pub use cluster::{ClusterSettings, NodeLocation, TestCluster, long_election_timeout};
pub use disk::SmallDisk;
pub use dns::DnsProbe;
pub use federation::{Federation, FederationSettings, Member};
pub use host::{Host, Ports, free_port};
pub use http::{Request, Response};
pub use link::{ForwardedPort, Link, LinkCondition, LinkTraffic};
pub use namespace::Network;
pub use node::{NodeSettings, Ready, TestNode};
pub use pki::{CertificateAuthority, CertificateFiles};
pub use program::{Program, end_program};
pub use scenario::{EntryPointMatrix, Scenario};
pub use wait::{SetOnDrop, eventually};
