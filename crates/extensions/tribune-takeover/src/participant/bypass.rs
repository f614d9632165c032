//! Notices clients on this host that still reach Consul's agent, whose writes would be acknowledged and lost.
//!
//! The agent connects to each of Consul's ports like any client, and then looks in the kernel's socket table for a
//! connection to Consul that has not come through Tribune. That finds missing translation rules and connections that
//! are older than the rules alike, for any protocol.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use http::StatusCode;
use ipnet::Ipv4Net;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use tribune_api::takeover::BYPASSED_TAG;
use tribune_os::{EstablishedConnection, established_connections};

use super::TakeoverParticipant;

/// Interval between looks at Consul's connections.
const INTERVAL: Duration = Duration::from_secs(5);

/// That interval while clients bypass this agent, as they do until its setup has loaded the rules.
pub(crate) const BYPASSED_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for each step of a look.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Consul's default ports for HTTP, HTTPS and DNS.
const USUAL_PORTS: [u16; 3] = [8500, 8501, 8600];

const UNFINISHED_ENROLLMENT: &str = "Consul does not accept the recovery token, so its clients are unknown: repeat \
                                     this host's command with -from-consul";

/// The source addresses that the rules for nftables give to Tribune's own connections to Consul.
pub const OWN_SOURCES: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 85, 0, 0), 16);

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
            sleep(if is_announced { BYPASSED_INTERVAL } else { INTERVAL }).await;
        }
        if is_announced {
            self.config.host.announce(BYPASSED_TAG, false).await;
        }
    }

    /// Describes a way on which clients reach Consul's agent, if there is one.
    pub(super) async fn find_bypass(&self) -> Option<String> {
        let listeners = match self.consul_listeners().await {
            Ok(listeners) => listeners,
            Err(reason) => return Some(reason.to_owned()),
        };
        let mut probes = Vec::new();
        for listener in listeners {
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
        let search = tokio::task::spawn_blocking(move || match established_connections() {
            Ok(connections) => connections.iter().find_map(|connection| direct_connection(connection, &ports)),
            Err(error) => Some(format!("Consul may have clients, but its connections cannot be listed: {error}")),
        });
        search.await.ok().flatten()
    }

    /// Returns the addresses at which clients expect Consul. There are none if it has been moved out of their way.
    async fn consul_listeners(&self) -> Result<Vec<String>, &'static str> {
        let consul = &self.config.consul;
        let response = timeout(STEP_TIMEOUT, consul.get("/v1/agent/self", &self.config.host.agent_secret())).await;
        // An enrollment makes Consul accept the token only after it has redirected the clients.
        if self.config.has_enrollment
            && let Ok(Err(failure)) = &response
            && failure.status == Some(StatusCode::FORBIDDEN)
        {
            return Err(UNFINISHED_ENROLLMENT);
        }
        let agent = response.ok().and_then(Result::ok).and_then(|it| serde_json::from_slice::<Value>(it.body()).ok());
        let Some(agent) = agent else {
            let host = consul.host().replace("localhost", "127.0.0.1");
            return Ok(USUAL_PORTS.map(|port| format!("{host}:{port}")).into());
        };

        let lists = ["HTTPAddrs", "HTTPSAddrs", "DNSAddrs"].map(|key| agent["DebugConfig"][key].as_array());
        let listeners = lists.into_iter().flatten().flatten().filter_map(Value::as_str);
        let listeners: Vec<_> = listeners.filter(|it| !it.starts_with("udp://")).map(str::to_owned).collect();
        let port = consul.port().filter(|port| !USUAL_PORTS.contains(port));
        let is_moved = port.is_some_and(|port| listeners.iter().any(|it| it.ends_with(&format!(":{port}"))));
        Ok(if is_moved { Vec::new() } else { listeners })
    }
}

/// Describes a connection, if it is that of a client to one of `ports`.
fn direct_connection(connection: &EstablishedConnection, ports: &[u16]) -> Option<String> {
    let client = connection.peer.ip();
    let port = connection.local.port();
    let is_own = matches!(client, IpAddr::V4(ip) if OWN_SOURCES.contains(&ip));
    let is_direct = ports.contains(&port) && !is_own;
    is_direct.then(|| format!("a connection from {client} to port {port} has reached Consul"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_of_others_to_consul_are_direct() {
        for (local, peer, is_direct) in [
            ("127.0.0.1:8500", "127.0.0.1:50000", true),
            ("127.0.0.1:8500", "127.85.0.7:50000", false),
            ("127.0.0.1:50000", "127.0.0.1:8500", false),
            ("[::1]:8500", "[::1]:50000", true),
        ] {
            let connection = EstablishedConnection { local: local.parse().unwrap(), peer: peer.parse().unwrap() };
            assert_eq!(direct_connection(&connection, &[8500]).is_some(), is_direct, "{connection:?}");
        }
    }
}
