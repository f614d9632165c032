//! Zero-copy serialization of responses directly from the core's views.
//!
//! Each type corresponds to one of Consul's JSON objects. Field order, nullable fields and omitted fields follow the
//! reference version.

use std::borrow::Cow;
use std::time::Duration;

use serde::ser::{SerializeMap, SerializeStruct};
use serde::{Serialize, Serializer};
use tribune_core::check::{is_external_node, is_maintenance_check, truncate_output};
use tribune_core::state::{CheckView, InstanceView, NodeView, ServiceView};
use tribune_core::{
    Check, CheckDefinition, HealthStatus, Node, SecretUrl, ServiceAddress, ServiceInstance, SmallMap, Versioned,
};

use crate::address_translation::AddressTranslation;
use crate::catalog::{PortBody, WeightsBody};
use crate::duration::GoDuration;
use crate::error::ApiError;
use crate::json::{DisplayJson, Layout, MapJson, SeqJson, object_to_vec, to_vec};
use crate::mesh::ProxyBody;

/// JSON representation of a node.
#[derive(Debug, Clone, Copy)]
pub struct NodeJson<'a> {
    /// The node.
    pub node: &'a Versioned<Node>,
    /// The node's datacenter.
    pub datacenter: &'a str,
    /// Address translation to apply.
    pub addresses: AddressTranslation,
}

impl Serialize for NodeJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Versioned { value: node, created, modified } = self.node;
        let mut out = serializer.serialize_struct("Node", 8)?;
        out.serialize_field("ID", &node.id)?;
        out.serialize_field("Node", node.name.as_str())?;
        out.serialize_field("Address", self.addresses.node_address(node))?;
        out.serialize_field("Datacenter", self.datacenter)?;
        out.serialize_field("TaggedAddresses", &NullablePairsJson(&node.tagged_addresses))?;
        out.serialize_field("Meta", &NullablePairsJson(&node.meta))?;
        if let Some(locality) = &node.locality {
            out.serialize_field("Locality", locality)?;
        }
        out.serialize_field("CreateIndex", &created.0)?;
        out.serialize_field("ModifyIndex", &modified.0)?;
        out.end()
    }
}

/// JSON representation of an instance in health and node responses, with the given address translation.
#[derive(Debug, Clone, Copy)]
pub struct ServiceJson<'a>(pub &'a Versioned<ServiceInstance>, pub AddressTranslation);

impl Serialize for ServiceJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Versioned { value: service, created, modified } = self.0;
        let mut out = serializer.serialize_struct("Service", 13)?;
        if let Some(role) = service.mesh.as_deref().filter(|role| !role.kind.is_empty()) {
            out.serialize_field("Kind", &role.kind)?;
        }

        out.serialize_field("ID", service.id.as_str())?;
        out.serialize_field("Service", service.name.as_str())?;
        out.serialize_field("Tags", &service.tags)?;
        out.serialize_field("Address", self.1.service_address(service))?;
        if !service.tagged_addresses.is_empty() {
            out.serialize_field("TaggedAddresses", &tagged_addresses_json(&service.tagged_addresses))?;
        }

        out.serialize_field("Meta", &NullablePairsJson(&service.meta))?;
        out.serialize_field("Port", &self.1.service_port(service))?;
        if !service.named_ports.is_empty() {
            out.serialize_field("Ports", &ports_json(service))?;
        }
        if !service.socket_path.is_empty() {
            out.serialize_field("SocketPath", &service.socket_path)?;
        }

        out.serialize_field("Weights", &WeightsBody::from(service.weights))?;
        out.serialize_field("EnableTagOverride", &service.enable_tag_override)?;
        if let Some(locality) = &service.locality {
            out.serialize_field("Locality", locality)?;
        }
        out.serialize_field("Proxy", &ProxyJson(service))?;
        out.serialize_field("Connect", &connect_json(service))?;
        out.serialize_field("PeerName", "")?;
        out.serialize_field("CreateIndex", &created.0)?;
        out.serialize_field("ModifyIndex", &modified.0)?;
        out.end()
    }
}

