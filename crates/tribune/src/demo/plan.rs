//! The demo's topology: two datacenters, their servers' addresses and ports, and their service instances.
//!
//! Everything is on 127.0.0.1. A server advertises to the other datacenter the port of its [link](super::link) proxy,
//! as it would behind a NAT. These are the preferred ports:
//!
//! ```text
//!           cluster  gossip  WAN   link  HTTP  DNS
//!   dc1-1   8300     8350    8400  8450  8500  8600      and 10 more for each further server
//!   dc2-1   9300     9350    9400  9450  9500  9600
//! ```
//!
//! The number of the demo is added to them, so that several can run at once. The ports of instances are consecutive, so
//! they get ten times that number.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tribune_client::circuit_breaker::BreakerThresholds;
use tribune_client::retry::RetryPolicy;
use tribune_client::{Client, Config};

/// The two datacenters.
pub(super) const DATACENTERS: [&str; 2] = ["dc1", "dc2"];
/// The service that runs in both datacenters.
pub(super) const WEB: &str = "web";
/// The service that runs only in the second datacenter.
pub(super) const BILLING: &str = "billing";

/// Timeout for one HTTP request or DNS query. A busy machine can pause an agent for seconds, which is not a failure.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The complete topology.
#[derive(Debug, Clone)]
pub(super) struct DemoPlan {
    pub(super) nodes: Vec<PlannedNode>,
}

/// A server and its service instances.
#[derive(Debug, Clone)]
pub(super) struct PlannedNode {
    pub(super) name: String,
    pub(super) datacenter: &'static str,
    /// The address for Raft and other requests within its datacenter.
    pub(super) rpc: SocketAddr,
    pub(super) gossip: SocketAddr,
    /// The address on which it listens for the other datacenter.
    pub(super) wan: SocketAddr,
    /// The address that it advertises instead of `wan`, on which the link listens.
    pub(super) link: SocketAddr,
    pub(super) http: SocketAddr,
    /// A client for the agent at `http`.
    pub(super) client: Client,
    pub(super) dns: SocketAddr,
    /// The gossip key of its datacenter.
    pub(super) gossip_key: String,
    pub(super) instances: Vec<PlannedInstance>,
}

/// An instance of a service.
#[derive(Debug, Clone)]
pub(super) struct PlannedInstance {
    pub(super) service: &'static str,
    pub(super) id: String,
    pub(super) address: SocketAddr,
}

impl DemoPlan {
    /// Plans demo number `demo`, with `servers` servers in the first datacenter and one in the second. `choose` returns
    /// a free address, preferably with the requested port.
    pub(super) fn new(demo: u16, servers: u8, choose: impl Fn(u16) -> io::Result<SocketAddr>) -> io::Result<Self> {
        let mut nodes = Vec::new();
        for (number, datacenter) in (1..).zip(DATACENTERS) {
            let gossip_key = tribune_gossip::generate_key();
            for machine in 1..=if number == 1 { servers } else { 1 } {
                let shift = if number == 1 { 0 } else { 1000 } + 10 * u16::from(machine - 1) + demo;
                let http = choose(8500 + shift)?;
                nodes.push(PlannedNode {
                    name: format!("{datacenter}-{machine}"),
                    datacenter,
                    rpc: choose(8300 + shift)?,
                    gossip: choose(8350 + shift)?,
                    wan: choose(8400 + shift)?,
                    link: choose(8450 + shift)?,
                    http,
                    client: agent_client(http).map_err(io::Error::other)?,
                    dns: choose(8600 + shift)?,
                    gossip_key: gossip_key.clone(),
                    instances: Vec::new(),
                });
            }
        }

        let mut plan = Self { nodes };
        plan.add_instances(demo, choose)?;
        Ok(plan)
    }

