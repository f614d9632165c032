//! Tests over real loopback sockets: listeners and their limits, authentication, faulty peers, and reverse tunnels.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod fake;
mod lanes;
mod node;
mod pki;

mod acceptor;
mod ca_keys;
mod cancellation;
mod certificates;
mod credential_ends;
mod datacenter_rules;
mod dialer;
mod federation_trust;
mod invalid_peers;
mod long_poll;
mod quiet_connections;
mod reload;
mod resource_exhaustion;
mod reverse;
mod runtime_handoff;
mod sibling_proxy;
mod slow_link;
mod wan_balancer;
