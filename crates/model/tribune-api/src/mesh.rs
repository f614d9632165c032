//! Service mesh fields of proxies and gateways. Tribune runs no mesh, but it stores and returns these fields so that no
//! part of a registration is lost.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use smol_str::SmolStr;
use tribune_core::filter::FilterValue;
use tribune_core::{CONNECT_PROXY, MeshRole};

use crate::agent::{DefinitionOrigin, ServiceDefinition};
use crate::catalog::PortBody;
use crate::decode::{DecodeError, DecodeReason, ObjectDecoder};

/// A field's name in responses and in configuration files.
type FieldNames = [&'static str; 2];

/// The fields of an upstream, including those of newer Consul versions.
const UPSTREAM: &[FieldNames] = &[
    ["DestinationType", "destination_type"],
    ["DestinationNamespace", "destination_namespace"],
    ["DestinationPartition", "destination_partition"],
    ["DestinationPeer", "destination_peer"],
    ["DestinationName", "destination_name"],
    ["DestinationPort", "destination_port"],
    ["Datacenter", "datacenter"],
    ["LocalBindAddress", "local_bind_address"],
    ["LocalBindPort", "local_bind_port"],
    ["LocalBindSocketPath", "local_bind_socket_path"],
    ["LocalBindSocketMode", "local_bind_socket_mode"],
    ["Config", "config"],
    ["CentrallyConfigured", "centrally_configured"],
];

const MESH_GATEWAY: &[FieldNames] = &[["Mode", "mode"]];

const EXPOSED_PATH: &[FieldNames] = &[
    ["ListenerPort", "listener_port"],
    ["Path", "path"],
    ["LocalPathPort", "local_path_port"],
    ["Protocol", "protocol"],
    ["ParsedFromCheck", "parsed_from_check"],
];

const TRANSPARENT_PROXY: &[FieldNames] =
    &[["OutboundListenerPort", "outbound_listener_port"], ["DialedDirectly", "dialed_directly"]];

const ACCESS_LOGS: &[FieldNames] = &[
    ["Enabled", "enabled"],
    ["DisableListenerLogs", "disable_listener_logs"],
    ["Type", "type"],
    ["Path", "path"],
    ["JSONFormat", "json_format"],
    ["TextFormat", "text_format"],
];

const ENVOY_EXTENSION: &[FieldNames] = &[
    ["Name", "name"],
    ["Required", "required"],
    ["Arguments", "arguments"],
    ["ConsulVersion", "consul_version"],
    ["EnvoyVersion", "envoy_version"],
];

/// The configuration of a proxy. Nested settings are stored as given.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ProxyBody {
    /// The proxied service.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub destination_service_name: String,
    /// The proxied instance, if it is on the same host.
    #[serde(rename = "DestinationServiceID", skip_serializing_if = "String::is_empty")]
    pub destination_service_id: String,
    /// Address of that instance.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub local_service_address: String,
    /// Port of that instance.
    #[serde(skip_serializing_if = "is_zero")]
    pub local_service_port: u16,
    /// All ports of that instance, if it has several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub local_service_ports: Vec<PortBody>,
    /// Path of a Unix socket of that instance, or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub local_service_socket_path: String,
    /// The proxy mode (`direct`, `transparent`), or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mode: String,
    /// Settings for a transparent proxy.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub transparent_proxy: Map<String, Value>,
    /// Opaque settings for the proxy implementation.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub config: Value,
    /// The upstream services that the proxy makes available to its service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub upstreams: Vec<Map<String, Value>>,
    /// Mesh gateway settings.
    pub mesh_gateway: Map<String, Value>,
    /// Paths exposed outside the mesh.
    pub expose: Map<String, Value>,
    /// Access log settings.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub access_logs: Map<String, Value>,
    /// Extensions of an Envoy proxy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub envoy_extensions: Vec<Map<String, Value>>,
}

/// The service mesh fields of a service.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct MeshFields {
    pub(crate) kind: String,
    pub(crate) proxy: Option<ProxyBody>,
    pub(crate) is_native: bool,
    /// The sidecar proxy to register with the service. Catalog registrations do not support one.
    pub(crate) sidecar: Option<ServiceDefinition>,
}

fn is_zero(port: &u16) -> bool {
    *port == 0
}

impl MeshFields {
    /// Takes the mesh fields from a service object.
    pub(crate) fn decode(object: &mut ObjectDecoder, origin: DefinitionOrigin) -> Result<Self, DecodeError> {
        let mut fields = Self {
            kind: object.take_text(&["Kind"])?,
            proxy: object.take_nested(&["Proxy"], ProxyBody::decode)?.filter(|proxy| *proxy != ProxyBody::default()),
            ..Self::default()
        };

        let connect = object.take_nested(&["Connect"], |value| {
            let mut connect = ObjectDecoder::new(value)?;
            let is_native = connect.take_bool(&["Native"])?.unwrap_or(false);
            let sidecar = |value| ServiceDefinition::decode(value, origin);
            let sidecar = connect.take_nested(&["SidecarService", "sidecar_service"], sidecar)?;
            connect
                .refuse_unsupported(&["PeerMeta"], "cluster peering is not supported by Tribune; remove this field")?;
            connect.finish((is_native, sidecar))
        })?;
        (fields.is_native, fields.sidecar) = connect.unwrap_or_default();
        Ok(fields)
    }
}

