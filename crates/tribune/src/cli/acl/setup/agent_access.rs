//! Finds the agents of a datacenter and connects to their HTTP APIs where possible.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Context;
use futures::{StreamExt as _, stream};
use serde_json::Value;
use tribune_client::agent::{self, AgentSelf, MemberBody};
use tribune_client::{AgentAddress, Client, Config};
use tribune_gossip::MemberStatus;

use crate::cli::output::{error_text, request_failed};

/// Timeout for a request to an agent. Most unreachable agents listen only on localhost.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of agents queried concurrently.
const REQUESTS_MAX: usize = 16;

/// A reachable agent.
#[derive(Debug)]
pub(super) struct AgentAccess {
    pub(super) node: String,
    pub(super) datacenter: String,
    pub(super) client: Client,
    /// The agent's DNS interface, unless it is disabled.
    pub(super) dns: Option<AgentDns>,
    /// Whether the agent persists its tokens across restarts.
    pub(super) keeps_tokens: bool,
    /// Services registered without a token, as a map from service ID to name.
    pub(super) services_without_token: BTreeMap<String, String>,
}

/// An agent's DNS interface, as seen from this host.
#[derive(Debug)]
pub(super) enum AgentDns {
    /// It serves `domain` at `server`.
    Reachable { server: SocketAddr, domain: String },
    /// None of its addresses, of which `listener` is the first, is known to lead to the agent from here.
    Unreachable { listener: SocketAddr },
}

/// All agents of a datacenter.
#[derive(Debug)]
pub(super) struct Agents {
    pub(super) datacenter: String,
    pub(super) reached: Vec<AgentAccess>,
    /// Nodes whose agent is unreachable, with the reason.
    pub(super) unreached: Vec<(String, String)>,
}

impl AgentAccess {
    /// Contacts the agent in `config`, the agents in `more`, and all live members.
    pub(super) async fn find_all(config: &Config, more: &[String]) -> anyhow::Result<Agents> {
        let own_address = config.addresses.first().context("no agent address specified")?;
        let own =
            Self::probe(config, own_address).await.map_err(|cause| anyhow::anyhow!("Error querying agent: {cause}"))?;
        let datacenter = own.datacenter.clone();
        let members = own.client.query(&agent::members()).await;
        let members = members.map_err(|error| request_failed("Error retrieving members", &error))?.value;

        let mut reached = vec![own];
        for address in more {
            let found = Self::probe(config, &address.parse()?).await;
            reached.push(found.map_err(|cause| anyhow::anyhow!("failed to reach the agent at {address}: {cause}"))?);
        }

        let is_left = |member: &MemberBody| {
            member.status == MemberStatus::Alive as u8 && !reached.iter().any(|agent| agent.node == member.name)
        };
        let left: Vec<MemberBody> = members.into_iter().filter(is_left).collect();
        let send_query = async |member: MemberBody| {
            let found = match address_of(&member, own_address) {
                Some(address) => Self::probe(config, &address).await,
                None => Err("address unknown; specify it with -agent".to_owned()),
            };
            // Another agent may be listening on the same address.
            let found = found.and_then(|agent| match agent.node == member.name {
                true => Ok(agent),
                false => Err(format!("{} responded at this address; specify the correct one with -agent", agent.node)),
            });
            found.map_err(|reason| (member.name, reason))
        };
        let responses: Vec<_> = stream::iter(left).map(send_query).buffered(REQUESTS_MAX).collect().await;
        let mut unreached = Vec::new();
        for response in responses {
            match response {
                Ok(agent) => reached.push(agent),
                Err(silent) => unreached.push(silent),
            }
        }
        reached.retain(|agent| agent.datacenter == datacenter);
        Ok(Agents { datacenter, reached, unreached })
    }

    async fn probe(config: &Config, address: &AgentAddress) -> Result<Self, String> {
        let config = Config { addresses: vec![address.clone()], request_timeout: RESPONSE_TIMEOUT, ..config.clone() };
        let client = Client::new(config).map_err(|error| error.to_string())?;
        // The advice after the semicolon only applies to addresses that the user specified.
        let reason = |error| error_text(&error).split(';').next().unwrap_or_default().to_owned();
        let mut info = client.query(&agent::info()).await.map_err(reason)?.value;
        let services_without_token = info.stats.remove("without_token").unwrap_or_default();
        let keeps_tokens = info.debug_config.get("ACLEnableTokenPersistence") != Some(&Value::Bool(false));
        let node = info.config.node_name.clone();
        let datacenter = info.config.datacenter.clone();
        let dns = find_dns(&info, address);
        Ok(Self { node, datacenter, client, dns, keeps_tokens, services_without_token })
    }
}

