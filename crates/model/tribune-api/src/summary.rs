//! One-line summaries of services, instances and nodes, for overviews.

use std::borrow::Cow;
use std::fmt;

use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The status of a node or instance that an operator has taken out of service.
pub const MAINTENANCE: &str = "maintenance";

/// The parameter with which `/v1/tribune/services` returns a [`ServiceDigest`]: the number of healthy services to list.
pub const DIGEST_PARAMETER: &str = "healthy-limit";

/// A service in the body of `/v1/tribune/services`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceSummary {
    /// The service name.
    pub name: String,
    /// The union of the tags of all instances.
    pub tags: Vec<String>,
    /// Number of instances whose checks all pass, including node checks.
    pub passing: usize,
    /// Number of instances whose worst check is warning.
    pub warning: usize,
    /// Number of instances with a critical check that are not in maintenance.
    pub critical: usize,
    /// Number of instances that are in maintenance, or whose node is, whatever their other checks report.
    pub maintenance: usize,
    /// Earliest time at which a currently non-passing check entered its status, in RFC 3339 format. Instances in
    /// maintenance count only if no other is unhealthy. Absent if all checks pass or if that time predates the
    /// responding server's history.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
    /// When the service lost its last usable instance, in RFC 3339 format. Absent if it has one, if all its instances
    /// are in maintenance, or if the responding server does not know.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub down_since: Option<String>,
    /// The index of the write that caused [`Self::down_since`], if the responding server knows it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub down_index: Option<u64>,
}

impl ServiceSummary {
    /// Returns the total number of instances.
    pub fn instances(&self) -> usize {
        self.passing + self.warning + self.critical + self.maintenance
    }

    /// Returns whether it has instances, all of which are passing.
    pub fn is_healthy(&self) -> bool {
        self.passing > 0 && self.passing == self.instances()
    }

    /// Returns whether an instance has failed and none is usable.
    pub fn is_down(&self) -> bool {
        self.critical > 0 && self.passing + self.warning == 0
    }

    /// Returns the time since which the service is down, or else since which it is degraded or in maintenance.
    pub fn status_since(&self) -> Option<&str> {
        if self.is_down() { self.down_since.as_deref() } else { self.since.as_deref() }
    }
}

/// The body of `/v1/tribune/services?healthy-limit`. It can also be read from the plain list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "PascalCase")]
pub struct ServiceDigest {
    /// All services that are not [healthy](ServiceSummary::is_healthy), and the first of the others, in name order.
    pub services: Vec<ServiceSummary>,
    /// Number of services, including those that are not listed.
    pub service_count: usize,
    /// Number of instances of all those services.
    pub instance_count: usize,
}

impl ServiceDigest {
    /// Counts all services, and keeps at most `healthy_limit` of the healthy ones.
    pub fn new(all: impl IntoIterator<Item = ServiceSummary>, healthy_limit: usize) -> Self {
        let mut digest = Self::default();
        let mut healthy = 0;
        for service in all {
            digest.service_count += 1;
            digest.instance_count = digest.instance_count.saturating_add(service.instances());
            healthy += usize::from(service.is_healthy());
            if !service.is_healthy() || healthy <= healthy_limit {
                digest.services.push(service);
            }
        }
        digest
    }

    /// Returns the number of services that are not listed, all of which are healthy.
    pub fn omitted(&self) -> usize {
        self.service_count.saturating_sub(self.services.len())
    }
}

impl Serialize for ServiceDigest {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, output)
    }
}

impl<'de> Deserialize<'de> for ServiceDigest {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(ServiceDigestVisitor)
    }
}

struct ServiceDigestVisitor;

impl<'de> Visitor<'de> for ServiceDigestVisitor {
    type Value = ServiceDigest;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a digest or a list of services")
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<ServiceDigest, A::Error> {
        ServiceDigest::deserialize(MapAccessDeserializer::new(fields))
    }

    /// The response to a request without the parameter, and that of version 0.1, which ignores it.
    fn visit_seq<A: SeqAccess<'de>>(self, services: A) -> Result<ServiceDigest, A::Error> {
        let all = Vec::<ServiceSummary>::deserialize(SeqAccessDeserializer::new(services))?;
        Ok(ServiceDigest::new(all, usize::MAX))
    }
}

/// A service in the body of `/v1/tribune/services?brief`: a [`ServiceSummary`] with only its name and the counts that
/// are not zero.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BriefService<'a> {
    /// The service name.
    #[serde(borrow)]
    pub name: Cow<'a, str>,
    /// See [`ServiceSummary::passing`].
    #[serde(skip_serializing_if = "is_zero")]
    pub passing: usize,
    /// See [`ServiceSummary::warning`].
    #[serde(skip_serializing_if = "is_zero")]
    pub warning: usize,
    /// See [`ServiceSummary::critical`].
    #[serde(skip_serializing_if = "is_zero")]
    pub critical: usize,
    /// See [`ServiceSummary::maintenance`].
    #[serde(skip_serializing_if = "is_zero")]
    pub maintenance: usize,
}

impl<'a> From<&'a ServiceSummary> for BriefService<'a> {
    fn from(summary: &'a ServiceSummary) -> Self {
        let ServiceSummary { passing, warning, critical, maintenance, .. } = *summary;
        Self { name: Cow::Borrowed(&summary.name), passing, warning, critical, maintenance }
    }
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}

/// The body of `/v1/tribune/search`. Each list has at most `limit` entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SearchBody {
    /// The services that match by name or tag.
    pub services: Vec<ServiceSummary>,
    /// The nodes that match by name or address.
    pub nodes: Vec<NodeSummary>,
    /// The instances that match by ID or address, unless their service or their node's address matches too.
    pub instances: Vec<InstanceSummary>,
    /// The keys that match by name.
    pub keys: Vec<String>,
}

/// An instance in the body of `/v1/tribune/instances`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InstanceSummary {
    /// Name of the instance's service.
    pub service: String,
    /// Instance ID.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The node that the instance runs on.
    pub node: String,
    /// The service address, or the node's address if it has none.
    pub address: String,
    /// The instance's port, or 0.
    pub port: u16,
    /// The worst status among the checks of the instance and its node (`passing`, `warning` or `critical`), or `maintenance`.
    pub status: String,
}

/// A node in the body of `/v1/tribune/nodes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeSummary {
    /// The node name.
    pub node: String,
    /// The node's address.
    pub address: String,
    /// The worst of all checks on it (`passing`, `warning` or `critical`), except those of instances in maintenance. It is
    /// `maintenance` if the node is in maintenance, or if nothing else is wrong and one of its instances is.
    pub status: String,
    /// The node's availability zone, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Whether the node has no liveness check, as when it was registered without an agent.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub external: bool,
    /// Number of instances on the node.
    pub instances: usize,
    /// Number of critical checks on the node, except those of instances or nodes in maintenance.
    pub critical: usize,
    /// See [`ServiceSummary::since`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
}

/// A locked key in the body of `/v1/tribune/locks`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LockSummary {
    /// The key.
    pub key: String,
    /// The ID of the session that holds it.
    pub session: String,
}
