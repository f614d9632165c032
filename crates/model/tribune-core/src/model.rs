//! The catalog data model: nodes, service instances and checks.
//!
//! Collections that are usually empty (tags, metadata, tagged addresses) are boxed slices: a datacenter has 100,000 of
//! them, and an empty map costs more than a populated slice.
//!
//! Logs and snapshots encode [`Versioned`] records of nodes, instances (with their weights) and checks by field
//! position, so their field order must not change.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};
use smol_str::SmolStr;

use crate::ids::{CheckId, FoldedName, Index, InstanceId, NodeName, ServiceName};
use crate::locality::Locality;
use crate::secret::{SecretHeaders, SecretUrl};

/// A small sorted map with unique keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(SmolStr, V)>")]
#[serde(bound(deserialize = "V: Deserialize<'de>"))]
pub struct SmallMap<V = SmolStr>(Box<[(SmolStr, V)]>);

impl<V> SmallMap<V> {
    /// The value under `key`, which is compared exactly.
    pub fn get(&self, key: &str) -> Option<&V> {
        let at = self.0.binary_search_by(|(name, _)| name.as_str().cmp(key)).ok()?;
        Some(&self.0[at].1)
    }

    /// All pairs in the order of their keys.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&SmolStr, &V)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    /// Returns whether the map is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<V> Default for SmallMap<V> {
    fn default() -> Self {
        Self(Box::default())
    }
}

impl<V> From<Vec<(SmolStr, V)>> for SmallMap<V> {
    /// Keeps the last value for a duplicate key, as in a JSON object.
    fn from(mut pairs: Vec<(SmolStr, V)>) -> Self {
        pairs.reverse();
        pairs.sort_by(|a, b| a.0.cmp(&b.0));
        pairs.dedup_by(|a, b| a.0 == b.0);
        Self(pairs.into_boxed_slice())
    }
}

impl<V> FromIterator<(SmolStr, V)> for SmallMap<V> {
    fn from_iter<I: IntoIterator<Item = (SmolStr, V)>>(pairs: I) -> Self {
        Self::from(pairs.into_iter().collect::<Vec<_>>())
    }
}

/// A record of a table, with the log positions of its creation and of its last change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned<T> {
    /// The record itself.
    pub value: T,
    /// Raft index at which the record was created (`CreateIndex`).
    pub created: Index,
    /// Raft index at which the record was last modified (`ModifyIndex`).
    pub modified: Index,
}

/// A host that runs services.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node name, which identifies the node in the catalog.
    pub name: NodeName,
    /// The node's UUID in lowercase, or empty for nodes registered without one.
    pub id: SmolStr,
    /// The node's IP address or hostname.
    pub address: SmolStr,
    /// Further addresses by purpose (`lan`, `wan`, `lan_ipv4`, …).
    pub tagged_addresses: SmallMap,
    /// Arbitrary metadata.
    pub meta: SmallMap,
    /// Region and zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locality: Option<Arc<Locality>>,
}

impl Node {
    /// Creates a node with only a name and an address.
    pub fn new(name: NodeName, address: impl Into<SmolStr>) -> Self {
        let tagged_addresses = SmallMap::default();
        let meta = SmallMap::default();
        Self { name, id: SmolStr::default(), address: address.into(), tagged_addresses, meta, locality: None }
    }
}

/// An address and port of a service under some tag.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceAddress {
    /// IP address or host name.
    pub address: SmolStr,
    /// Port.
    pub port: u16,
}

/// The share of traffic that an instance should get, relative to other instances of its service (SRV weight).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceWeights {
    /// While all checks pass; 1 to 65535.
    pub passing: u16,
    /// While the worst check is a warning; 0 to 65535.
    pub warning: u16,
}

impl Default for ServiceWeights {
    fn default() -> Self {
        Self { passing: 1, warning: 1 }
    }
}

/// One port of a service that has several.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedPort {
    /// The port name, unique within the service.
    pub name: SmolStr,
    /// Port, never 0.
    pub port: u16,
    /// Whether this port is used when none is named. Exactly one port of a service is the default.
    pub is_default: bool,
}

