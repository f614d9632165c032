//! The fields available to filter expressions, for each listed type.
//!
//! Names match the JSON fields, with the same exceptions as in the reference Consul version: Raft indexes and check
//! definitions are not filterable.

use smol_str::SmolStr;
use tribune_core::filter::{Filter, FilterField, FilterFieldType, FilterValue, Filterable};
use tribune_core::locality::Locality;
use tribune_core::state::InstanceView;
use tribune_core::{ServiceAddress, ServiceInstance, SmallMap};

use crate::address_translation::AddressTranslation;
use crate::agent::MemberBody;
use crate::config_entry::EffectiveExport;
use crate::convert::to_pairs;
use crate::error::ApiError;
use crate::mesh::match_proxy;
use crate::render::{AgentServiceJson, CatalogServiceJson, CheckJson, HealthEntryJson, NodeJson, ServiceJson};

/// Compiles the `?filter` of a request for a list of `T`. An invalid filter yields 500, as in the reference version.
pub fn compile_filter<T: Filterable>(text: &str) -> Result<Filter, ApiError> {
    Filter::compile::<T>(text)
        .map_err(|reason| ApiError::server_error(format!("Failed to create boolean expression evaluator: {reason}")))
}

const fn field(name: &'static str, kind: FilterFieldType) -> FilterField {
    FilterField { name, field_type: kind }
}

const ADDRESS: &[FilterField] = &[field("Address", FilterFieldType::Text), field("Port", FilterFieldType::Number)];

const WEIGHTS: &[FilterField] = &[field("Passing", FilterFieldType::Number), field("Warning", FilterFieldType::Number)];

const UPSTREAM: &[FilterField] = &[
    field("DestinationType", FilterFieldType::Text),
    field("DestinationNamespace", FilterFieldType::Text),
    field("DestinationPartition", FilterFieldType::Text),
    field("DestinationPeer", FilterFieldType::Text),
    field("DestinationPort", FilterFieldType::Text),
    field("DestinationName", FilterFieldType::Text),
    field("Datacenter", FilterFieldType::Text),
    field("LocalBindAddress", FilterFieldType::Text),
    field("LocalBindSocketPath", FilterFieldType::Text),
    field("LocalBindSocketMode", FilterFieldType::Text),
    field("LocalBindPort", FilterFieldType::Number),
    field("MeshGateway", FilterFieldType::Object(MESH_GATEWAY)),
];

const MESH_GATEWAY: &[FilterField] = &[field("Mode", FilterFieldType::Text)];

const EXPOSED_PATH: &[FilterField] = &[
    field("ListenerPort", FilterFieldType::Number),
    field("Path", FilterFieldType::Text),
    field("LocalPathPort", FilterFieldType::Number),
    field("Protocol", FilterFieldType::Text),
    field("ParsedFromCheck", FilterFieldType::Bool),
];

const TRANSPARENT_PROXY: &[FilterField] =
    &[field("OutboundListenerPort", FilterFieldType::Number), field("DialedDirectly", FilterFieldType::Bool)];

const PROXY: &[FilterField] = &[
    field("DestinationServiceName", FilterFieldType::Text),
    field("DestinationServiceID", FilterFieldType::Text),
    field("LocalServiceAddress", FilterFieldType::Text),
    field("LocalServicePort", FilterFieldType::Number),
    field("LocalServiceSocketPath", FilterFieldType::Text),
    field("Mode", FilterFieldType::Text),
    field("TransparentProxy", FilterFieldType::Object(TRANSPARENT_PROXY)),
    field("Upstreams", FilterFieldType::ObjectList(UPSTREAM)),
    field("MeshGateway", FilterFieldType::Object(MESH_GATEWAY)),
    field(
        "Expose",
        FilterFieldType::Object(&[
            field("Checks", FilterFieldType::Bool),
            field("Paths", FilterFieldType::ObjectList(EXPOSED_PATH)),
        ]),
    ),
];

const LOCALITY: &[FilterField] = &[field("Region", FilterFieldType::Text), field("Zone", FilterFieldType::Text)];

const CONNECT: &[FilterField] = &[field("Native", FilterFieldType::Bool)];

