//! Notices clients on this host that still reach Consul's agent, whose writes would be acknowledged and lost.
//!
//! The agent connects to each of Consul's ports like any client, and then looks in the kernel's socket table for a
//! connection to Consul that has not come through Tribune. That finds missing translation rules and connections that
//! are older than the rules alike, for any protocol.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use ipnet::Ipv4Net;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use tribune_api::takeover::BYPASSED_TAG;

use super::TakeoverParticipant;

/// Interval between looks at Consul's connections.
const INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for each step of a look.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Consul's default ports for HTTP, HTTPS and DNS.
const USUAL_PORTS: [u16; 3] = [8500, 8501, 8600];

/// The source addresses that `configs/takeover/redirect.nft` gives to Tribune's own connections to Consul.
const OWN_SOURCES: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 85, 0, 0), 16);

/// The state of an established connection in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

impl TakeoverParticipant {
    /// Tells the leader whether clients bypass this agent, until the migration is finished.
    pub(super) async fn watch_for_bypass(&self) {
        let mut is_announced = false;
        while !self.route().finished {
            let bypass = self.find_bypass().await;
            if bypass.is_some() != is_announced {
                match &bypass {
                    Some(reason) => warn!(reason, "clients reach Consul's agent directly"),
                    None => info!("no client reaches Consul's agent directly any more"),
                }
                is_announced = bypass.is_some();
                self.config.host.announce(BYPASSED_TAG, is_announced).await;
            }
            sleep(INTERVAL).await;
        }
        if is_announced {
            self.config.host.announce(BYPASSED_TAG, false).await;
        }
    }

    /// Describes a way on which clients reach Consul's agent, if there is one.
    pub(super) async fn find_bypass(&self) -> Option<String> {
        let mut probes = Vec::new();
        for listener in self.consul_listeners().await {
            // No rule can redirect the clients of a Unix socket.
            if listener.starts_with("unix://") {
                return Some(format!("Consul listens on {listener}"));
            }
            let Ok(address) = listener.trim_start_matches("tcp://").parse::<SocketAddr>() else { continue };
            if !self.config.own_ports.contains(&address.port())
                && let Ok(Ok(connection)) = timeout(STEP_TIMEOUT, TcpStream::connect(address)).await
            {
                probes.push((address.port(), connection));
            }
        }

        let ports: Vec<_> = probes.iter().map(|(port, _)| *port).collect();
        if ports.is_empty() {
            return None;
        }
        let search = tokio::task::spawn_blocking(move || {
            // The second table is missing if IPv6 is disabled.
            let ipv6 = fs::read_to_string("/proc/net/tcp6").unwrap_or_default();
            match fs::read_to_string("/proc/net/tcp") {
                Ok(ipv4) => ipv4.lines().chain(ipv6.lines()).find_map(|line| direct_connection(line, &ports)),
                Err(error) => Some(format!("Consul may have clients, but /proc/net/tcp cannot be read: {error}")),
            }
        });
        search.await.ok().flatten()
    }

    /// Returns the addresses at which clients expect Consul. There are none if it has been moved out of their way.
    async fn consul_listeners(&self) -> Vec<String> {
        let consul = &self.config.consul;
        let response = timeout(STEP_TIMEOUT, consul.get("/v1/agent/self", &self.config.host.agent_secret())).await;
        let agent = response.ok().and_then(Result::ok).and_then(|it| serde_json::from_slice::<Value>(it.body()).ok());
        let Some(agent) = agent else {
            return USUAL_PORTS
                .map(|port| format!("{}:{port}", consul.host().replace("localhost", "127.0.0.1")))
                .into();
        };

        let lists = ["HTTPAddrs", "HTTPSAddrs", "DNSAddrs"].map(|key| agent["DebugConfig"][key].as_array());
        let listeners = lists.into_iter().flatten().flatten().filter_map(Value::as_str);
        let listeners: Vec<_> = listeners.filter(|it| !it.starts_with("udp://")).map(str::to_owned).collect();
        let port = consul.port().filter(|port| !USUAL_PORTS.contains(port));
        let is_moved = port.is_some_and(|port| listeners.iter().any(|it| it.ends_with(&format!(":{port}"))));
        if is_moved { Vec::new() } else { listeners }
    }
}

/// Describes a line of the socket table, if it is the connection of a client to one of `ports`.
fn direct_connection(line: &str, ports: &[u16]) -> Option<String> {
    let mut fields = line.split_whitespace().skip(1);
    let local = parse_socket(fields.next()?)?;
    let client = parse_socket(fields.next()?)?;
    let is_own = matches!(client.ip(), IpAddr::V4(ip) if OWN_SOURCES.contains(&ip));
    let is_direct = fields.next()? == ESTABLISHED && ports.contains(&local.port()) && !is_own;
    is_direct.then(|| format!("a connection from {} to port {} has reached Consul", client.ip(), local.port()))
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address consists of 32-bit words in the host's byte order.
fn parse_socket(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let mut octets = Vec::new();
    for start in (0..address.len()).step_by(8) {
        octets.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(octets.as_slice()) {
        Ok(ipv4) => IpAddr::from(ipv4),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(octets).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn only_established_connections_of_others_are_direct() {
        for (line, is_direct) in [
            ("sl local_address rem_address st", false),
            ("0: 0100007F:2134 00000000:0000 0A", false),
            ("1: 0100007F:2134 0100007F:C350 01", true),
            ("2: 0100007F:2134 0100007F:C350 06", false),
            ("3: 0100007F:2134 0700557F:C350 01", false),
            ("4: 0100007F:C350 0100007F:2134 01", false),
            ("5: 0000000000000000FFFF00000100007F:2134 0000000000000000FFFF00000700557F:C350 01", false),
            ("6: 00000000000000000000000001000000:2134 00000000000000000000000001000000:C350 01", true),
        ] {
            assert_eq!(direct_connection(line, &[8500]).is_some(), is_direct, "{line}");
        }
    }
}