/// JSON representation of an instance and its node as one flat object.
#[derive(Debug, Clone, Copy)]
pub struct CatalogServiceJson<'a> {
    /// The instance and its node.
    pub instance: InstanceView<'a>,
    /// The datacenter they are in.
    pub datacenter: &'a str,
    /// Address translation to apply.
    pub addresses: AddressTranslation,
}

impl Serialize for CatalogServiceJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let node = &self.instance.node.value;
        let Versioned { value: service, created, modified } = self.instance.service;
        let mut out = serializer.serialize_struct("CatalogService", 20)?;
        out.serialize_field("ID", &node.id)?;
        out.serialize_field("Node", node.name.as_str())?;
        out.serialize_field("Address", self.addresses.node_address(node))?;
        out.serialize_field("Datacenter", self.datacenter)?;
        out.serialize_field("TaggedAddresses", &NullablePairsJson(&node.tagged_addresses))?;
        out.serialize_field("NodeMeta", &NullablePairsJson(&node.meta))?;
        out.serialize_field("ServiceKind", service.mesh.as_ref().map_or("", |role| role.kind.as_str()))?;
        out.serialize_field("ServiceID", service.id.as_str())?;
        out.serialize_field("ServiceName", service.name.as_str())?;
        out.serialize_field("ServiceTags", &service.tags)?;
        out.serialize_field("ServiceAddress", self.addresses.service_address(service))?;
        if !service.tagged_addresses.is_empty() {
            out.serialize_field("ServiceTaggedAddresses", &tagged_addresses_json(&service.tagged_addresses))?;
        }

        out.serialize_field("ServiceWeights", &WeightsBody::from(service.weights))?;
        out.serialize_field("ServiceMeta", &MapJson::new(service.meta.iter()))?;
        out.serialize_field("ServicePort", &self.addresses.service_port(service))?;
        if !service.named_ports.is_empty() {
            out.serialize_field("ServicePorts", &ports_json(service))?;
        }

        out.serialize_field("ServiceSocketPath", &service.socket_path)?;
        out.serialize_field("ServiceEnableTagOverride", &service.enable_tag_override)?;
        out.serialize_field("ServiceProxy", &ProxyJson(service))?;
        out.serialize_field("ServiceConnect", &connect_json(service))?;
        out.serialize_field("ServiceLocality", &service.locality)?;
        out.serialize_field("CreateIndex", &created.0)?;
        out.serialize_field("ModifyIndex", &modified.0)?;
        out.end()
    }
}

/// Body of `/v1/catalog/node/:node`: the node and its instances that passed filtering, keyed by ID.
#[derive(Debug, Clone, Copy)]
pub struct NodeServicesJson<'a> {
    /// The node.
    pub node: NodeJson<'a>,
    /// The node's service instances, sorted by ID.
    pub services: &'a [ServiceJson<'a>],
}

impl Serialize for NodeServicesJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = serializer.serialize_struct("NodeServices", 2)?;
        out.serialize_field("Node", &self.node)?;
        let services = self.services.iter().map(|service| (service.0.value.id.as_str(), service));
        out.serialize_field("Services", &MapJson::new(services))?;
        out.end()
    }
}

/// Body of `/v1/catalog/node-services/:node`. Both fields are `null` if the node does not exist.
#[derive(Debug, Clone, Copy)]
pub struct NodeServiceListJson<'a>(pub Option<NodeServicesJson<'a>>);

impl Serialize for NodeServiceListJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = serializer.serialize_struct("NodeServiceList", 2)?;
        out.serialize_field("Node", &self.0.map(|found| found.node))?;
        out.serialize_field("Services", &self.0.map(|found| found.services))?;
        out.end()
    }
}

