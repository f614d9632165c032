//! Several federated datacenters, connected by links that can inject faults.
//!
//! The constructors here use an external PKI with one CA. Those in `enrollment` use invitations.

mod enrollment;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::cluster::{ClusterSettings, NodeLocation, TestCluster, long_election_timeout};
use crate::host::Host;
use crate::link::{ForwardedPort, Link, LinkCondition, LinkTraffic};
use crate::node::merge_json;
use crate::pki::CertificateAuthority;
use crate::program::Program;
use crate::wait::eventually;

/// Time allowed for all datacenters to reach each other.
const JOIN_LIMIT: Duration = Duration::from_secs(120);

/// One datacenter of a federation.
#[derive(Debug, Clone)]
pub struct Member {
    /// The datacenter name.
    pub datacenter: String,
    /// Prefix of its node names.
    pub label: String,
    /// Number of servers. All of them are gateways.
    pub servers: usize,
    /// Number of client agents.
    pub clients: usize,
    /// The hosts of the datacenter's agents, as in [`ClusterSettings`].
    pub hosts: Vec<Host>,
    /// Their data directories, likewise.
    pub data_dirs: Vec<PathBuf>,
    /// Merged into the configuration of each of its agents, after all other settings.
    pub configuration: Value,
    /// The numbers of the datacenters in its servers' `retry_join_wan`. `None` means all.
    pub joins: Option<Vec<usize>>,
    /// Whether its invitation restricts it to exported services.
    pub is_restricted: bool,
}

/// The settings of a test federation.
#[derive(Debug, Clone)]
pub struct FederationSettings {
    /// The binary that all agents run.
    pub program: Program,
    /// The datacenters.
    pub members: Vec<Member>,
    /// Merged into the configuration of every agent.
    pub configuration: Value,
    /// Whether other datacenters reach each server through a harness link.
    pub linked: bool,
}

/// Running datacenters; numbered in the order of their settings.
pub struct Federation {
    clusters: Vec<TestCluster>,
    /// Keeps the certificate files alive as long as the agents that use them.
    authority: Option<CertificateAuthority>,
    /// Links to the servers of each datacenter. Empty if they are reached directly.
    links: Vec<Vec<Link>>,
    join_addresses: Vec<String>,
}

impl Member {
    /// A datacenter on loopback addresses.
    pub fn new(datacenter: &str, servers: usize, clients: usize) -> Self {
        let [datacenter, label] = [datacenter; 2].map(str::to_owned);
        Self {
            datacenter,
            label,
            servers,
            clients,
            hosts: Vec::new(),
            data_dirs: Vec::new(),
            configuration: json!({}),
            joins: None,
            is_restricted: false,
        }
    }

    /// Merges `overrides` into the datacenter's configuration.
    #[must_use]
    pub fn configured(mut self, overrides: &Value) -> Self {
        merge_json(&mut self.configuration, overrides);
        self
    }

    /// Sets the datacenters that it joins.
    #[must_use]
    pub fn joining(self, numbers: &[usize]) -> Self {
        Self { joins: Some(numbers.to_vec()), ..self }
    }
}

impl FederationSettings {
    /// Returns settings for these datacenters with the binary under test, connected through links.
    pub fn linked(members: Vec<Member>) -> Self {
        let configuration = long_election_timeout();
        Self { program: Program::under_test(), members, configuration, linked: true }
    }
}

impl Federation {
    /// Starts the datacenters, connected through links, and waits until they all reach each other.
    pub fn start(members: Vec<Member>) -> Result<Self> {
        Self::start_with(FederationSettings::linked(members))
    }

    /// Like `start`, with custom settings.
    pub fn start_with(settings: FederationSettings) -> Result<Self> {
        let mut federation = Self::launch(settings)?;
        for cluster in &mut federation.clusters {
            cluster.wait_formed()?;
        }
        federation.wait_joined()?;
        Ok(federation)
    }

    /// Starts all agents without waiting.
    pub fn launch(settings: FederationSettings) -> Result<Self> {
        let authority = CertificateAuthority::create(&settings.program)?;
        let clusters: Vec<_> = settings.members.iter().map(|member| settings.cluster(member)).collect();
        let locations = clusters.iter().map(ClusterSettings::locations).collect::<Result<Vec<_>>>()?;
        let links = locations
            .iter()
            .zip(&clusters)
            .map(|(locations, cluster)| open_links(&locations[..cluster.servers], settings.linked))
            .collect::<Result<Vec<_>>>()?;
        let join_addresses: Vec<_> =
            locations.iter().zip(&links).map(|(locations, links)| join_address(locations, links)).collect();
        let mut running = Vec::new();
        for (((cluster, locations), links), member) in
            clusters.into_iter().zip(locations).zip(&links).zip(&settings.members)
        {
            let node_configuration = (0..locations.len())
                .map(|number| node_configuration(&authority, member, number, links, &join_addresses))
                .collect::<Result<Vec<_>>>()?;
            running.push(TestCluster::launch(cluster, locations, &node_configuration)?);
        }
        Ok(Self { authority: Some(authority), clusters: running, links, join_addresses })
    }

