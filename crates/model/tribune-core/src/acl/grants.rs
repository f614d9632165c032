//! The direct grants of a token or role: policy links, identities and templated policies.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::object::AclId;
use super::rule::{AccessLevel, Resource, Rule};

/// The policy links and identities of a token or role.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grants {
    /// Linked policy IDs. A deleted policy grants nothing.
    pub policies: Vec<AclId>,
    /// Identities that let services register themselves and discover others.
    pub service_identities: Vec<ServiceIdentity>,
    /// Identities that grant the permissions a node's agent needs.
    pub node_identities: Vec<NodeIdentity>,
    /// Instances of built-in policy templates.
    pub templated_policies: Vec<TemplatedPolicy>,
}

/// Maximum length of an identity name, in bytes.
const IDENTITY_NAME_BYTES_MAX: usize = 256;

/// Returns whether `name` is a valid service identity name: lowercase letters, digits, and interior `-` or `_`.
pub fn is_identity_name(name: &str) -> bool {
    let is_outer = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = name.as_bytes();
    bytes.len() <= IDENTITY_NAME_BYTES_MAX
        && bytes.first().is_some_and(is_outer)
        && bytes.last().is_some_and(is_outer)
        && bytes.iter().all(|byte| is_outer(byte) || b"-_".contains(byte))
}

/// Returns whether `name` is a valid node identity name. Unlike in Consul it may have dots, as Kubernetes nodes do.
pub fn is_node_identity_name(name: &str) -> bool {
    name.len() <= IDENTITY_NAME_BYTES_MAX && name.split('.').all(is_identity_name)
}

/// Shorthand for the rules that a service needs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServiceIdentity {
    /// The name of the service.
    pub service: SmolStr,
    /// The datacenters in which it applies. Empty means all.
    pub datacenters: Vec<SmolStr>,
}

/// Shorthand for the rules that a node's agent needs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// The name of the node.
    pub node: SmolStr,
    /// The only datacenter in which it applies.
    pub datacenter: SmolStr,
}

/// An instance of a built-in policy template.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TemplatedPolicy {
    /// The template.
    pub template: PolicyTemplate,
    /// The name variable. Empty if the template takes none.
    pub name: SmolStr,
    /// The datacenters in which it applies. Empty means all.
    pub datacenters: Vec<SmolStr>,
}

/// The built-in policy templates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum PolicyTemplate {
    /// A service that registers itself.
    Service,
    /// The agent of a node.
    Node,
    /// A DNS server.
    Dns,
    /// A Nomad server.
    NomadServer,
    /// A Nomad client.
    NomadClient,
    /// An API gateway.
    ApiGateway,
    /// A scraper of the metrics port. Consul has no such template.
    Metrics,
}

impl PolicyTemplate {
    /// The name of the `agent` rule that grants access to the metrics port of all agents. It is no host's name, so the
    /// rule grants nothing else.
    pub const METRICS_AGENT: &'static str = "_metrics";

    /// All templates, sorted by name.
    pub const ALL: [Self; 7] =
        [Self::ApiGateway, Self::Dns, Self::Metrics, Self::Node, Self::NomadClient, Self::NomadServer, Self::Service];

    /// Returns the name used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Service => "builtin/service",
            Self::Node => "builtin/node",
            Self::Dns => "builtin/dns",
            Self::NomadServer => "builtin/nomad-server",
            Self::NomadClient => "builtin/nomad-client",
            Self::ApiGateway => "builtin/api-gateway",
            Self::Metrics => "builtin/metrics",
        }
    }

    /// Parses a template name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|template| template.as_str() == name)
    }

    /// Returns whether the template requires a name variable.
    pub fn needs_name(self) -> bool {
        matches!(self, Self::Service | Self::Node | Self::ApiGateway)
    }

    /// Expands the template into rules.
    pub fn rules(self, name: &str) -> Vec<Rule> {
        use AccessLevel::{Read, Write};
        use Resource::{Acl, Agent, Key, Mesh, Node, Query, Service};
        let all = Rule::for_all;
        match self {
            Self::Service => vec![
                Rule::exact(Service, name, Write),
                Rule::exact(Service, format!("{name}-sidecar-proxy"), Write),
                all(Service, Read),
                all(Node, Read),
            ],
            Self::Node => vec![Rule::exact(Node, name, Write), all(Service, Read)],
            Self::Dns => vec![all(Node, Read), all(Service, Read), all(Query, Read)],
            Self::NomadServer => vec![all(Acl, Write), all(Agent, Read), all(Node, Read), all(Service, Write)],
            Self::NomadClient => vec![all(Agent, Read), all(Node, Read), all(Key, Read), all(Service, Write)],
            Self::Metrics => vec![Rule::exact(Agent, Self::METRICS_AGENT, Read)],
            Self::ApiGateway => {
                vec![all(Mesh, Read), all(Node, Read), all(Service, Read), Rule::exact(Service, name, Write)]
            }
        }
    }
}

impl Grants {
    /// Returns whether there are no grants.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the template and name variable of each identity that applies in `datacenter`.
    pub fn identities_in(&self, datacenter: &str) -> impl Iterator<Item = (PolicyTemplate, &SmolStr)> {
        let counts = move |listed: &[SmolStr]| counts_in(listed, datacenter);
        let services = self.service_identities.iter().filter(move |it| counts(&it.datacenters));
        let nodes = self.node_identities.iter().filter(move |it| it.datacenter.eq_ignore_ascii_case(datacenter));
        let templated = self.templated_policies.iter().filter(move |it| counts(&it.datacenters));
        services
            .map(|it| (PolicyTemplate::Service, &it.service))
            .chain(nodes.map(|it| (PolicyTemplate::Node, &it.node)))
            .chain(templated.map(|it| (it.template, &it.name)))
    }
}

/// Returns whether the list includes `datacenter`. An empty list means all datacenters.
pub(super) fn counts_in(listed: &[SmolStr], datacenter: &str) -> bool {
    listed.is_empty() || listed.iter().any(|name| name.eq_ignore_ascii_case(datacenter))
}