impl<'a> NodeJson<'a> {
    /// Represents the node of a view.
    pub fn new(view: &NodeView<'a>, datacenter: &'a str, addresses: AddressTranslation) -> Self {
        Self { node: view.node(), datacenter, addresses }
    }
}

/// Renders the body of `/v1/catalog/services`: each service name with the union of its instances' tags.
pub fn render_services<'a>(
    services: impl Iterator<Item = ServiceView<'a>>,
    layout: Layout,
) -> Result<Vec<u8>, ApiError> {
    let pairs = services.map(|service| (service.name().as_str(), SeqJson::new(service.tags())));
    object_to_vec(pairs, layout)
}

/// JSON representation of a check, used by all check lists.
#[derive(Debug, Clone, Copy)]
pub struct CheckJson<'a> {
    /// Name of the node it is on.
    pub node: &'a str,
    /// The check.
    pub check: &'a Check,
    /// The instance that the check belongs to, if any.
    pub service: Option<&'a ServiceInstance>,
    /// Create and modify indexes; zero for checks that exist only on an agent.
    pub indexes: (u64, u64),
    /// How the secrets in the definition are shown, or `None` if the caller may not see them.
    pub secrets: Option<SecretVisibility>,
}

impl<'a> From<CheckView<'a>> for CheckJson<'a> {
    fn from(view: CheckView<'a>) -> Self {
        let Versioned { value: check, created, modified } = view.check;
        let node = &view.node.value;
        let secrets = if !view.shows_secrets() {
            None
        } else if is_external_node(node) {
            // consul-esm reads the definitions on external nodes from the catalog, including their passwords.
            Some(SecretVisibility::Exposed)
        } else {
            Some(SecretVisibility::Masked)
        };
        let indexes = (created.0, modified.0);
        Self { node: node.name.as_str(), check, service: view.service, indexes, secrets }
    }
}

impl Serialize for CheckJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.serialize_with_tags(serializer, self.service.map_or(&[][..], |service| &service.tags))
    }
}

/// A check with only the start of its output, for summaries of many checks.
#[derive(Debug, Clone, Copy)]
pub struct BriefCheckJson<'a>(pub CheckJson<'a>);

impl BriefCheckJson<'_> {
    /// Maximum bytes of output: enough for the target of a probe and the cause of its failure.
    const OUTPUT_BYTES_MAX: usize = 512;
}

impl Serialize for BriefCheckJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Secrets are removed first, because one that is cut in two would not be recognized.
        let mut check = self.0.visible_check().into_owned();
        let output = truncate_output(check.output.trim_start(), Self::OUTPUT_BYTES_MAX).into();
        check.output = output;
        CheckJson { check: &check, ..self.0 }.serialize(serializer)
    }
}

/// A check in the results of a transaction, where Consul writes `null` if there are no tags.
pub(crate) struct TxnCheckJson<'a>(pub(crate) CheckJson<'a>);

impl Serialize for TxnCheckJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let tags = self.0.service.map(|service| &service.tags).filter(|tags| !tags.is_empty());
        self.0.serialize_with_tags(serializer, tags)
    }
}