const NODE: &[FilterField] = &[
    field("ID", FilterFieldType::Text),
    field("Node", FilterFieldType::Text),
    field("Address", FilterFieldType::Text),
    field("Datacenter", FilterFieldType::Text),
    field("TaggedAddresses", FilterFieldType::Map),
    field("Meta", FilterFieldType::Map),
    field("Locality", FilterFieldType::Object(LOCALITY)),
    field("Partition", FilterFieldType::Text),
    field("PeerName", FilterFieldType::Text),
];

const SERVICE: &[FilterField] = &[
    field("Kind", FilterFieldType::Text),
    field("ID", FilterFieldType::Text),
    field("Service", FilterFieldType::Text),
    field("Tags", FilterFieldType::List),
    field("Address", FilterFieldType::Text),
    field("TaggedAddresses", FilterFieldType::ObjectMap(ADDRESS)),
    field("Meta", FilterFieldType::Map),
    field("Locality", FilterFieldType::Object(LOCALITY)),
    field("Port", FilterFieldType::Number),
    field("SocketPath", FilterFieldType::Text),
    field("Weights", FilterFieldType::Object(WEIGHTS)),
    field("EnableTagOverride", FilterFieldType::Bool),
    field("Proxy", FilterFieldType::Object(PROXY)),
    field("Connect", FilterFieldType::Object(CONNECT)),
    field("PeerName", FilterFieldType::Text),
];

const CATALOG_SERVICE: &[FilterField] = &[
    field("ID", FilterFieldType::Text),
    field("Node", FilterFieldType::Text),
    field("Address", FilterFieldType::Text),
    field("Datacenter", FilterFieldType::Text),
    field("TaggedAddresses", FilterFieldType::Map),
    field("NodeMeta", FilterFieldType::Map),
    field("PeerName", FilterFieldType::Text),
    field("ServiceKind", FilterFieldType::Text),
    field("ServiceID", FilterFieldType::Text),
    field("ServiceName", FilterFieldType::Text),
    field("ServiceTags", FilterFieldType::List),
    field("ServiceAddress", FilterFieldType::Text),
    field("ServiceTaggedAddresses", FilterFieldType::ObjectMap(ADDRESS)),
    field("ServiceMeta", FilterFieldType::Map),
    field("ServiceLocality", FilterFieldType::Object(LOCALITY)),
    field("ServicePort", FilterFieldType::Number),
    field("ServiceSocketPath", FilterFieldType::Text),
    field("ServiceWeights", FilterFieldType::Object(WEIGHTS)),
    field("ServiceEnableTagOverride", FilterFieldType::Bool),
    field("ServiceProxy", FilterFieldType::Object(PROXY)),
    field("ServiceConnect", FilterFieldType::Object(CONNECT)),
];

const CONSUMERS: &[FilterField] = &[field("Peers", FilterFieldType::List)];

const CHECK: &[FilterField] = &[
    field("Node", FilterFieldType::Text),
    field("CheckID", FilterFieldType::Text),
    field("CheckId", FilterFieldType::Text),
    field("Name", FilterFieldType::Text),
    field("Status", FilterFieldType::Text),
    field("Notes", FilterFieldType::Text),
    field("Output", FilterFieldType::Text),
    field("ServiceID", FilterFieldType::Text),
    field("ServiceName", FilterFieldType::Text),
    field("ServiceTags", FilterFieldType::List),
    field("Type", FilterFieldType::Text),
    field("Interval", FilterFieldType::Text),
    field("Timeout", FilterFieldType::Text),
    field("PeerName", FilterFieldType::Text),
    field("ExposedPort", FilterFieldType::Number),
];

/// Filters match the stored addresses, regardless of address translation.
fn node_json<'a>(instance: &InstanceView<'a>, datacenter: &'a str) -> NodeJson<'a> {
    NodeJson { node: instance.node, datacenter, addresses: AddressTranslation::Off }
}

