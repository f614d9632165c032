//! A network namespace with one address per server, in which the kernel counts WAN packets and connections.
//!
//! One namespace per server would overflow the kernel's neighbor table, which all namespaces share. Consul does not
//! bind its TCP gossip connections to an address, so they may count for another server. The mean is exact.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::process::Command;
use std::slice::Chunks;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tribune_integration::{Host, Network, Ports};

use super::Topology;

/// The number of free addresses in the harness's /24 network.
const SERVERS_MAX: usize = 253;

/// The namespace and its hosts. Stop the servers before dropping it.
pub(super) struct WanMeter {
    network: Network,
    /// The hosts of all servers, ordered by datacenter.
    hosts: Vec<Host>,
    servers_per_datacenter: usize,
    /// The ports of every server.
    ports: Ports,
}

impl WanMeter {
    pub(super) fn create(datacenters: usize, servers_per_datacenter: usize, topology: Topology) -> Result<Self> {
        let count = datacenters * servers_per_datacenter;
        ensure!(count <= SERVERS_MAX, "at most {SERVERS_MAX} servers are supported");
        let network = Network::create(1)?;
        let first = network.hosts()[0].clone();
        let addresses = (u32::from(first.address)..).map(Ipv4Addr::from);
        let hosts = addresses.take(count).map(|address| Host { address, ..first.clone() }).collect();
        let meter = Self { network, hosts, servers_per_datacenter, ports: Ports::choose(&first)? };
        for host in &meter.hosts[1..] {
            meter.run(&["ip", "addr", "add", &format!("{}/24", host.address), "dev", "eth0"])?;
        }
        // The loopback device would carry up to 64 kB under one header.
        meter.run(&["ip", "link", "set", "lo", "mtu", "1500", "gso_max_segs", "1"])?;
        meter.run(&["nft", &meter.rules(topology)])?;
        Ok(meter)
    }

    /// Returns the hosts of each datacenter.
    pub(super) fn datacenters(&self) -> Chunks<'_, Host> {
        self.hosts.chunks(self.servers_per_datacenter)
    }

    /// Returns the WAN bytes that each server has sent so far, including IP, TCP and UDP headers.
    pub(super) fn sent_bytes(&self) -> Result<Vec<f64>> {
        let listing: Value = serde_json::from_str(&self.run(&["nft", "-j", "list", "chain", "ip", "bench", "wan"])?)?;
        let rules = listing["nftables"].as_array().context("unexpected output of nft")?;
        let bytes: Vec<_> = rules.iter().filter_map(|it| it["rule"]["expr"][1]["counter"]["bytes"].as_f64()).collect();
        ensure!(bytes.len() == self.hosts.len(), "found {} counters for {} servers", bytes.len(), self.hosts.len());
        Ok(bytes)
    }

    /// Returns the number of established WAN sockets of each server.
    pub(super) fn connections(&self) -> Result<Vec<f64>> {
        let mut counts = vec![0.0; self.hosts.len()];
        let server_at = |end: SocketAddrV4| self.hosts.iter().position(|host| host.address == *end.ip());
        for line in self.run(&["ss", "-Htn", "state", "established"])?.lines() {
            let ends: Vec<SocketAddrV4> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
            let [local, peer] = ends[..] else { continue };
            let (Some(from), Some(to)) = (server_at(local), server_at(peer)) else { continue };
            let uses = |port| local.port() == port || peer.port() == port;
            let is_remote = from / self.servers_per_datacenter != to / self.servers_per_datacenter;
            if uses(self.ports.serf_wan) || (is_remote && uses(self.ports.server)) {
                counts[from] += 1.0;
            }
        }
        Ok(counts)
    }

    /// Returns the nftables rules. `input` selects the WAN packets, and `wan` counts them by source before it drops
    /// those between spokes.
    fn rules(&self, topology: Topology) -> String {
        let Ports { serf_wan, server, .. } = self.ports;
        let between = |hosts: &[Host], verdict: &str| {
            let addresses = hosts.iter().map(|host| host.address.to_string()).collect::<Vec<_>>().join(", ");
            format!("ip saddr {{ {addresses} }} ip daddr {{ {addresses} }} {verdict}; ")
        };
        let select = |port: u16| {
            ["sport", "dport"].map(|end| format!("meta l4proto {{ tcp, udp }} th {end} {port} goto wan; ")).concat()
        };
        let accept_local: String = self.datacenters().map(|hosts| between(hosts, "accept")).collect();
        let mut wan: String = self.hosts.iter().map(|host| format!("ip saddr {} counter; ", host.address)).collect();
        if topology == Topology::Hub {
            wan += &accept_local;
            wan += &between(&self.hosts[self.servers_per_datacenter..], "drop");
        }

        let input = [select(serf_wan), accept_local, select(server)].concat();
        format!(
            "table ip bench {{ chain wan {{ {wan}}}; chain input {{ type filter hook input priority 0; {input}}}; }}"
        )
    }

    /// Runs a command in the namespace and returns its output.
    fn run(&self, words: &[&str]) -> Result<String> {
        let (program, prefix) = self.network.hosts()[0].wrapper.split_first().context("the host has no namespace")?;
        let output = Command::new(program).args(prefix).args(words).output()?;
        ensure!(output.status.success(), "{} failed: {}", words[0], String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8(output.stdout)?)
    }
}