impl CheckJson<'_> {
    /// Returns the check as far as the caller may see it.
    pub(crate) fn visible_check(&self) -> Cow<'_, Check> {
        if self.secrets.is_some() { Cow::Borrowed(self.check) } else { self.check.without_secrets() }
    }

    fn serialize_with_tags<S: Serializer>(&self, serializer: S, tags: impl Serialize) -> Result<S::Ok, S::Error> {
        let check = self.visible_check();
        let secrets = self.secrets.unwrap_or(SecretVisibility::Masked);
        let mut out = serializer.serialize_struct("HealthCheck", 13)?;
        out.serialize_field("Node", self.node)?;
        out.serialize_field("CheckID", check.id.as_str())?;
        out.serialize_field("Name", &check.name)?;
        out.serialize_field("Status", check.status.as_str())?;
        out.serialize_field("Notes", &check.notes)?;
        out.serialize_field("Output", &*check.output)?;
        out.serialize_field("ServiceID", check.service_id.as_ref().map_or("", |id| id.as_str()))?;
        out.serialize_field("ServiceName", self.service.map_or("", |service| service.name.as_str()))?;
        out.serialize_field("ServiceTags", &tags)?;
        out.serialize_field("Type", &check.kind)?;
        out.serialize_field("Interval", &check.interval)?;
        out.serialize_field("Timeout", &check.timeout)?;
        out.serialize_field("ExposedPort", &0)?;
        out.serialize_field("Definition", &CheckDefinitionJson(check.definition.as_deref(), secrets))?;
        out.serialize_field("CreateIndex", &self.indexes.0)?;
        out.serialize_field("ModifyIndex", &self.indexes.1)?;
        out.end()
    }
}

/// An instance with its node and all checks that affect it: an element of `/v1/health/service/:name`.
#[derive(Debug, Clone, Copy)]
pub struct HealthEntryJson<'a> {
    /// The instance with its node.
    pub instance: InstanceView<'a>,
    /// The datacenter they are in.
    pub datacenter: &'a str,
    /// Address translation to apply.
    pub addresses: AddressTranslation,
}

impl Serialize for HealthEntryJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = serializer.serialize_struct("ServiceEntry", 3)?;
        let Self { instance, datacenter, addresses } = *self;
        out.serialize_field("Node", &NodeJson { node: instance.node, datacenter, addresses })?;
        out.serialize_field("Service", &ServiceJson(instance.service, addresses))?;
        out.serialize_field("Checks", &SeqJson::new(self.instance.checks().map(CheckJson::from)))?;
        out.end()
    }
}

/// A local service, as returned by `/v1/agent/services`.
#[derive(Debug, Clone, Copy)]
pub struct AgentServiceJson<'a> {
    /// The instance.
    pub service: &'a ServiceInstance,
    /// The agent's datacenter.
    pub datacenter: &'a str,
    /// Content hash; set only when a single service is requested.
    pub content_hash: Option<&'a str>,
}

impl Serialize for AgentServiceJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let service = self.service;
        let role = service.mesh.as_deref().filter(|role| !role.kind.is_empty());
        let mut out = serializer.serialize_struct("AgentService", 12)?;
        if let Some(role) = role {
            out.serialize_field("Kind", &role.kind)?;
        }

        out.serialize_field("ID", service.id.as_str())?;
        out.serialize_field("Service", service.name.as_str())?;
        out.serialize_field("Tags", &service.tags)?;
        out.serialize_field("Meta", &MapJson::new(service.meta.iter()))?;
        out.serialize_field("Port", &service.port)?;
        if !service.named_ports.is_empty() {
            out.serialize_field("Ports", &ports_json(service))?;
        }

        out.serialize_field("Address", &service.address)?;
        if !service.socket_path.is_empty() {
            out.serialize_field("SocketPath", &service.socket_path)?;
        }
        if !service.tagged_addresses.is_empty() {
            out.serialize_field("TaggedAddresses", &tagged_addresses_json(&service.tagged_addresses))?;
        }

        out.serialize_field("Weights", &WeightsBody::from(service.weights))?;
        out.serialize_field("EnableTagOverride", &service.enable_tag_override)?;
        if let Some(locality) = &service.locality {
            out.serialize_field("Locality", locality)?;
        }
        if role.is_some() {
            out.serialize_field("Proxy", &ProxyJson(service))?;
        }

        if service.connect_native {
            out.serialize_field("Connect", &connect_json(service))?;
        }
        if let Some(hash) = self.content_hash {
            out.serialize_field("ContentHash", hash)?;
        }
        out.serialize_field("Datacenter", self.datacenter)?;
        out.end()
    }
}

