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
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of agents queried concurrently.
const REQUESTS_MAX: usize = 16;

/// A reachable agent.
#[derive(Debug)]
pub(super) struct AgentAccess {
    pub(super) node: String,
    pub(super) datacenter: String,
    pub(super) client: Client,
    /// The agent's DNS address and domain.
    pub(super) dns: Option<(SocketAddr, String)>,
    /// Whether the agent persists its tokens across restarts.
    pub(super) keeps_tokens: bool,
    /// Services registered without a token, as a map from service ID to name.
    pub(super) services_without_token: BTreeMap<String, String>,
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
        let own = Self::ask(config, own_address).await.map_err(|why| anyhow::anyhow!("Error querying agent: {why}"))?;
        let datacenter = own.datacenter.clone();
        let members = own.client.query(&agent::members()).await;
        let members = members.map_err(|error| request_failed("Error retrieving members", &error))?.value;

        let mut reached = vec![own];
        for address in more {
            let found = Self::ask(config, &address.parse()?).await;
            reached.push(found.map_err(|why| anyhow::anyhow!("failed to reach the agent at {address}: {why}"))?);
        }
        let is_left = |member: &MemberBody| {
            member.status == MemberStatus::Alive as u8 && !reached.iter().any(|agent| agent.node == member.name)
        };
        let left: Vec<MemberBody> = members.into_iter().filter(is_left).collect();
        let ask = async |member: MemberBody| {
            let found = match address_of(&member, own_address) {
                Some(address) => Self::ask(config, &address).await,
                None => Err("address unknown; specify it with -agent".to_owned()),
            };
            // Another agent may be listening on the same address.
            let found = found.and_then(|agent| match agent.node == member.name {
                true => Ok(agent),
                false => Err(format!("{} responded at this address; specify the correct one with -agent", agent.node)),
            });
            found.map_err(|reason| (member.name, reason))
        };
        let answers: Vec<_> = stream::iter(left).map(ask).buffered(REQUESTS_MAX).collect().await;
        let mut unreached = Vec::new();
        for answer in answers {
            match answer {
                Ok(agent) => reached.push(agent),
                Err(silent) => unreached.push(silent),
            }
        }
        reached.retain(|agent| agent.datacenter == datacenter);
        Ok(Agents { datacenter, reached, unreached })
    }

    async fn ask(config: &Config, address: &AgentAddress) -> Result<Self, String> {
        let config = Config { addresses: vec![address.clone()], request_timeout: ANSWER_TIMEOUT, ..config.clone() };
        let client = Client::new(config).map_err(|error| error.to_string())?;
        // The advice after the semicolon only applies to addresses that the user specified.
        let reason = |error| error_text(&error).split(';').next().unwrap_or_default().to_owned();
        let mut info = client.query(&agent::info()).await.map_err(reason)?.value;
        let services_without_token = info.stats.remove("without_token").unwrap_or_default();
        let keeps_tokens = info.debug_config.get("ACLEnableTokenPersistence") != Some(&Value::Bool(false));
        let (node, datacenter) = (info.config.node_name.clone(), info.config.datacenter.clone());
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

/// Returns an agent's UDP DNS address and domain. A wildcard address is replaced by the host of its HTTP address.
fn find_dns(info: &AgentSelf, address: &AgentAddress) -> Option<(SocketAddr, String)> {
    let addresses = info.debug_config.get("DNSAddrs")?.as_array()?;
    let mut udp = addresses.iter().filter_map(|address| address.as_str()?.strip_prefix("udp://")?.parse().ok());
    let mut server: SocketAddr = udp.next()?;
    if server.ip().is_unspecified() {
        let AgentAddress::Tcp(url) = address else { return None };
        server.set_ip(url.host_str()?.trim_matches(['[', ']']).parse::<IpAddr>().ok()?);
    }
    let domain = info.debug_config.get("DNSDomain")?.as_str()?;
    Some((server, domain.trim_matches('.').to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn members_are_looked_for_at_the_port_of_the_first_agent() {
        let member = MemberBody { addr: "10.0.0.2".into(), ..MemberBody::default() };
        let address = |own: &str| address_of(&member, &own.parse().unwrap()).map(|address| address.to_string());
        assert_eq!(address("https://localhost:8501").as_deref(), Some("https://10.0.0.2:8501"));
        assert_eq!(address("unix:///run/agent"), None);
    }

    #[test]
    fn dns_is_asked_where_it_listens() {
        let dns = |listens: &str| {
            let debug_config = json!({"DNSAddrs": ["tcp://1.1.1.1:53", listens], "DNSDomain": "consul."});
            let mut info = AgentSelf { ..AgentSelf::default() };
            info.debug_config = serde_json::from_value(debug_config).unwrap();
            find_dns(&info, &"http://10.0.0.1:8500".parse().unwrap()).map(|(server, _)| server.to_string())
        };
        assert_eq!(dns("udp://127.0.0.1:8600").as_deref(), Some("127.0.0.1:8600"));
        assert_eq!(dns("udp://0.0.0.0:8600").as_deref(), Some("10.0.0.1:8600"));
        assert_eq!(dns("tcp://0.0.0.0:8600"), None);
    }
}
