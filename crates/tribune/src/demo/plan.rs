//! The demo's topology: two datacenters, their servers' addresses and ports, and their service instances.
//!
//! Each server simulates a separate machine. It has one loopback address for traffic within its datacenter, and a
//! second one that it advertises to other datacenters, on which the [link](super::link) listens.
//!
//! ```text
//!   dc1  127.0.1.1  127.0.1.2  127.0.1.3        dc2  127.0.2.1         cluster, gossip, instances
//!        127.0.11.1 127.0.11.2 127.0.11.3            127.0.12.1        advertised to the other datacenter
//!        127.0.0.1, on distinct ports                                  HTTP and DNS
//! ```
//!
//! The second octet is the number of the demo, so that several can run at once. HTTP and DNS always use 127.0.0.1, so
//! their ports are offset by that number instead.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tribune_client::circuit_breaker::BreakerThresholds;
use tribune_client::retry::RetryPolicy;
use tribune_client::{Client, Config};

/// The two datacenters.
pub(super) const DATACENTERS: [&str; 2] = ["dc1", "dc2"];
/// The service that runs in both datacenters.
pub(super) const WEB: &str = "web";
/// The service that runs only in the second datacenter.
pub(super) const BILLING: &str = "billing";

/// The complete topology.
#[derive(Debug, Clone)]
pub(super) struct DemoPlan {
    pub(super) nodes: Vec<PlannedNode>,
    /// The cluster ports are the same on all nodes.
    pub(super) server_port: u16,
    pub(super) serf_lan_port: u16,
    pub(super) serf_wan_port: u16,
}

/// A server and its service instances.
#[derive(Debug, Clone)]
pub(super) struct PlannedNode {
    pub(super) name: String,
    pub(super) datacenter: &'static str,
    /// The address for traffic within its datacenter.
    pub(super) address: Ipv4Addr,
    /// The address advertised to other datacenters.
    pub(super) wan_address: Ipv4Addr,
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
    /// a port that is free on all given addresses, preferably the requested one.
    pub(super) fn new(
        demo: u8,
        servers: u8,
        mut choose: impl FnMut(u16, &[Ipv4Addr]) -> io::Result<u16>,
    ) -> io::Result<Self> {
        let mut nodes = Vec::new();
        for (number, datacenter) in (1..).zip(DATACENTERS) {
            let gossip_key = tribune_gossip::generate_key();
            for machine in 1..=if number == 1 { servers } else { 1 } {
                let shift = if number == 1 { 0 } else { 1000 } + 10 * u16::from(machine - 1) + u16::from(demo);
                let http = client_socket(&mut choose, 8500 + shift)?;
                nodes.push(PlannedNode {
                    name: format!("{datacenter}-{machine}"),
                    datacenter,
                    address: Ipv4Addr::new(127, demo, number, machine),
                    wan_address: Ipv4Addr::new(127, demo, 10 + number, machine),
                    http,
                    client: agent_client(http).map_err(io::Error::other)?,
                    dns: client_socket(&mut choose, 8600 + shift)?,
                    gossip_key: gossip_key.clone(),
                    instances: Vec::new(),
                });
            }
        }

        let lan: Vec<_> = nodes.iter().map(|node| node.address).collect();
        let both: Vec<_> = nodes.iter().flat_map(|node| [node.address, node.wan_address]).collect();
        let server_port = choose(8300, &lan)?;
        let serf_lan_port = choose(8301, &lan)?;
        let serf_wan_port = choose(8302, &both)?;
        let mut plan = Self { nodes, server_port, serf_lan_port, serf_wan_port };
        plan.add_instances(&mut choose)?;
        Ok(plan)
    }

    /// Adds one `web` instance to each server of the first datacenter, and two instances of each service to the second.
    fn add_instances(&mut self, choose: &mut impl FnMut(u16, &[Ipv4Addr]) -> io::Result<u16>) -> io::Result<()> {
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
                let port = choose(base + number, &[node.address])?;
                let address = SocketAddr::from((node.address, port));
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
        self.nodes.iter().find(|node| address.ip() == node.address)
    }
}

fn client_socket(
    choose: &mut impl FnMut(u16, &[Ipv4Addr]) -> io::Result<u16>,
    favourite: u16,
) -> io::Result<SocketAddr> {
    Ok((Ipv4Addr::LOCALHOST, choose(favourite, &[Ipv4Addr::LOCALHOST])?).into())
}

/// Builds a client without retries, circuit breaker or fallback cache, so that failures are visible in the demo.
fn agent_client(http: SocketAddr) -> Result<Client, tribune_client::Error> {
    Client::new(Config {
        addresses: vec![http.to_string().parse()?],
        retry: RetryPolicy::without_retries(),
        breaker: BreakerThresholds::disabled(),
        fallback_responses_max: 0,
        ..Config::default()
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A plan on a machine where every port is free.
    pub(in super::super) fn plan(servers: u8) -> DemoPlan {
        DemoPlan::new(0, servers, |favourite, _| Ok(favourite)).unwrap()
    }

    #[test]
    fn the_first_node_has_the_usual_ports() {
        let plan = plan(3);
        let names: Vec<_> = plan.nodes.iter().map(|node| node.name.as_str()).collect();
        assert_eq!(names, ["dc1-1", "dc1-2", "dc1-3", "dc2-1"]);
        assert_eq!(plan.nodes[0].http.to_string(), "127.0.0.1:8500");
        assert_eq!(plan.nodes[0].dns.to_string(), "127.0.0.1:8600");
        assert_eq!(plan.nodes[3].http.to_string(), "127.0.0.1:9500");
        assert_eq!(plan.nodes[3].wan_address.to_string(), "127.0.12.1");
        assert_eq!(plan.serf_wan_port, 8302);
    }

    #[test]
    fn each_datacenter_has_its_key() {
        let keys: Vec<String> = plan(3).nodes.into_iter().map(|node| node.gossip_key).collect();
        assert_eq!(keys[0], keys[2]);
        assert_ne!(keys[0], keys[3]);
    }

    #[test]
    fn concurrent_demos_do_not_conflict() {
        let first = plan(3);
        let second = DemoPlan::new(1, 3, |favourite, _| Ok(favourite)).unwrap();
        for (one, other) in first.nodes.iter().zip(&second.nodes) {
            assert!(one.address != other.address && one.wan_address != other.wan_address);
        }
        let sockets = |plan: &DemoPlan| plan.nodes.iter().flat_map(|node| [node.http, node.dns]).collect::<Vec<_>>();
        assert!(sockets(&first).iter().all(|socket| !sockets(&second).contains(socket)));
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
        assert_eq!(plan.node_at("127.0.1.2:8300".parse().unwrap()).unwrap().name, "dc1-2");
        assert!(plan.node_at("127.0.1.9:8300".parse().unwrap()).is_none());
    }
}
