//! Decoding of `/v1/catalog/…` bodies: responses for clients, registrations and deregistrations for servers. Responses
//! are serialized in [`crate::render`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tribune_core::ServiceWeights;
use tribune_core::locality::Locality;

use crate::agent::DefinitionOrigin;
use crate::decode::{DecodeError, DecodeReason, ObjectDecoder, or_default, parse_body};
use crate::health::HealthCheck;
use crate::mesh::{MeshFields, ProxyBody};

/// A node in a response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeBody {
    /// UUID, or empty.
    #[serde(rename = "ID")]
    pub id: String,
    /// Name.
    pub node: String,
    /// Address.
    pub address: String,
    /// Datacenter.
    pub datacenter: String,
    /// Additional addresses by tag.
    #[serde(deserialize_with = "or_default")]
    pub tagged_addresses: BTreeMap<String, String>,
    /// Metadata.
    #[serde(deserialize_with = "or_default")]
    pub meta: BTreeMap<String, String>,
    /// Region and zone.
    pub locality: Option<Locality>,
    /// Index at which the node was created.
    pub create_index: u64,
    /// Index of the last modification.
    pub modify_index: u64,
}

/// A tagged address of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaggedAddress {
    /// IP address or host name.
    pub address: String,
    /// Port.
    pub port: u16,
}

/// One port of a multi-port service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortBody {
    /// Port name, unique within the service.
    pub name: String,
    /// Port.
    pub port: u16,
    /// Whether this is the default port.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub default: bool,
}

/// SRV weights.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct WeightsBody {
    /// Weight while all checks are passing.
    pub passing: i64,
    /// Weight while a check is warning.
    pub warning: i64,
}

impl Default for WeightsBody {
    fn default() -> Self {
        Self { passing: 1, warning: 1 }
    }
}

impl From<ServiceWeights> for WeightsBody {
    fn from(weights: ServiceWeights) -> Self {
        Self { passing: weights.passing.into(), warning: weights.warning.into() }
    }
}

/// A service instance without its node, as in health, node and agent responses and in catalog registrations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeService {
    /// Instance ID, unique on the node. In a registration, empty defaults to the service name.
    #[serde(rename = "ID")]
    pub id: String,
    /// The service's name.
    pub service: String,
    /// Tags.
    #[serde(deserialize_with = "or_default")]
    pub tags: Vec<String>,
    /// Service address; empty means the node's address.
    pub address: String,
    /// Additional addresses by tag.
    #[serde(deserialize_with = "or_default")]
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    /// Metadata.
    #[serde(deserialize_with = "or_default")]
    pub meta: BTreeMap<String, String>,
    /// Port.
    pub port: u16,
    /// Path of a Unix socket, or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub socket_path: String,
    /// SRV weights.
    pub weights: WeightsBody,
    /// Whether tags may be changed through the catalog.
    pub enable_tag_override: bool,
    /// Whether the service natively supports the service mesh protocol.
    #[serde(skip)]
    pub connect_native: bool,
    /// All ports of a multi-port service.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortBody>,
    /// `connect-proxy`, `mesh-gateway`, …; empty for an ordinary service.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// Proxy configuration, if the service is a proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxyBody>,
    /// Region and zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locality: Option<Locality>,
    /// Content hash, set when a single service is read from an agent.
    #[serde(skip_serializing)]
    pub content_hash: String,
    /// Index at which the instance was created; zero on an agent.
    #[serde(skip_serializing)]
    pub create_index: u64,
    /// Index of the last modification; zero on an agent.
    #[serde(skip_serializing)]
    pub modify_index: u64,
}

/// An instance with its node in one flat object, as `/v1/catalog/service/:name` lists them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CatalogService {
    /// UUID of the node, or empty.
    #[serde(rename = "ID")]
    pub id: String,
    /// Name of the node.
    pub node: String,
    /// Address of the node.
    pub address: String,
    /// Datacenter.
    pub datacenter: String,
    /// Additional addresses of the node.
    #[serde(deserialize_with = "or_default")]
    pub tagged_addresses: BTreeMap<String, String>,
    /// Metadata of the node.
    #[serde(deserialize_with = "or_default")]
    pub node_meta: BTreeMap<String, String>,
    /// Instance ID, unique on the node.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The service's name.
    pub service_name: String,
    /// Tags.
    #[serde(deserialize_with = "or_default")]
    pub service_tags: Vec<String>,
    /// Service address; empty means the node's address.
    pub service_address: String,
    /// Additional addresses of the service.
    #[serde(deserialize_with = "or_default")]
    pub service_tagged_addresses: BTreeMap<String, TaggedAddress>,
    /// SRV weights.
    pub service_weights: WeightsBody,
    /// Metadata of the service.
    #[serde(deserialize_with = "or_default")]
    pub service_meta: BTreeMap<String, String>,
    /// Port.
    pub service_port: u16,
    /// Region and zone.
    pub service_locality: Option<Locality>,
    /// Whether tags may be changed through the catalog.
    pub service_enable_tag_override: bool,
    /// Index at which the instance was created.
    pub create_index: u64,
    /// Index of the instance's last modification.
    pub modify_index: u64,
}

/// A node and its services, as returned by `/v1/catalog/node/:node`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeServices {
    /// The node.
    pub node: NodeBody,
    /// The node's instances by ID.
    #[serde(deserialize_with = "or_default")]
    pub services: BTreeMap<String, NodeService>,
}

