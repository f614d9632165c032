//! The agent at which a scenario's requests enter, and how requests are adapted to it.

use anyhow::{Context, Result};

use super::access_control::MANAGEMENT_TOKEN;
use super::dns;
use crate::http::{Request, Response};
use crate::node::TestNode;

/// The datacenter that scenarios read and write.
pub(super) const DATACENTER: &str = "dc1";
/// Paths that are never forwarded, because they concern the agent that receives them.
const AGENT_PATHS: [&str; 2] = ["/v1/agent/", "/v1/event/list"];
const TOKEN_HEADER: &str = "X-Consul-Token";

/// A property of an entry point, for `# skip if CONDITION: reason`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    /// `single`: the datacenter consists of one server.
    Single,
    /// `cluster`: the datacenter has three servers and a client agent, and is federated.
    Cluster,
    /// `client`: requests enter at a client agent.
    Client,
    /// `remote`: requests enter in another datacenter.
    Remote,
    /// `acl`: ACLs are enabled and deny by default.
    Acl,
    /// `no-acl`: ACLs are disabled.
    NoAcl,
    /// `# tribune only: reason`: the binary under test is Consul.
    Consul,
}

/// The destination of the requests in one run of a scenario.
pub(super) struct EntryPoint<'a> {
    /// Names the entry point in failure messages.
    pub(super) label: &'static str,
    /// Receives all requests except those for [`AGENT_PATHS`].
    pub(super) node: &'a TestNode,
    /// Receives the requests for [`AGENT_PATHS`]. For a remote entry point this is the agent of the same name in
    /// [`DATACENTER`]; otherwise it is `node`.
    pub(super) agent: &'a TestNode,
    /// The node name of `node` and `agent`.
    pub(super) name: String,
    pub(super) conditions: Vec<Condition>,
}

impl Condition {
    pub(super) fn parse(word: &str) -> Option<Self> {
        Some(match word {
            "single" => Self::Single,
            "cluster" => Self::Cluster,
            "client" => Self::Client,
            "remote" => Self::Remote,
            "acl" => Self::Acl,
            "no-acl" => Self::NoAcl,
            _ => return None,
        })
    }

    pub(super) fn of_acl(is_enabled: bool) -> Self {
        if is_enabled { Self::Acl } else { Self::NoAcl }
    }
}

impl EntryPoint<'_> {
    pub(super) fn meets_any(&self, conditions: &[Condition]) -> bool {
        conditions.iter().any(|condition| self.conditions.contains(condition))
    }

    /// Sends a step's request. With ACLs, a request without a token header gets the management token.
    pub(super) fn send(&self, mut request: Request) -> Result<Response> {
        let is_remote = self.meets_any(&[Condition::Remote]);
        if request.method == dns::METHOD {
            return dns::send(&request, self.node.dns(), is_remote.then_some(DATACENTER));
        }
        if self.meets_any(&[Condition::Acl]) && !request.headers.iter().any(|(name, _)| name == TOKEN_HEADER) {
            request = request.header(TOKEN_HEADER, MANAGEMENT_TOKEN);
        }
        if is_agent_path(&request.target) {
            return request.send(self.agent.http());
        }
        if is_remote && !request.target.contains("dc=") {
            return self.send_with_datacenter(request);
        }
        request.send(self.node.http())
    }

    /// Adds `dc` to the request. A redirect must keep that parameter, which is then removed from its `Location`.
    fn send_with_datacenter(&self, mut request: Request) -> Result<Response> {
        let parameter = format!("{}dc={DATACENTER}", if request.target.contains('?') { '&' } else { '?' });
        request.target.push_str(&parameter);
        let mut response = request.send(self.node.http())?;
        for (_, location) in response.headers.iter_mut().filter(|(name, _)| name.eq_ignore_ascii_case("location")) {
            let local = location.strip_suffix(&parameter);
            *location = local.with_context(|| format!("the redirect to {location} drops the datacenter"))?.to_owned();
        }
        Ok(response)
    }
}

/// Whether a request concerns only the agent that receives it.
pub(super) fn is_agent_path(target: &str) -> bool {
    AGENT_PATHS.iter().any(|path| target.starts_with(path))
}
