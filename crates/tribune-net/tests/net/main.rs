//! Node-to-node tests over real loopback sockets: authentication, faulty peers, and reverse tunnels.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod fake;
mod lanes;
mod node;
mod pki;

mod cancellation;
mod certificates;
mod datacenter_rules;
mod dialer;
mod invalid_peers;
mod quiet_connections;
mod reload;
mod reverse;
mod wan_balancer;