/// Health of one service of this agent: `/v1/agent/health/service/…`.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceHealthJson<'a> {
    /// The worst status of its checks, with `maintenance` taking precedence. See [`aggregate_status`].
    #[serde(rename = "AggregatedStatus")]
    pub status: &'a str,
    /// The service; `None` when there is none.
    pub service: Option<AgentServiceJson<'a>>,
    /// The instance's checks, followed by those of its node.
    pub checks: Option<&'a [CheckJson<'a>]>,
}

/// Returns a hash (16 hex digits) of all service fields that `/v1/agent/service/:id` returns.
pub fn content_hash(service: &ServiceInstance) -> Result<String, ApiError> {
    let shown = to_vec(&AgentServiceJson { service, datacenter: "", content_hash: None }, Layout::Compact)?;
    // FNV-1a suffices: the hash only detects changes and need not resist attacks.
    let fold = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    Ok(format!("{:016x}", shown.iter().fold(0xcbf2_9ce4_8422_2325, fold)))
}

/// Returns the aggregate status of a service's checks (`maintenance`, `critical`, `warning` or `passing`) and the
/// corresponding HTTP status code.
pub fn aggregate_status<'a>(checks: impl Iterator<Item = &'a Check>) -> (&'static str, u16) {
    let mut worst = HealthStatus::Passing;
    for check in checks {
        if is_maintenance_check(check.id.as_str()) {
            return ("maintenance", 503);
        }
        worst = worst.max(check.status);
    }
    let code = match worst {
        HealthStatus::Passing => 200,
        HealthStatus::Warning => 429,
        HealthStatus::Critical => 503,
    };
    (worst.as_str(), code)
}

/// Controls whether the secrets in a check definition are serialized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecretVisibility {
    /// Secrets are masked.
    Masked,
    /// Secrets are included, for the component that runs the probe.
    Exposed,
}

/// JSON representation of a check definition. Unset fields are omitted.
#[derive(Debug, Clone, Copy)]
pub struct CheckDefinitionJson<'a>(pub Option<&'a CheckDefinition>, pub SecretVisibility);

impl Serialize for CheckDefinitionJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = serializer.serialize_map(None)?;
        if let Some(definition) = self.0 {
            write_check_definition(&mut out, definition, self.1)?;
            if let Some(ttl) = definition.ttl {
                out.serialize_entry("TTL", &GoDuration::from(ttl).0)?;
            }
        }
        out.end()
    }
}

/// Writes all fields of a definition except `TTL`, which is a number in catalog responses and a string in requests.
pub(crate) fn write_check_definition<M: SerializeMap>(
    out: &mut M,
    it: &CheckDefinition,
    secrets: SecretVisibility,
) -> Result<(), M::Error> {
    let mut entry = SparseMapWriter(out);
    entry.write_duration("Interval", it.interval)?;
    entry.write_some("OutputMaxSize", it.output_max_size)?;
    entry.write_duration("Timeout", it.timeout)?;
    entry.write_duration("DeregisterCriticalServiceAfter", it.deregister_critical_service_after)?;

    let url = (!it.http.is_empty()).then_some(&it.http);
    match secrets {
        SecretVisibility::Masked => entry.write_some("HTTP", url.map(DisplayJson))?,
        SecretVisibility::Exposed => entry.write_some("HTTP", url.map(SecretUrl::expose_secret))?,
    }

    entry.write_text("TLSServerName", &it.tls_server_name)?;
    entry.write_flag("TLSSkipVerify", it.tls_skip_verify)?;
    if !it.header.expose_secret().is_empty() {
        match secrets {
            SecretVisibility::Masked => entry.0.serialize_entry("Header", &MapJson::new(it.header.masked_headers()))?,
            SecretVisibility::Exposed => {
                entry.0.serialize_entry("Header", &MapJson::new(it.header.expose_secret().iter()))?
            }
        }
    }

    entry.write_text("Method", &it.method)?;
    entry.write_text("Body", &it.body)?;
    entry.write_flag("DisableRedirects", it.disable_redirects)?;
    entry.write_text("TCP", &it.tcp)?;
    entry.write_flag("TCPUseTLS", it.tcp_use_tls)?;
    entry.write_text("UDP", &it.udp)?;
    entry.write_text("H2PING", &it.h2ping)?;

    // An absent field means true, so false must be explicit.
    entry.write_some("H2PingUseTLS", (!it.h2ping.is_empty()).then_some(it.h2ping_use_tls))?;
    entry.write_text("OSService", &it.os_service)?;
    entry.write_some("ScriptArgs", (!it.script_args.is_empty()).then_some(&it.script_args))?;
    entry.write_text("DockerContainerID", &it.docker_container_id)?;
    entry.write_text("Shell", &it.shell)?;
    entry.write_text("GRPC", &it.grpc)?;
    entry.write_flag("GRPCUseTLS", it.grpc_use_tls)?;
    entry.write_text("SessionName", &it.session_name)?;
    entry.write_text("AliasNode", &it.alias_node)?;
    entry.write_text("AliasService", &it.alias_service)
}