impl ProxyBody {
    fn decode(value: Value) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(value)?;
        let read = Self {
            destination_service_name: object.take_text(&["DestinationServiceName", "destination_service_name"])?,
            destination_service_id: object.take_text(&["DestinationServiceID", "destination_service_id"])?,
            local_service_address: object.take_text(&["LocalServiceAddress", "local_service_address"])?,
            local_service_port: object.take_count(&["LocalServicePort", "local_service_port"], u16::MAX)?,
            local_service_ports: object.take_blocks(
                &["LocalServicePorts", "local_service_ports"],
                true,
                PortBody::decode,
            )?,
            local_service_socket_path: object.take_text(&["LocalServiceSocketPath", "local_service_socket_path"])?,
            mode: object.take_text(&["Mode"])?,
            transparent_proxy: take_block(&mut object, &["TransparentProxy", "transparent_proxy"], TRANSPARENT_PROXY)?,
            config: object.take_value(&["Config"])?.unwrap_or_default(),
            upstreams: object.take_blocks(&["Upstreams"], true, decode_upstream)?,
            mesh_gateway: take_block(&mut object, &["MeshGateway", "mesh_gateway"], MESH_GATEWAY)?,
            expose: object.take_nested(&["Expose"], decode_expose)?.unwrap_or_default(),
            access_logs: take_block(&mut object, &["AccessLogs", "access_logs"], ACCESS_LOGS)?,
            envoy_extensions: object.take_blocks(&["EnvoyExtensions", "envoy_extensions"], true, |value| {
                decode_block(value, ENVOY_EXTENSION)
            })?,
        };
        object.finish(read)
    }

    /// Makes upstreams without a type refer to services. Agents do this, whereas the catalog stores what it is given.
    pub(crate) fn with_upstream_types(mut self) -> Self {
        for kind in self.upstreams.iter_mut().filter_map(|upstream| upstream.get_mut("DestinationType")) {
            if kind.as_str() == Some("") {
                *kind = "service".into();
            }
        }
        self
    }

    /// Returns the mesh role to store in the catalog, or `None` for a service that is not part of a mesh.
    pub fn to_role(this: Option<&Self>, kind: &str) -> Option<MeshRole> {
        if this.is_none() && kind.is_empty() {
            return None;
        }
        let proxy = this.cloned().unwrap_or_default();
        // Cannot fail: the proxy contains only strings, numbers, lists and maps with string keys.
        let text = serde_json::to_string(&proxy).unwrap_or_default();
        let destination = SmolStr::from(proxy.destination_service_name);
        Some(MeshRole { kind: kind.into(), destination, proxy: text.into(), is_sidecar: false })
    }

    /// Decodes the stored proxy configuration. It is empty for an ordinary service.
    pub fn of(role: Option<&MeshRole>) -> Self {
        role.and_then(|role| serde_json::from_str(&role.proxy).ok()).unwrap_or_default()
    }
}

/// Takes the given fields and keys them by their response names.
fn decode_fields(object: &mut ObjectDecoder, fields: &[FieldNames]) -> Result<Map<String, Value>, DecodeError> {
    let mut read = Map::new();
    for names in fields {
        if let Some(value) = object.take_value(names)? {
            read.insert(names[0].to_owned(), value);
        }
    }
    Ok(read)
}

fn decode_upstream(value: Value) -> Result<Map<String, Value>, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let mut read = decode_fields(&mut object, UPSTREAM)?;
    read.entry("DestinationType").or_insert_with(|| "".into());
    let gateway = take_block(&mut object, &["MeshGateway", "mesh_gateway"], MESH_GATEWAY)?;
    read.insert("MeshGateway".to_owned(), gateway.into());
    object.finish(read)
}

/// Takes a nested object with the given fields; absent is empty.
fn take_block(
    object: &mut ObjectDecoder,
    names: &FieldNames,
    fields: &[FieldNames],
) -> Result<Map<String, Value>, DecodeError> {
    Ok(object.take_nested(names, |value| decode_block(value, fields))?.unwrap_or_default())
}

fn decode_block(value: Value, fields: &[FieldNames]) -> Result<Map<String, Value>, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let read = decode_fields(&mut object, fields)?;
    object.finish(read)
}

fn decode_expose(value: Value) -> Result<Map<String, Value>, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let mut read = decode_fields(&mut object, &[["Checks", "checks"]])?;
    let paths = object.take_blocks(&["Paths"], true, |value| decode_block(value, EXPOSED_PATH).map(Value::from))?;
    if !paths.is_empty() {
        read.insert("Paths".to_owned(), paths.into());
    }
    object.finish(read)
}