/// The service kind of a proxy for one service.
pub const CONNECT_PROXY: &str = "connect-proxy";

/// An instance's role in a service mesh. Tribune runs no mesh; it only stores proxy and gateway registrations for
/// lookup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshRole {
    /// `connect-proxy`, `mesh-gateway`, … as it was given; empty for an ordinary service.
    pub kind: SmolStr,
    /// The proxy's destination service, or empty.
    pub destination: SmolStr,
    /// The API's `Proxy` object as JSON.
    pub proxy: SmolStr,
    /// Whether the agent registered it together with its destination service and removes both together.
    pub is_sidecar: bool,
}

/// One running instance of a service on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceInstance {
    /// The instance ID, unique on the node.
    pub id: InstanceId,
    /// The name of the service.
    pub name: ServiceName,
    /// Labels in the order given, duplicates kept.
    pub tags: Box<[SmolStr]>,
    /// The instance's IP address or hostname; empty means the node's address.
    pub address: SmolStr,
    /// Further addresses by purpose.
    pub tagged_addresses: SmallMap<ServiceAddress>,
    /// Arbitrary metadata.
    pub meta: SmallMap,
    /// Port, 0 when it has none.
    pub port: u16,
    /// Path of a Unix socket, or empty.
    #[serde(default)]
    pub socket_path: Box<str>,
    /// SRV weights.
    pub weights: ServiceWeights,
    /// Whether the tags may be changed in the catalog without the agent reverting them.
    pub enable_tag_override: bool,
    /// Whether the instance supports the service mesh's protocol natively.
    #[serde(default)]
    pub connect_native: bool,
    /// All ports of a multi-port instance; [`ServiceInstance::port`] is the default one.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub named_ports: Box<[NamedPort]>,
    /// The instance's service mesh role, which is usually `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh: Option<Arc<MeshRole>>,
    /// Region and zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locality: Option<Arc<Locality>>,
}

impl ServiceInstance {
    /// An instance at the address of its node, without a port.
    pub fn new(id: InstanceId, name: ServiceName) -> Self {
        Self {
            id,
            name,
            tags: Box::default(),
            address: SmolStr::default(),
            tagged_addresses: SmallMap::default(),
            meta: SmallMap::default(),
            port: 0,
            socket_path: Box::default(),
            weights: ServiceWeights::default(),
            enable_tag_override: false,
            connect_native: false,
            named_ports: Box::default(),
            mesh: None,
            locality: None,
        }
    }

    /// Returns the port with this name, ignoring case.
    pub fn named_port(&self, name: &str) -> Option<u16> {
        self.named_ports.iter().find(|port| port.name.eq_ignore_ascii_case(name)).map(|port| port.port)
    }

    /// Returns the service for which mesh clients connect to this instance: that of a proxy, or its own if it is
    /// mesh-native.
    pub fn mesh_destination(&self) -> Option<FoldedName> {
        match &self.mesh {
            Some(role) if role.kind == CONNECT_PROXY => Some(FoldedName::new(&role.destination)),
            _ => self.connect_native.then(|| self.name.folded()),
        }
    }
}

/// The health of a check or an instance. Ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum HealthStatus {
    /// Healthy.
    Passing,
    /// Usable, but needs attention.
    Warning,
    /// Not usable.
    Critical,
}