    /// Returns the CA that issued all certificates. Panics if the datacenters were set up by invitation.
    pub fn authority(&self) -> &CertificateAuthority {
        self.authority.as_ref().expect("invited datacenters have no external CA")
    }

    /// All datacenters.
    pub fn dcs(&self) -> &[TestCluster] {
        &self.clusters
    }

    /// One datacenter.
    pub fn dc(&self, number: usize) -> &TestCluster {
        &self.clusters[number]
    }

    /// Returns one datacenter mutably.
    pub fn dc_mut(&mut self, number: usize) -> &mut TestCluster {
        &mut self.clusters[number]
    }

    /// Returns a datacenter's join address: the address and WAN port of its first server, or of the link to that
    /// server.
    pub fn join_address(&self, number: usize) -> &str {
        &self.join_addresses[number]
    }

    /// Sets the condition of every link to a datacenter.
    pub fn set(&self, number: usize, condition: LinkCondition) -> Result<()> {
        ensure!(!self.links[number].is_empty(), "this federation was started without links");
        self.links[number].iter().try_for_each(|link| link.set(condition))
    }

    /// Sets the condition of the link to one server of a datacenter.
    pub fn set_server(&self, number: usize, server: usize, condition: LinkCondition) -> Result<()> {
        ensure!(!self.links[number].is_empty(), "this federation was started without links");
        self.links[number][server].set(condition)
    }

    /// Sets the condition of every link.
    pub fn set_all(&self, condition: LinkCondition) -> Result<()> {
        (0..self.links.len()).try_for_each(|number| self.set(number, condition))
    }

    /// Silences the connections that one datacenter opens to another. Those that the other one opens still work.
    pub fn cut_one_way(&self, from: usize, to: usize) -> Result<()> {
        ensure!(!self.links[to].is_empty(), "this federation was started without links");
        self.links[to].iter().try_for_each(|link| link.silence(&self.server_addresses(from)))
    }

    /// Silences all connections between two datacenters.
    pub fn cut(&self, one: usize, other: usize) -> Result<()> {
        self.cut_one_way(one, other)?;
        self.cut_one_way(other, one)
    }

    /// Cuts a datacenter off from all others. Its own servers still reach each other's WAN ports.
    pub fn isolate(&self, number: usize) -> Result<()> {
        (0..self.clusters.len()).filter(|other| *other != number).try_for_each(|other| self.cut(number, other))
    }

    /// Silences all connections between one server and the other datacenters.
    pub fn isolate_server(&self, number: usize, server: usize) -> Result<()> {
        let address = self.server_addresses(number)[server];
        for other in (0..self.clusters.len()).filter(|other| *other != number) {
            self.links[other].iter().try_for_each(|link| link.silence(&[address]))?;
            self.links[number][server].silence(&self.server_addresses(other))?;
        }
        Ok(())
    }

    /// Removes all cuts and opens every link.
    pub fn heal(&self) -> Result<()> {
        self.links.iter().flatten().try_for_each(Link::heal)
    }

    /// Returns the number of connections that one datacenter has opened to another so far, including silenced ones.
    pub fn dials(&self, from: usize, to: usize) -> u64 {
        self.links[to].iter().map(|link| link.dials(&self.server_addresses(from))).sum()
    }

    /// Returns the addresses from which the servers of a datacenter connect.
    fn server_addresses(&self, number: usize) -> Vec<IpAddr> {
        self.clusters[number].server_addresses().iter().map(|address| address.ip()).collect()
    }

    /// Adds `round_trip` to the round-trip time between any two datacenters.
    pub fn delay(&self, round_trip: Duration) -> Result<()> {
        self.links.iter().flatten().try_for_each(|link| link.delay(round_trip / 2))
    }

    /// Limits the rate of each connection between the datacenters.
    pub fn limit_rate(&self, bytes_per_second: u32) -> Result<()> {
        self.links.iter().flatten().try_for_each(|link| link.limit_rate(bytes_per_second))
    }