type ValuePredicate<'p> = &'p mut dyn FnMut(FilterValue<'_>) -> bool;

impl Filterable for EffectiveExport {
    const FIELDS: &'static [FilterField] =
        &[field("Service", FilterFieldType::Text), field("Consumers", FilterFieldType::Object(CONSUMERS))];

    fn any_value(&self, path: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
        if path.first().is_some_and(|name| name == "Service") {
            return probe(FilterValue::Text(&self.service));
        }
        let peers: Vec<SmolStr> = self.consumers.peers.iter().map(SmolStr::new).collect();
        probe(FilterValue::List(&peers))
    }
}

impl Filterable for NodeJson<'_> {
    const FIELDS: &'static [FilterField] = NODE;

    fn any_value(&self, path: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
        let node = &self.node.value;
        let Some((name, rest)) = path.split_first() else { return false };
        match name.as_str() {
            "ID" => probe(FilterValue::Text(&node.id)),
            "Node" => probe(FilterValue::Text(node.name.as_str())),
            "Address" => probe(FilterValue::Text(&node.address)),
            "Datacenter" => probe(FilterValue::Text(self.datacenter)),
            "TaggedAddresses" => match_pairs(&node.tagged_addresses, rest, probe),
            "Partition" => probe(FilterValue::Text("")),
            "Meta" => match_pairs(&node.meta, rest, probe),
            "Locality" => match_locality(node.locality.as_deref(), rest, probe),
            "PeerName" => probe(FilterValue::Text("")),
            _ => false,
        }
    }
}

impl Filterable for ServiceJson<'_> {
    const FIELDS: &'static [FilterField] = SERVICE;

    fn any_value(&self, path: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
        match_service(&self.0.value, path, probe)
    }
}

impl Filterable for AgentServiceJson<'_> {
    const FIELDS: &'static [FilterField] = SERVICE;

    fn any_value(&self, path: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
        match_service(self.service, path, probe)
    }
}

impl Filterable for CatalogServiceJson<'_> {
    const FIELDS: &'static [FilterField] = CATALOG_SERVICE;

    fn any_value(&self, path: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
        let Some((name, rest)) = path.split_first() else { return false };
        let of_service = match name.as_str() {
            "NodeMeta" => return match_pairs(&self.instance.node.value.meta, rest, probe),
            "ServiceName" => return probe(FilterValue::Text(self.instance.service.value.name.as_str())),
            other => other.strip_prefix("Service"),
        };
        match of_service {
            Some(name) => match_service_field(&self.instance.service.value, name, rest, probe),
            None => node_json(&self.instance, self.datacenter).any_value(path, probe),
        }
    }
}

impl Filterable for CheckJson<'_> {
    const FIELDS: &'static [FilterField] = CHECK;

    fn any_value(&self, path: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
        let check = self.visible_check();
        let Some(name) = path.first() else { return false };
        probe(match name.as_str() {
            "Node" => FilterValue::Text(self.node),
            "CheckID" | "CheckId" => FilterValue::Text(check.id.as_str()),
            "Name" => FilterValue::Text(&check.name),
            "Status" => FilterValue::Text(check.status.as_str()),
            "Notes" => FilterValue::Text(&check.notes),
            "Output" => FilterValue::Text(&check.output),
            "ServiceID" => FilterValue::Text(check.service_id.as_ref().map_or("", |id| id.as_str())),
            "ServiceName" => FilterValue::Text(self.service.map_or("", |service| service.name.as_str())),
            "ServiceTags" => FilterValue::List(self.service.map_or(&[], |service| &service.tags)),
            "Type" => FilterValue::Text(&check.kind),
            "Interval" => FilterValue::Text(&check.interval),
            "Timeout" => FilterValue::Text(&check.timeout),
            "PeerName" => FilterValue::Text(""),
            "ExposedPort" => FilterValue::Number(0),
            _ => return false,
        })
    }
}

impl Filterable for HealthEntryJson<'_> {
    const FIELDS: &'static [FilterField] = &[
        field("Node", FilterFieldType::Object(NODE)),
        field("Service", FilterFieldType::Object(SERVICE)),
        field("Checks", FilterFieldType::ObjectList(CHECK)),
    ];

    fn any_value(&self, path: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
        let Some((name, rest)) = path.split_first() else { return false };
        match name.as_str() {
            "Node" => node_json(&self.instance, self.datacenter).any_value(rest, probe),
            "Service" => match_service(&self.instance.service.value, rest, probe),
            "Checks" if rest.is_empty() => probe(FilterValue::ObjectCount(self.instance.checks().count())),
            "Checks" => self.instance.checks().any(|check| CheckJson::from(check).any_value(rest, probe)),
            _ => false,
        }
    }
}

