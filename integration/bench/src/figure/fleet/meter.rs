//! Counts the TCP traffic between agents, from the kernel's statistics of each socket. Needs `ss`, but not root.
//!
//! The counts include both directions, TLS, and TCP and IP headers. They omit datagrams, and what a connection carries
//! between the last sample and its end.

use std::collections::HashMap;
use std::net::SocketAddrV4;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tribune_integration::{NodeLocation, TestCluster};

/// The interval between samples while nothing else happens, and so the time that a closed connection can hide.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The IPv4 and TCP headers of a segment, with the timestamp option.
const HEADER_BYTES: u64 = 52;

/// A counter of the traffic between some agents and their peers on the server and WAN ports.
pub(super) struct SocketMeter {
    agents: Vec<NodeLocation>,
    peers: Vec<NodeLocation>,
    /// The last count of each connection, by its local and remote end.
    sockets: HashMap<[SocketAddrV4; 2], u64>,
}

impl SocketMeter {
    /// Starts counting between `agents` of `cluster` and the servers of `peers`.
    pub(super) fn start(
        cluster: &TestCluster,
        agents: impl IntoIterator<Item = usize>,
        peers: &[TestCluster],
    ) -> Result<Self> {
        let agents = agents.into_iter().map(|agent| cluster.location(agent).clone()).collect();
        let peers = peers.iter().flat_map(|peer| peer.servers().map(|server| peer.location(server).clone())).collect();
        let mut meter = Self { agents, peers, sockets: HashMap::new() };
        ensure!(meter.sample()? > 0.0, "found no connection to count");
        Ok(meter)
    }

    /// Returns the bytes per agent since the previous sample.
    pub(super) fn sample(&mut self) -> Result<f64> {
        let output = Command::new("ss").args(["-HtinO", "state", "established"]).output();
        let output = output.context("failed to run ss, which is part of iproute2")?;
        ensure!(output.status.success(), "ss failed: {}", String::from_utf8_lossy(&output.stderr).trim());

        let mut added = 0;
        for (ends, bytes) in String::from_utf8(output.stdout)?.lines().filter_map(parse_socket) {
            if self.counts(ends) {
                let before = self.sockets.insert(ends, bytes).unwrap_or(0);
                // A lower count belongs to a new connection with the same ports.
                added += bytes.checked_sub(before).unwrap_or(bytes);
            }
        }
        Ok(added as f64 / self.agents.len() as f64)
    }

    /// Waits for `duration` and returns the bytes per agent of each meter since its previous sample.
    pub(super) fn sample_for<const N: usize>(mut meters: [&mut Self; N], duration: Duration) -> Result<[f64; N]> {
        let mut totals = [0.0; N];
        let started = Instant::now();
        while started.elapsed() < duration {
            sleep(SAMPLE_INTERVAL.min(duration.saturating_sub(started.elapsed())));
            for (meter, total) in meters.iter_mut().zip(&mut totals) {
                *total += meter.sample()?;
            }
        }
        Ok(totals)
    }

    fn counts(&self, [local, remote]: [SocketAddrV4; 2]) -> bool {
        let agent = self.agents.iter().find(|agent| agent.host.address == *local.ip());
        let peer = self.peers.iter().find(|peer| peer.host.address == *remote.ip());
        let listens = |node: &NodeLocation, port| [node.ports.server, node.ports.serf_wan].contains(&port);
        agent.zip(peer).is_some_and(|(agent, peer)| listens(agent, local.port()) || listens(peer, remote.port()))
    }
}

/// Returns the ends of a connection and the bytes that it has carried, from a line of `ss`.
fn parse_socket(line: &str) -> Option<([SocketAddrV4; 2], u64)> {
    let mut words = line.split_whitespace().skip(2);
    let ends = [words.next()?.parse().ok()?, words.next()?.parse().ok()?];
    let bytes = |word: &str| match word.split_once(':')? {
        ("bytes_acked" | "bytes_received", bytes) => bytes.parse::<u64>().ok(),
        ("segs_out" | "segs_in", segments) => Some(segments.parse::<u64>().ok()? * HEADER_BYTES),
        _ => None,
    };
    Some((ends, words.filter_map(bytes).sum()))
}