/// Body of `/v1/catalog/register`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct RegistrationBody {
    /// Target datacenter; empty means the one that receives the request.
    pub datacenter: String,
    /// UUID of the node, or empty.
    #[serde(rename = "ID")]
    pub id: String,
    /// Name of the node.
    pub node: String,
    /// Address of the node.
    pub address: String,
    /// Additional addresses of the node.
    pub tagged_addresses: BTreeMap<String, String>,
    /// Metadata of the node.
    pub node_meta: BTreeMap<String, String>,
    /// Region and zone of the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locality: Option<Locality>,
    /// Whether to leave an existing node unchanged.
    pub skip_node_update: bool,
    /// An instance on the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<NodeService>,
    /// Checks of the node or its instances.
    pub checks: Vec<HealthCheck>,
}

/// Body of `/v1/catalog/deregister`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DeregistrationBody {
    /// Target datacenter; empty means the one that receives the request.
    pub datacenter: String,
    /// The node.
    pub node: String,
    /// The instance to remove, or empty.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The check to remove, or empty.
    #[serde(rename = "CheckID")]
    pub check_id: String,
}

impl RegistrationBody {
    /// Decodes a request body.
    pub fn from_body(body: &[u8]) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(parse_body(body)?)?;
        let mut checks: Vec<_> = object.take_nested(&["Check"], HealthCheck::decode)?.into_iter().collect();
        checks.extend(object.take_list(&["Checks"], HealthCheck::decode)?);

        let read = Self {
            datacenter: object.take_text(&["Datacenter"])?,
            id: object.take_text(&["ID"])?,
            node: object.take_text(&["Node"])?,
            address: object.take_text(&["Address"])?,
            tagged_addresses: object.take_text_map(&["TaggedAddresses"])?,
            node_meta: object.take_text_map(&["NodeMeta"])?,
            locality: object.take_locality()?,
            skip_node_update: object.take_bool(&["SkipNodeUpdate"])?.unwrap_or(false),
            service: object.take_nested(&["Service"], NodeService::decode)?,
            checks,
        };

        object.skip_fields(&["WriteRequest", "Token"])?;
        object.refuse_unsupported(&["PeerName"], "cluster peering is not supported by Tribune; remove this field")?;
        object.refuse_enterprise()?;
        object.finish(read)
    }
}

impl NodeService {
    pub(crate) fn decode(value: Value) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(value)?;
        let mesh = MeshFields::decode(&mut object, DefinitionOrigin::Request)?;
        if mesh.sidecar.is_some() {
            let reason = DecodeReason::Unsupported("only agents register sidecars; use /v1/agent/service/register");
            return Err(DecodeError { path: "Connect.SidecarService".to_owned(), reason });
        }

        let read = Self {
            id: object.take_text(&["ID"])?,
            service: object.take_text(&["Service"])?,
            tags: object.take_texts(&["Tags"])?,
            address: object.take_text(&["Address"])?,
            tagged_addresses: object.take_map(&["TaggedAddresses"], TaggedAddress::decode)?,
            meta: object.take_text_map(&["Meta"])?,
            locality: object.take_locality()?,
            port: object.take_count(&["Port"], u16::MAX)?,
            socket_path: object.take_text(&["SocketPath"])?,
            weights: object.take_nested(&["Weights"], |weights| WeightsBody::decode(weights, 0))?.unwrap_or_default(),
            enable_tag_override: object.take_bool(&["EnableTagOverride"])?.unwrap_or(false),
            connect_native: mesh.is_native,
            ports: object.take_list(&["Ports"], PortBody::decode)?,
            kind: mesh.kind,
            proxy: mesh.proxy,
            ..Self::default()
        };

        // Ignore response-only fields, ours and Consul's, so that clients can write back what they read.
        object.skip_fields(&[
            "CreateIndex",
            "ModifyIndex",
            "ContentHash",
            "Datacenter",
            "LocallyRegisteredAsSidecar",
        ])?;
        object.refuse_unsupported(&["PeerName"], "cluster peering is not supported by Tribune; remove this field")?;
        object.refuse_enterprise()?;
        object.finish(read)
    }
}

impl DeregistrationBody {
    /// Decodes a request body.
    pub fn from_body(body: &[u8]) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(parse_body(body)?)?;
        let read = Self {
            datacenter: object.take_text(&["Datacenter"])?,
            node: object.take_text(&["Node"])?,
            service_id: object.take_text(&["ServiceID"])?,
            check_id: object.take_text(&["CheckID"])?,
        };
        object.skip_fields(&["Address", "WriteRequest", "Token"])?;
        object.refuse_unsupported(&["PeerName"], "cluster peering is not supported by Tribune; remove this field")?;
        object.refuse_enterprise()?;
        object.finish(read)
    }
}

impl PortBody {
    pub(crate) fn decode(value: Value) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(value)?;
        let read = Self {
            name: object.take_text(&["Name"])?,
            port: object.take_count(&["Port"], u16::MAX)?,
            default: object.take_bool(&["Default"])?.unwrap_or(false),
        };
        object.finish(read)
    }
}

impl TaggedAddress {
    pub(crate) fn decode(value: Value) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(value)?;
        let read = Self { address: object.take_text(&["Address"])?, port: object.take_count(&["Port"], u16::MAX)? };
        object.finish(read)
    }
}

impl WeightsBody {
    /// Decodes weights. An omitted weight defaults to `missing`.
    pub(crate) fn decode(value: Value, missing: i64) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(value)?;
        let all = i64::MIN..=i64::MAX;
        let read = Self {
            passing: object.take_integer(&["Passing"], all.clone())?.unwrap_or(missing),
            warning: object.take_integer(&["Warning"], all)?.unwrap_or(missing),
        };
        object.finish(read)
    }
}