    /// Adds one `web` instance to each server of the first datacenter, and two instances of each service to the second.
    fn add_instances(&mut self, demo: u16, choose: impl Fn(u16) -> io::Result<SocketAddr>) -> io::Result<()> {
        let mut webs = 0;
        for node in &mut self.nodes {
            let services: &[&'static str] =
                if node.datacenter == DATACENTERS[0] { &[WEB] } else { &[WEB, WEB, BILLING, BILLING] };
            for (position, &service) in (1..).zip(services) {
                let (number, base) = if service == WEB {
                    webs += 1;
                    (webs, 8080)
                } else {
                    (position - 2, 9090)
                };
                let address = choose(base + 10 * demo + number)?;
                node.instances.push(PlannedInstance { service, id: format!("{service}-{number}"), address });
            }
        }
        Ok(())
    }

    /// Returns the servers of a datacenter.
    pub(super) fn servers(&self, datacenter: &str) -> impl Iterator<Item = &PlannedNode> {
        self.nodes.iter().filter(move |node| node.datacenter == datacenter)
    }

    /// Returns the sorted ports of a service's instances in a datacenter.
    pub(super) fn service_ports(&self, service: &str, datacenter: &str) -> Vec<u16> {
        let instances = self.servers(datacenter).flat_map(|node| &node.instances);
        let of_service = instances.filter(|instance| instance.service == service);
        let mut ports: Vec<u16> = of_service.map(|instance| instance.address.port()).collect();
        ports.sort_unstable();
        ports
    }

    /// Returns the node with this cluster address.
    pub(super) fn node_at(&self, address: SocketAddr) -> Option<&PlannedNode> {
        self.nodes.iter().find(|node| address == node.rpc)
    }
}

/// Builds a client without retries, circuit breaker or fallback cache, so that failures are visible in the demo.
fn agent_client(http: SocketAddr) -> Result<Client, tribune_client::Error> {
    Client::new(Config {
        addresses: vec![http.to_string().parse()?],
        connect_timeout: REQUEST_TIMEOUT,
        request_timeout: REQUEST_TIMEOUT,
        retry: RetryPolicy::without_retries(),
        breaker: BreakerThresholds::disabled(),
        fallback_responses_max: 0,
        ..Config::default()
    })
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::demo::ports::{ALTERNATIVE_STEP, CLAIMS_MAX};

    /// A plan on a machine where every port is free.
    pub(in super::super) fn plan(servers: u8) -> DemoPlan {
        DemoPlan::new(0, servers, preferred_address).unwrap()
    }

    fn preferred_address(port: u16) -> io::Result<SocketAddr> {
        Ok(([127, 0, 0, 1], port).into())
    }

    #[test]
    fn the_first_node_has_the_usual_ports() {
        let plan = plan(3);
        let names: Vec<_> = plan.nodes.iter().map(|node| node.name.as_str()).collect();
        assert_eq!(names, ["dc1-1", "dc1-2", "dc1-3", "dc2-1"]);
        assert_eq!(plan.nodes[0].http.to_string(), "127.0.0.1:8500");
        assert_eq!(plan.nodes[0].dns.to_string(), "127.0.0.1:8600");
        assert_eq!(plan.nodes[3].http.to_string(), "127.0.0.1:9500");
        assert_eq!(plan.nodes[3].link.to_string(), "127.0.0.1:9450");
    }

    #[test]
    fn each_datacenter_has_its_key() {
        let keys: Vec<String> = plan(3).nodes.into_iter().map(|node| node.gossip_key).collect();
        assert_eq!(keys[0], keys[2]);
        assert_ne!(keys[0], keys[3]);
    }

    #[test]
    fn concurrent_demos_do_not_conflict() {
        let mut taken = BTreeSet::new();
        for demo in 0..CLAIMS_MAX {
            for node in DemoPlan::new(demo, 5, preferred_address).unwrap().nodes {
                let mut addresses = vec![node.rpc, node.gossip, node.wan, node.link, node.http, node.dns];
                addresses.extend(node.instances.iter().map(|instance| instance.address));
                for address in addresses {
                    // A port and its alternatives have the same remainder.
                    assert!(taken.insert(address.port() % ALTERNATIVE_STEP), "{address} of demo {demo}");
                }
            }
        }
    }

    #[test]
    fn instances_have_distinct_ports() {
        let plan = plan(3);
        assert_eq!(plan.service_ports(WEB, "dc1"), [8081, 8082, 8083]);
        assert_eq!(plan.service_ports(WEB, "dc2"), [8084, 8085]);
        assert!(plan.service_ports(BILLING, "dc1").is_empty());
        assert_eq!(plan.service_ports(BILLING, "dc2"), [9091, 9092]);
        assert_eq!(plan.nodes[3].instances[3].id, "billing-2");
    }

    #[test]
    fn a_leader_is_found_by_its_address() {
        let plan = plan(3);
        assert_eq!(plan.node_at("127.0.0.1:8310".parse().unwrap()).unwrap().name, "dc1-2");
        assert!(plan.node_at("127.0.0.1:8390".parse().unwrap()).is_none());
    }
}
