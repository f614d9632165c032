//! Checks the ports between a joining host and the servers, before its invitation is used.
//!
//! The host listens on its agent's ports and asks a server to connect back. It then tries the servers' ports. Each
//! check starts from a new port, so a stateful firewall cannot let it pass as the response to another.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use futures::future::{join_all, select_all};
use nix::ifaddrs::getifaddrs;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::time::{Instant, sleep_until, timeout};
use tribune_gossip::{echo_response, request_echo};

use crate::config::settings::Settings;

/// Time after which a port counts as closed. It covers two retransmissions of a SYN.
pub(crate) const PORT_TIMEOUT: Duration = Duration::from_secs(4);

/// Where a joining host listens.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ApplicantPorts {
    gossip: SocketAddr,
    /// `None` on a client host.
    rpc: Option<u16>,
    /// What the host sends on each connection, because a mistyped address may belong to another agent.
    nonce: u64,
}

/// The addresses that a server advertises.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ServerPorts {
    pub(crate) rpc: SocketAddr,
    pub(crate) gossip: SocketAddr,
}

/// What a server has found, and what the host is to try in turn.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PortReport {
    pub(crate) closed: Vec<ClosedPort>,
    pub(crate) reporter: ServerPorts,
    pub(crate) other_servers: Vec<ServerPorts>,
}

/// A port that did not respond.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum ClosedPort {
    Tcp(SocketAddr),
    Udp(SocketAddr),
}

/// The sockets of an agent that has not started yet.
pub(crate) struct PortCheck {
    pub(crate) ports: ApplicantPorts,
    source: IpAddr,
    listeners: Vec<TcpListener>,
    udp: UdpSocket,
}

impl ApplicantPorts {
    /// Returns the ports that a server with the bind address `source` cannot reach.
    ///
    /// The applicant chooses the address. So that it cannot scan or attack others, nothing is sent to a host that has
    /// not shown the nonce, and all failures look the same and take the same time.
    pub(crate) async fn find_closed(self, source: IpAddr) -> Vec<ClosedPort> {
        let deadline = Instant::now() + PORT_TIMEOUT;
        let check_tcp = |to: SocketAddr| async move {
            let reading = async { connect(source, to).await?.read_u64().await };
            if within_timeout(reading).await == Some(self.nonce) {
                return None;
            }
            sleep_until(deadline).await;
            Some(ClosedPort::Tcp(to))
        };
        let mut checks = vec![check_tcp(self.gossip)];
        if let Some(port) = self.rpc {
            checks.push(check_tcp(SocketAddr::new(self.gossip.ip(), port)));
        }

        let results = join_all(checks).await;
        let mut closed: Vec<ClosedPort> = results.into_iter().flatten().collect();
        if closed.is_empty() && !echoes(source, self.gossip).await {
            closed.push(ClosedPort::Udp(self.gossip));
        }
        closed
    }
}

impl PortCheck {
    /// Binds the agent's ports. Returns `None` if they are chosen only when it starts.
    pub(crate) async fn bind(settings: &Settings) -> anyhow::Result<Option<Self>> {
        let network = &settings.network;
        let rpc = settings.cluster.is_server().then_some(network.rpc);
        let failed = |address: SocketAddr| {
            format!("cannot listen on {address}; stop the program that has this port, or check bind_addr")
        };
        let mut listeners = Vec::new();
        for address in rpc.into_iter().chain([network.lan]) {
            if address.port() == 0 {
                return Ok(None);
            }
            listeners.push(TcpListener::bind(address).await.with_context(|| failed(address))?);
        }
        let udp = UdpSocket::bind(network.lan).await.with_context(|| failed(network.lan))?;

        let gossip = SocketAddr::new(network.advertise, network.lan.port());
        let ports = ApplicantPorts { gossip, rpc: rpc.map(|address| address.port()), nonce: rand::random() };
        Ok(Some(Self { ports, source: network.lan.ip(), listeners, udp }))
    }

