//! The role and version of each node's agent. They come from gossip, because the catalog does not have them.

use std::collections::HashMap;

use tribune_api::agent::MemberBody;
use tribune_api::servers::ServersBody;
use tribune_api::summary::NodeSummary;

use crate::api::{ApiSession, ApiTarget};
use crate::servers::DETAIL_WAIT_MAX;

const SERVER: &str = "Server";
const CLIENT: &str = "Client";
/// The role of a node without an agent.
pub(super) const EXTERNAL: &str = "External";

/// The agents of a datacenter that the user may read.
#[derive(Debug, Default)]
pub(super) struct NodeAgents {
    /// The role and version of each agent, keyed by its name in lowercase.
    known: HashMap<String, (&'static str, String)>,
    /// Whether `known` has all servers and nothing else. Another datacenter does not list its client agents.
    has_only_servers: bool,
}

impl NodeAgents {
    pub(super) async fn load(api: &ApiSession) -> Self {
        let mut agents = Self::default();
        if !api.is_remote {
            for mut member in api.get_or_default::<Vec<MemberBody>>(ApiTarget::new("/v1/agent/members")).await {
                let role = if member.tags.get("role").is_some_and(|role| role == "consul") { SERVER } else { CLIENT };
                let version = member.tags.remove("tribune").unwrap_or_default();
                agents.known.insert(member.name.to_lowercase(), (role, version));
            }
        } else if let Ok(listed) =
            api.within(DETAIL_WAIT_MAX, api.get::<ServersBody>(ApiTarget::new("/v1/tribune/servers"))).await
        {
            for server in listed.value.servers {
                agents.known.insert(server.name.to_lowercase(), (SERVER, server.version));
            }
            agents.has_only_servers = !agents.known.is_empty();
        }
        agents
    }

    /// Returns `None` if the role is unknown.
    pub(super) fn role(&self, node: &NodeSummary) -> Option<&'static str> {
        match self.known.get(&node.node.to_lowercase()) {
            Some((role, _)) => Some(*role),
            None if node.external => Some(EXTERNAL),
            None => self.has_only_servers.then_some(CLIENT),
        }
    }

    /// Returns `None` if the version is unknown.
    pub(super) fn version(&self, node: &NodeSummary) -> Option<&str> {
        let (_, version) = self.known.get(&node.node.to_lowercase())?;
        Some(version.as_str()).filter(|version| !version.is_empty())
    }

    pub(super) fn versions_differ(&self) -> bool {
        let mut versions = self.known.values().map(|(_, version)| version);
        versions.next().is_some_and(|first| versions.any(|version| version != first))
    }
}