/// Writes map entries, omitting empty values.
pub(crate) struct SparseMapWriter<'a, M>(pub(crate) &'a mut M);

impl<M: SerializeMap> SparseMapWriter<'_, M> {
    pub(crate) fn write_text(&mut self, key: &'static str, value: &str) -> Result<(), M::Error> {
        self.write_some(key, (!value.is_empty()).then_some(value))
    }

    pub(crate) fn write_flag(&mut self, key: &'static str, value: bool) -> Result<(), M::Error> {
        self.write_some(key, value.then_some(true))
    }

    pub(crate) fn write_duration(&mut self, key: &'static str, value: Option<Duration>) -> Result<(), M::Error> {
        self.write_some(key, value.map(|span| DisplayJson(GoDuration::from(span))))
    }

    pub(crate) fn write_some<T: Serialize>(&mut self, key: &'static str, value: Option<T>) -> Result<(), M::Error> {
        match value {
            Some(value) => self.0.serialize_entry(key, &value),
            None => Ok(()),
        }
    }
}

/// Serializes a map, or `null` if it is empty.
#[derive(Debug)]
pub(crate) struct NullablePairsJson<'a>(pub(crate) &'a SmallMap);

impl Serialize for NullablePairsJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.is_empty() { serializer.serialize_none() } else { serializer.collect_map(self.0.iter()) }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TaggedAddressJson<'a> {
    address: &'a str,
    port: u16,
}

fn tagged_addresses_json(addresses: &SmallMap<ServiceAddress>) -> impl Serialize {
    let addresses = addresses.iter();
    MapJson::new(addresses.map(|(tag, it)| (tag, TaggedAddressJson { address: &it.address, port: it.port })))
}

/// JSON representation of a service's proxy configuration, which is almost always empty.
struct ProxyJson<'a>(&'a ServiceInstance);

impl Serialize for ProxyJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.mesh.as_deref() {
            Some(role) => ProxyBody::of(Some(role)).serialize(serializer),
            None => {
                let mut out = serializer.serialize_struct("Proxy", 3)?;
                out.serialize_field("Mode", "")?;
                for part in ["MeshGateway", "Expose"] {
                    out.serialize_field(part, &MapJson::new(None::<(&str, &str)>))?;
                }
                out.end()
            }
        }
    }
}

fn ports_json(service: &ServiceInstance) -> impl Serialize {
    let ports = service.named_ports.iter();
    SeqJson::new(ports.map(|it| PortBody { name: it.name.to_string(), port: it.port, default: it.is_default }))
}

fn connect_json(service: &ServiceInstance) -> impl Serialize {
    MapJson::new(service.connect_native.then_some(("Native", true)))
}
