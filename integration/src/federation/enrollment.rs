//! Federations that are set up by invitation, and the procedures that add, replace and rebuild their hosts.
//!
//! Each datacenter has its own CA and default-deny ACLs, and its agents have local tokens. The first is the primary.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};

use super::{Federation, FederationSettings, join_address, open_links};
use crate::cluster::{NodeLocation, TestCluster};
use crate::host::{Host, Ports};
use crate::link::Link;
use crate::node::merge_json;

impl Federation {
    /// Sets up the datacenters with `init`, `invite` and `join`, and waits until each has formed and has the ACLs.
    pub fn invite(settings: &FederationSettings) -> Result<Self> {
        let mut federation =
            Self { clusters: Vec::new(), authority: None, links: Vec::new(), join_addresses: Vec::new() };
        for (number, member) in settings.members.iter().enumerate() {
            ensure!(member.joins.is_none() && member.data_dirs.is_empty(), "joins and data_dirs need an external PKI");
            let mut cluster = settings.cluster(member);
            merge_json(&mut cluster.configuration, &member.configuration);
            let locations = cluster.locations()?;
            let links = open_links(&locations[..member.servers], settings.linked)?;
            federation.join_addresses.push(join_address(&locations, &links));
            federation.links.push(links);
            federation.clusters.push(TestCluster::unenrolled(cluster, locations));

            federation.enroll_first(number, if member.is_restricted { "-restricted" } else { "" })?;
            federation.enroll_others(number)?;
        }
        federation.clusters.iter_mut().try_for_each(TestCluster::wait_enrolled)?;
        Ok(federation)
    }

    /// Like `invite`, then sets the default tokens and waits until all datacenters reach each other. Consul has no
    /// invitations, so it gets an external PKI.
    pub fn start_invited(settings: FederationSettings) -> Result<Self> {
        if settings.program.is_consul() {
            return Self::start_with(settings);
        }
        let mut federation = Self::invite(&settings)?;
        federation.set_default_tokens()?;
        federation.wait_joined()?;
        Ok(federation)
    }

    /// Gives HTTP requests without a token the global management token. DNS keeps the local token of its host.
    pub fn set_default_tokens(&mut self) -> Result<()> {
        self.clusters.iter_mut().try_for_each(TestCluster::set_default_token)
    }

    /// Invites another server, to which earlier cuts do not apply. The numbers of the client agents rise by one.
    pub fn add_server(&mut self, number: usize) -> Result<()> {
        let host = Host::loopback();
        let location = NodeLocation { ports: Ports::choose(&host)?, host };
        let links = open_links(std::slice::from_ref(&location), !self.links[number].is_empty())?;
        self.links[number].extend(links);
        let server = self.clusters[number].reserve_server(location);
        self.enroll(number, server)
    }

    /// Destroys a server and its disk, and invites a host with the same name and address.
    pub fn replace_server(&mut self, number: usize, server: usize) -> Result<()> {
        ensure!(server != 0, "the first server issues the invitations");
        self.clusters[number].destroy(server);
        self.enroll(number, server)
    }

    /// Waits until the hosts that were added to a datacenter are members, and its servers vote.
    pub fn wait_enrolled(&mut self, number: usize) -> Result<()> {
        self.clusters[number].wait_enrolled()
    }

    /// Destroys all hosts of a datacenter and recreates them at their addresses, empty or from a snapshot. A rebuilt
    /// primary is alone until it [invites the others again](Self::invite_again).
    pub fn rebuild(&mut self, number: usize, snapshot: Option<&[u8]>) -> Result<()> {
        let management_token = self.clusters[number].management_token()?;
        let global_token = self.clusters[number].global_token.clone();
        self.enroll_first(number, "")?;
        if let Some(snapshot) = snapshot {
            self.clusters[number].restore(snapshot, &management_token, global_token)?;
        }
        self.enroll_others(number)?;
        self.wait_enrolled(number)
    }

    /// Joins a running secondary to the primary with a new invitation.
    pub fn invite_again(&self, number: usize) -> Result<()> {
        self.clusters[number].node(0).join_wan(&self.invitation(number, "")?)
    }

    fn enroll_first(&mut self, number: usize, flags: &str) -> Result<()> {
        let wan_address = self.wan_address(number, 0);
        if number == 0 {
            return self.clusters[0].enroll_first(None, wan_address);
        }
        let invitation = self.invitation(number, flags)?;
        self.clusters[number].global_token = Some(self.clusters[0].management_token()?);
        self.clusters[number].enroll_first(Some(&invitation), wan_address)
    }

    fn enroll_others(&mut self, number: usize) -> Result<()> {
        for host in 1..self.clusters[number].host_count() {
            self.enroll(number, host)?;
        }
        Ok(())
    }

    fn enroll(&mut self, number: usize, host: usize) -> Result<()> {
        let wan_address = self.wan_address(number, host);
        self.clusters[number].enroll(host, wan_address)
    }

    fn invitation(&self, number: usize, flags: &str) -> Result<String> {
        self.clusters[0].invite(&format!("-datacenter={} {flags}", self.clusters[number].datacenter()))
    }

    fn wan_address(&self, number: usize, host: usize) -> Option<Ipv4Addr> {
        self.links[number].get(host).map(Link::address)
    }
}