impl HealthStatus {
    /// Returns the name used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

impl fmt::Display for HealthStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Converts `text` to a shared string. Empty strings, such as most notes, do not allocate.
pub fn shared_text(text: &str) -> Arc<str> {
    if text.is_empty() { Arc::default() } else { text.into() }
}

fn deserialize_shared_text<'de, D: Deserializer<'de>>(input: D) -> Result<Arc<str>, D::Error> {
    Ok(shared_text(&String::deserialize(input)?))
}

/// The result of a check as the catalog shows it. Name and tags of its service are not stored here: they are
/// those of the instance it belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The check ID, unique on the node.
    pub id: CheckId,
    /// The human-readable name.
    pub name: SmolStr,
    /// The check's current status.
    pub status: HealthStatus,
    /// Free-form notes from the check's definition.
    #[serde(deserialize_with = "deserialize_shared_text")]
    pub notes: Arc<str>,
    /// The output of the last probe.
    #[serde(deserialize_with = "deserialize_shared_text")]
    pub output: Arc<str>,
    /// The instance that the check belongs to; `None` for a node check.
    pub service_id: Option<InstanceId>,
    /// The kind of check (`http`, `ttl`, …), or empty.
    pub kind: SmolStr,
    /// The probe definition, for external monitors; `None` for an agent's own checks.
    pub definition: Option<Arc<CheckDefinition>>,
    /// The formatted probe interval (`10s`), or empty.
    #[serde(default)]
    pub interval: SmolStr,
    /// The formatted probe timeout, or empty.
    #[serde(default)]
    pub timeout: SmolStr,
}

impl Check {
    /// The type of a check whose status follows a session on its node.
    pub const SESSION_KIND: &'static str = "session";

    /// Creates a node check with empty output and no other details.
    pub fn new(id: CheckId, name: impl Into<SmolStr>, status: HealthStatus) -> Self {
        Self {
            id,
            name: name.into(),
            status,
            notes: Arc::default(),
            output: Arc::default(),
            service_id: None,
            kind: SmolStr::default(),
            definition: None,
            interval: SmolStr::default(),
            timeout: SmolStr::default(),
        }
    }
}

/// The probe settings of a check. Each kind has its own fields; [`CheckSpec::kind`](crate::CheckSpec::kind) determines
/// which apply.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckDefinition {
    /// URL of an HTTP probe.
    pub http: SecretUrl,
    /// Request headers of an HTTP probe.
    pub header: SecretHeaders,
    /// Request method of an HTTP probe; empty means GET.
    pub method: SmolStr,
    /// Request body of an HTTP probe.
    pub body: SmolStr,
    /// Whether a redirect is treated as the final response instead of being followed.
    pub disable_redirects: bool,
    /// Name expected in the server's certificate.
    pub tls_server_name: SmolStr,
    /// Whether certificates are accepted without verification.
    pub tls_skip_verify: bool,
    /// `host:port` of a TCP probe.
    pub tcp: SmolStr,
    /// Whether a TCP probe completes a TLS handshake.
    pub tcp_use_tls: bool,
    /// `host:port` of a UDP probe.
    pub udp: SmolStr,
    /// `host:port[/service]` of a gRPC health probe.
    pub grpc: SmolStr,
    /// Whether the gRPC probe uses TLS.
    pub grpc_use_tls: bool,
    /// `host:port` of an HTTP/2 ping probe.
    pub h2ping: SmolStr,
    /// Whether the HTTP/2 ping probe uses TLS.
    pub h2ping_use_tls: bool,
    /// Name of an operating system service.
    pub os_service: SmolStr,
    /// Program and arguments of a script probe.
    pub script_args: Box<[SmolStr]>,
    /// Container in which a script probe runs.
    pub docker_container_id: SmolStr,
    /// Shell of a container probe.
    pub shell: SmolStr,
    /// Node whose health an alias check copies; empty means this node.
    pub alias_node: SmolStr,
    /// Instance whose health an alias check copies.
    pub alias_service: SmolStr,
    /// Time within which a TTL check must be renewed.
    pub ttl: Option<Duration>,
    /// Time between probes.
    pub interval: Option<Duration>,
    /// Time limit of a probe.
    pub timeout: Option<Duration>,
    /// How long the check may be critical before its service is removed.
    pub deregister_critical_service_after: Option<Duration>,
    /// Maximum output size in bytes.
    pub output_max_size: Option<u32>,
    /// Name of the sessions that a check of the type [`Check::SESSION_KIND`] follows.
    #[serde(skip_serializing_if = "SmolStr::is_empty")]
    pub session_name: SmolStr,
}