/// Returns the HTTP address of a member's agent, assuming that all agents use the same port.
fn address_of(member: &MemberBody, own: &AgentAddress) -> Option<AgentAddress> {
    let AgentAddress::Tcp(url) = own else { return None };
    let mut url = url.clone();
    url.set_ip_host(member.addr.parse().ok()?).ok()?;
    Some(AgentAddress::Tcp(url))
}

/// Returns where to query the DNS of the agent whose HTTP API is at `address`, or `None` if its DNS is disabled.
fn find_dns(info: &AgentSelf, address: &AgentAddress) -> Option<AgentDns> {
    let addresses = info.debug_config.get("DNSAddrs")?.as_array()?;
    let udp = addresses.iter().filter_map(|address| address.as_str()?.strip_prefix("udp://")?.parse().ok());
    let listeners: Vec<SocketAddr> = udp.collect();
    let first = *listeners.first()?;
    let domain = info.debug_config.get("DNSDomain")?.as_str()?.trim_matches('.').to_owned();
    Some(match listeners.into_iter().find_map(|listener| query_address(listener, address)) {
        Some(server) => AgentDns::Reachable { server, domain },
        None => AgentDns::Unreachable { listener: first },
    })
}

/// Returns the address at which this host reaches a listener of the agent whose HTTP API is at `http`. The addresses
/// that another host reports, such as its loopback or a container bridge, may belong to a different machine here, so
/// only the one that has already led to that agent is used.
fn query_address(listener: SocketAddr, http: &AgentAddress) -> Option<SocketAddr> {
    let (http_ip, is_local) = match http {
        AgentAddress::Unix(_) => (None, true),
        AgentAddress::Tcp(url) => {
            let host = url.host_str()?;
            let ip = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
            (ip, host == "localhost" || ip.is_some_and(|ip| ip.is_loopback()))
        }
    };
    if listener.ip().is_unspecified() {
        return http_ip.map(|ip| SocketAddr::new(ip, listener.port()));
    }
    (is_local || http_ip == Some(listener.ip())).then_some(listener)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn members_are_contacted_on_the_port_of_the_first_agent() {
        let member = MemberBody { addr: "10.0.0.2".into(), ..MemberBody::default() };
        let address = |own: &str| address_of(&member, &own.parse().unwrap()).map(|address| address.to_string());
        assert_eq!(address("https://localhost:8501").as_deref(), Some("https://10.0.0.2:8501"));
        assert_eq!(address("unix:///run/agent"), None);
    }

    #[test]
    fn dns_is_queried_only_at_an_address_of_the_agent() {
        let check = |http: &str, listeners: &[&str], expected: &str| {
            let debug_config = json!({"DNSAddrs": listeners, "DNSDomain": "consul."});
            let mut info = AgentSelf { ..AgentSelf::default() };
            info.debug_config = serde_json::from_value(debug_config).unwrap();
            let found = match find_dns(&info, &http.parse().unwrap()) {
                Some(AgentDns::Reachable { server, .. }) => server.to_string(),
                Some(AgentDns::Unreachable { .. }) => "unreachable".to_owned(),
                None => "disabled".to_owned(),
            };
            assert_eq!(found, expected, "{http} {listeners:?}");
        };

        let remote = "http://10.0.0.1:8500";
        let loopback = "udp://127.0.0.1:8600";
        check(remote, &[loopback], "unreachable");
        check(remote, &["udp://172.17.0.1:8600"], "unreachable");
        check(remote, &[loopback, "udp://10.0.0.1:8600"], "10.0.0.1:8600");
        check(remote, &["tcp://1.1.1.1:53", "udp://0.0.0.0:8600"], "10.0.0.1:8600");
        check(remote, &["tcp://0.0.0.0:8600"], "disabled");
        check("https://server1:8501", &["udp://0.0.0.0:8600"], "unreachable");
        for local in ["http://127.0.0.1:8500", "http://[::1]:8500", "http://localhost:8500", "unix:///run/agent"] {
            check(local, &[loopback], "127.0.0.1:8600");
        }
    }
}