impl Filterable for MemberBody {
    const FIELDS: &'static [FilterField] = &[
        field("Name", FilterFieldType::Text),
        field("Addr", FilterFieldType::Text),
        field("Tags", FilterFieldType::Map),
        field("Port", FilterFieldType::Number),
        field("Status", FilterFieldType::Number),
        field("ProtocolMin", FilterFieldType::Number),
        field("ProtocolMax", FilterFieldType::Number),
        field("ProtocolCur", FilterFieldType::Number),
        field("DelegateMin", FilterFieldType::Number),
        field("DelegateMax", FilterFieldType::Number),
        field("DelegateCur", FilterFieldType::Number),
    ];

    fn any_value(&self, path: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
        let Some((name, rest)) = path.split_first() else { return false };
        let value = match name.as_str() {
            "Name" => FilterValue::Text(&self.name),
            "Addr" => FilterValue::Text(&self.addr),
            "Tags" => return match_pairs(&to_pairs(self.tags.clone()), rest, probe),
            "Port" => FilterValue::Number(self.port.into()),
            "Status" => FilterValue::Number(self.status.into()),
            "ProtocolMin" => FilterValue::Number(self.protocol_min.into()),
            "ProtocolMax" => FilterValue::Number(self.protocol_max.into()),
            "ProtocolCur" => FilterValue::Number(self.protocol_cur.into()),
            "DelegateMin" => FilterValue::Number(self.delegate_min.into()),
            "DelegateMax" => FilterValue::Number(self.delegate_max.into()),
            "DelegateCur" => FilterValue::Number(self.delegate_cur.into()),
            _ => return false,
        };
        probe(value)
    }
}

fn match_service(service: &ServiceInstance, path: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
    let Some((name, rest)) = path.split_first() else { return false };
    match_service_field(service, name, rest, probe)
}

fn match_service_field(service: &ServiceInstance, name: &str, rest: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
    let inner = rest.first().map_or("", SmolStr::as_str);
    match name {
        "Kind" => probe(FilterValue::Text(service.mesh.as_ref().map_or("", |role| role.kind.as_str()))),
        "PeerName" => probe(FilterValue::Text("")),
        "ID" => probe(FilterValue::Text(service.id.as_str())),
        "Service" => probe(FilterValue::Text(service.name.as_str())),
        "Tags" => probe(FilterValue::List(&service.tags)),
        "Address" => probe(FilterValue::Text(&service.address)),
        "TaggedAddresses" => match_tagged_addresses(&service.tagged_addresses, rest, probe),
        "Meta" => match_pairs(&service.meta, rest, probe),
        "Locality" => match_locality(service.locality.as_deref(), rest, probe),
        "Port" => probe(FilterValue::Number(service.port.into())),
        "SocketPath" => probe(FilterValue::Text(&service.socket_path)),
        "Weights" if inner == "Passing" => probe(FilterValue::Number(service.weights.passing.into())),
        "Weights" => probe(FilterValue::Number(service.weights.warning.into())),
        "EnableTagOverride" => probe(FilterValue::Bool(service.enable_tag_override)),
        "Connect" => probe(FilterValue::Bool(service.connect_native)),
        "Proxy" => match_proxy(service.mesh.as_deref(), rest, probe),
        _ => false,
    }
}

fn match_locality(locality: Option<&Locality>, rest: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
    let is_region = rest.first().is_some_and(|name| name == "Region");
    probe(FilterValue::Text(locality.map_or("", |it| if is_region { it.region.as_str() } else { it.zone.as_str() })))
}

fn match_pairs(pairs: &SmallMap, rest: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
    match rest.first() {
        None => probe(FilterValue::Keys(pairs)),
        Some(key) => probe(pairs.get(key).map_or(FilterValue::Missing, |value| FilterValue::Text(value))),
    }
}

fn match_tagged_addresses(addresses: &SmallMap<ServiceAddress>, rest: &[SmolStr], probe: ValuePredicate<'_>) -> bool {
    let Some((key, rest)) = rest.split_first() else { return probe(FilterValue::Keys(addresses)) };
    let Some(address) = addresses.get(key) else { return probe(FilterValue::Missing) };
    match rest.first().map_or("", SmolStr::as_str) {
        "Port" => probe(FilterValue::Number(address.port.into())),
        _ => probe(FilterValue::Text(&address.address)),
    }
}