/// Validates Consul's requirements for proxies and gateways.
pub(crate) fn validate_role(kind: &str, proxy: Option<&ProxyBody>, has_port: bool) -> Result<(), DecodeError> {
    let reason = match kind {
        CONNECT_PROXY if proxy.is_none_or(|proxy| proxy.destination_service_name.is_empty()) => {
            "Proxy.DestinationServiceName must be non-empty for Connect proxy services".to_owned()
        }
        CONNECT_PROXY if !has_port => "Port must be set for a Connect proxy".to_owned(),
        "mesh-gateway" | "terminating-gateway" | "ingress-gateway" if !has_port => {
            format!("Port must be non-zero for a {kind}")
        }
        _ => return Ok(()),
    };
    Err(DecodeError::from_reason(DecodeReason::Invalid(reason)))
}

/// Passes the proxy's values at a field path to a filter predicate. A path through a list matches if any element does,
/// so it never matches through an empty list.
pub(crate) fn match_proxy(
    role: Option<&MeshRole>,
    path: &[SmolStr],
    probe: &mut dyn FnMut(FilterValue<'_>) -> bool,
) -> bool {
    let proxy = serde_json::to_value(ProxyBody::of(role)).unwrap_or_default();
    match_json(&proxy, path, probe)
}

fn match_json(value: &Value, path: &[SmolStr], probe: &mut dyn FnMut(FilterValue<'_>) -> bool) -> bool {
    match (value, path.split_first()) {
        (Value::Array(items), None) => probe(FilterValue::ObjectCount(items.len())),
        (Value::Array(items), Some(_)) => items.iter().any(|item| match_json(item, path, probe)),
        (Value::Object(fields), Some((name, rest))) => match fields.get(name.as_str()) {
            Some(inner) => match_json(inner, rest, probe),
            None if name == "TransparentProxy" => rest.first().is_some_and(|inner| probe(absent_value(inner))),
            None => rest.is_empty() && probe(absent_value(name)),
        },
        (Value::String(text), None) => probe(FilterValue::Text(text)),
        (Value::Bool(flag), None) => probe(FilterValue::Bool(*flag)),
        (Value::Number(number), None) => probe(FilterValue::Number(number.as_i64().unwrap_or_default())),
        _ => false,
    }
}

/// Returns the zero value of an unset proxy field, according to its type.
fn absent_value(name: &str) -> FilterValue<'static> {
    match name {
        "Upstreams" | "Paths" => FilterValue::ObjectCount(0),
        "Checks" | "ParsedFromCheck" | "DialedDirectly" => FilterValue::Bool(false),
        name if name.ends_with("Port") && name != "DestinationPort" => FilterValue::Number(0),
        _ => FilterValue::Text(""),
    }
}

/// The configuration entry kinds that clients may request.
pub const CONFIG_KINDS: [&str; 18] = [
    "service-defaults",
    "proxy-defaults",
    "service-router",
    "service-splitter",
    "service-resolver",
    "service-intentions",
    "ingress-gateway",
    "terminating-gateway",
    "api-gateway",
    "bound-api-gateway",
    "http-route",
    "tcp-route",
    "inline-certificate",
    "file-system-certificate",
    "jwt-provider",
    "mesh",
    "exported-services",
    "sameness-group",
];

/// Body of `/v1/connect/ca/roots`.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CaRoots {
    #[serde(rename = "ActiveRootID")]
    active_root_id: String,
    trust_domain: String,
    roots: [CaRoot; 1],
}

/// The root certificate of a mesh.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct CaRoot {
    #[serde(rename = "ID")]
    id: String,
    name: &'static str,
    external_trust_domain: String,
    not_before: String,
    not_after: String,
    root_cert: String,
    intermediate_certs: Option<Vec<String>>,
    active: bool,
    private_key_type: &'static str,
    private_key_bits: u16,
}

impl CaRoots {
    /// Creates a list with `root` as the only, active root.
    pub fn new(trust_domain: &str, root: CaRoot) -> Self {
        Self { active_root_id: root.id.clone(), trust_domain: trust_domain.to_owned(), roots: [root] }
    }

    /// Returns the root certificates in PEM format.
    pub fn into_pem(self) -> String {
        self.roots.map(|root| root.root_cert).concat()
    }
}

impl CaRoot {
    /// Creates a cluster's root from a PEM certificate with a P-256 key and its validity period.
    pub fn new(cluster_id: &str, certificate: String, [not_before, not_after]: [String; 2]) -> Self {
        Self {
            id: cluster_id.to_owned(),
            name: "Tribune CA Root Cert",
            external_trust_domain: cluster_id.to_owned(),
            not_before,
            not_after,
            root_cert: certificate,
            intermediate_certs: None,
            active: true,
            private_key_type: "ec",
            private_key_bits: 256,
        }
    }
}