    /// Responds to checks until it is dropped. Errors are ignored, because they show as a closed port.
    pub(crate) async fn respond(&self) -> Infallible {
        let mut buffer = [0; 64];
        loop {
            let mut accepting = Vec::new();
            for listener in &self.listeners {
                accepting.push(Box::pin(listener.accept()));
            }
            tokio::select! {
                (accepted, _, _) = select_all(accepting) => {
                    if let Ok((mut stream, _)) = accepted {
                        let _ = stream.write_u64(self.ports.nonce).await;
                    }
                }
                received = self.udp.recv_from(&mut buffer) => {
                    if let Ok((length, from)) = received && let Some(response) = echo_response(&buffer[..length]) {
                        let _ = self.udp.send_to(response, from).await;
                    }
                }
            }
        }
    }

    /// Tries the servers' ports. The error describes those that are closed, in either direction.
    pub(crate) async fn complete(&self, report: &PortReport) -> Result<(), String> {
        let mut checks = vec![self.find_closed_at(report.reporter, true)];
        for server in &report.other_servers {
            checks.push(self.find_closed_at(*server, false));
        }
        let outbound = join_all(checks).await.concat();

        let mut problems = Vec::new();
        if !report.closed.is_empty() {
            let server = report.reporter.rpc.ip();
            problems.push(format!("the server {server} cannot reach this host at {}", list_ports(&report.closed)));
        }
        if !outbound.is_empty() {
            problems.push(format!("this host cannot reach the servers at {}", list_ports(&outbound)));
        }
        if problems.is_empty() {
            return Ok(());
        }

        let address = self.ports.gossip.ip();
        let advice = if report.closed.is_empty() || is_own_address(address) {
            "Check the firewalls of both hosts: gossip needs TCP and UDP in both directions. If an address is wrong, \
             pass the right one as -advertise to `init` or `join` on its host"
                .to_owned()
        } else {
            format!("{address} is not an address of this host: correct -advertise, or forward the ports")
        };
        Err(format!("{}. {advice}", problems.join(", and ")))
    }

    async fn find_closed_at(&self, server: ServerPorts, is_running: bool) -> Vec<ClosedPort> {
        let (rpc, gossip, has_echo) = tokio::join!(
            within_timeout(connect(self.source, server.rpc)),
            within_timeout(connect(self.source, server.gossip)),
            echoes(self.source, server.gossip),
        );
        let results = [
            (rpc.is_some(), ClosedPort::Tcp(server.rpc)),
            (gossip.is_some(), ClosedPort::Tcp(server.gossip)),
            (has_echo, ClosedPort::Udp(server.gossip)),
        ];
        // A server that is down must not keep hosts from joining, least of all its replacement.
        if !is_running && results.iter().all(|(is_open, _)| !is_open) {
            return Vec::new();
        }
        results.into_iter().filter(|(is_open, _)| !is_open).map(|(_, port)| port).collect()
    }
}

fn list_ports(ports: &[ClosedPort]) -> String {
    let describe = |port: &ClosedPort| match port {
        ClosedPort::Tcp(address) => format!("{address} (TCP)"),
        ClosedPort::Udp(address) => format!("{address} (UDP)"),
    };
    ports.iter().map(describe).collect::<Vec<_>>().join(", ")
}

async fn within_timeout<T>(check: impl Future<Output = io::Result<T>>) -> Option<T> {
    timeout(PORT_TIMEOUT, check).await.ok()?.ok()
}

async fn echoes(source: IpAddr, to: SocketAddr) -> bool {
    within_timeout(Box::pin(request_echo(source_for(source, to), to))).await.is_some()
}

async fn connect(source: IpAddr, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(source_for(source, to))?;
    socket.connect(to).await
}

/// Returns the address to send from. Like gossip, it prefers the bind address, which a firewall may require.
fn source_for(bind: IpAddr, to: SocketAddr) -> SocketAddr {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(if bind.is_ipv4() == to.is_ipv4() { bind } else { any }, 0)
}

/// Returns the addresses at which other hosts might reach this one.
pub fn own_addresses() -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for address in getifaddrs().into_iter().flatten().filter_map(|interface| interface.address) {
        addresses.extend(address.as_sockaddr_in().map(|socket| IpAddr::V4(socket.ip())));
        let ipv6 = address.as_sockaddr_in6().map(|socket| socket.ip());
        addresses.extend(ipv6.filter(|ip| !ip.is_unicast_link_local()).map(IpAddr::V6));
    }
    addresses.retain(|address| !address.is_loopback());
    addresses
}

pub(crate) fn is_own_address(address: IpAddr) -> bool {
    address.is_loopback() || own_addresses().contains(&address)
}