    /// Limits the total rate of the connections to each server, and closes the open ones.
    pub fn limit_total_rate(&self, bytes_per_second: u32) -> Result<()> {
        self.links.iter().flatten().try_for_each(|link| link.limit_total_rate(bytes_per_second))
    }

    /// Closes every connection between the datacenters once.
    pub fn lose_connections(&self) -> Result<()> {
        self.links.iter().flatten().try_for_each(Link::lose_connections)
    }

    /// Returns the traffic that has crossed the links to a datacenter so far.
    pub fn traffic(&self, number: usize) -> LinkTraffic {
        let none = LinkTraffic { connections: 0, to_target: 0, from_target: 0 };
        self.links[number].iter().map(Link::traffic).fold(none, |sum, link| LinkTraffic {
            connections: sum.connections + link.connections,
            to_target: sum.to_target + link.to_target,
            from_target: sum.from_target + link.from_target,
        })
    }

    /// Waits until every running agent can list the nodes of every datacenter with `?dc=`.
    pub fn wait_joined(&self) -> Result<()> {
        let mut unreachable = String::new();
        let joined = eventually("every datacenter reaches every other", JOIN_LIMIT, || {
            Ok(self.check_joined().inspect_err(|error| unreachable = format!("{error:#}")).is_ok())
        });
        joined.map_err(|error| {
            let logs: String = self.clusters.iter().map(TestCluster::log_tails).collect();
            error.context(logs).context(unreachable)
        })
    }

    fn check_joined(&self) -> Result<()> {
        for from in &self.clusters {
            for number in from.servers().chain(from.clients()).filter(|number| from.node(*number).running()) {
                self.clusters.iter().try_for_each(|to| check_reaches(from, number, to))?;
            }
        }
        Ok(())
    }
}

fn check_reaches(from: &TestCluster, number: usize, to: &TestCluster) -> Result<()> {
    let node = from.name(number);
    let datacenter = to.datacenter();
    let response = from.get(number, &format!("/v1/catalog/nodes?dc={datacenter}"))?;
    let status = response.status;
    let text = response.text();
    ensure!(status == 200 && text.contains(&to.name(0)), "{node} does not reach {datacenter}: {status} {text}");
    Ok(())
}

impl FederationSettings {
    fn cluster(&self, member: &Member) -> ClusterSettings {
        ClusterSettings {
            program: self.program.clone(),
            datacenter: member.datacenter.clone(),
            label: member.label.clone(),
            servers: member.servers,
            clients: member.clients,
            configuration: self.configuration.clone(),
            hosts: member.hosts.clone(),
            data_dirs: member.data_dirs.clone(),
            federated: true,
        }
    }
}

/// Opens a link to each server, each on its own address. Forwards WAN gossip, which may use datagrams, and the server
/// port, on which Consul accepts requests.
fn open_links(servers: &[NodeLocation], linked: bool) -> Result<Vec<Link>> {
    let servers = servers.iter().take(if linked { usize::MAX } else { 0 });
    servers
        .map(|NodeLocation { host, ports }| {
            let forwards = [
                ForwardedPort { port: ports.serf_wan, datagrams: true },
                ForwardedPort { port: ports.server, datagrams: false },
            ];
            Link::open(Host::loopback().address, host.address, &forwards)
        })
        .collect()
}

/// Returns the address through which other datacenters join this one.
fn join_address(locations: &[NodeLocation], links: &[Link]) -> String {
    let address = links.first().map_or(locations[0].host.address, Link::address);
    format!("{address}:{}", locations[0].ports.serf_wan)
}

fn node_configuration(
    authority: &CertificateAuthority,
    member: &Member,
    number: usize,
    links: &[Link],
    join_addresses: &[String],
) -> Result<Value> {
    let is_server = number < member.servers;
    let files = if is_server { authority.server(&member.datacenter) } else { authority.client(&member.datacenter) };
    let mut configuration = files?.configuration();
    if is_server {
        let joins = |other: &usize| member.joins.as_ref().is_none_or(|joins| joins.contains(other));
        let addresses: Vec<_> = (0..join_addresses.len()).filter(joins).map(|other| &join_addresses[other]).collect();
        merge_json(&mut configuration, &json!({"retry_join_wan": addresses, "retry_interval_wan": "1s"}));
    }
    if let Some(link) = links.get(number) {
        merge_json(&mut configuration, &json!({"advertise_addr_wan": link.address()}));
    }
    merge_json(&mut configuration, &member.configuration);
    Ok(configuration)
}
