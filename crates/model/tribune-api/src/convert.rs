//! Conversion of Consul's request bodies into core types, which happens only here. Input that Consul rejects is
//! rejected with the same message, so the output is always valid.

mod check_fields;
mod session;
mod sidecar;
mod txn;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use smol_str::SmolStr;
use tribune_core::check::{ReservedCheck, truncate_output};
use tribune_core::instance_rank::{PRIORITY_KEY, parse_priority};
use tribune_core::{
    Check, CheckDefinition as Probe, CheckId, CheckKind, CheckSpec, Command, Deregistration, DeregistrationTarget,
    HealthStatus, InstanceId, InvalidName, NamedPort, Node, NodeName, Registration, ServiceAddress, ServiceInstance,
    ServiceName, ServiceWeights, SessionId, SmallMap, shared_text,
};

use crate::agent::{AgentCheckDefinition, ServiceDefinition};
use crate::catalog::{self, PortBody, TaggedAddress};
use crate::error::ApiError;
use crate::health::HealthCheck;
use crate::mesh::{ProxyBody, validate_role};
use crate::record_size::RECORD_BYTES_MAX;

pub use check_fields::require_single_target;

pub(crate) use session::refused_session;
pub use txn::{InvalidTransaction, TxnRequest, decode_transaction};

/// Maximum number of metadata pairs on a node or service.
pub const META_PAIRS_MAX: usize = 64;
/// Maximum length of a metadata key, in bytes.
pub const META_KEY_BYTES_MAX: usize = 128;
/// Maximum length of a metadata value, in bytes.
pub const META_VALUE_BYTES_MAX: usize = 512;
/// Metadata key prefix reserved for internal use.
pub const META_RESERVED_PREFIX: &str = "consul-";
/// The error for a priority in the metadata of a node.
pub const PRIORITY_ON_NODE: &str = "tribune-priority has no effect on a node; set it in the metadata of each service";

/// A valid service, ready to be registered with an agent.
#[derive(Debug, Clone, PartialEq)]
pub struct ServiceSpec {
    /// The instance.
    pub instance: ServiceInstance,
    /// The checks, each of a known kind.
    pub checks: Vec<CheckSpec>,
    /// ACL token for the registration, or empty.
    pub token: String,
    /// The sidecar proxy registered with the service. Port 0 lets the agent choose one.
    pub sidecar: Option<Box<Self>>,
}

impl TryFrom<ServiceDefinition> for ServiceSpec {
    type Error = ApiError;

    fn try_from(body: ServiceDefinition) -> Result<Self, ApiError> {
        let has_port = body.port != 0 || !body.socket_path.is_empty();
        validate_role(&body.kind, body.proxy.as_ref(), has_port)?;
        Self::from_definition(body)
    }
}

impl ServiceSpec {
    /// Converts a definition without requiring a port, which a sidecar may not have yet.
    fn from_definition(mut body: ServiceDefinition) -> Result<Self, ApiError> {
        if body.name.is_empty() {
            return Err(ApiError::bad_request("Missing service name"));
        }

        let weights = convert_weights(body.weights)
            .map_err(|reason| ApiError::bad_request(format!("Invalid Weights: {reason}")))?;
        validate_service_meta(&body.meta)
            .map_err(|reason| ApiError::bad_request(format!("Invalid Service Meta: {reason}")))?;

        let name = ServiceName::new(&body.name).map_err(|reason| invalid_name("service name", &body.name, reason))?;
        let id = if body.id.is_empty() { &body.name } else { &body.id };
        let id = InstanceId::new(id).map_err(|reason| invalid_name("service ID", id, reason))?;
        let sidecar = body.sidecar.take().map(|sidecar| sidecar::sidecar_spec(*sidecar, &body, &id));
        let sidecar = sidecar.transpose()?.map(Box::new);
        let checks = service_checks(body.checks, &id, &name)?;
        let address = service_address(&body.address)?;
        let (port, named_ports) = convert_ports(body.port, body.ports)?;
        let instance = ServiceInstance {
            tagged_addresses: with_ip_families(body.tagged_addresses, &address, port),
            tags: body.tags.into_iter().map(SmolStr::from).collect(),
            meta: to_pairs(body.meta),
            locality: body.locality.map(Arc::new),
            port,
            named_ports,
            mesh: ProxyBody::to_role(body.proxy.as_ref(), &body.kind).map(Arc::new),
            socket_path: body.socket_path.into(),
            enable_tag_override: body.enable_tag_override,
            connect_native: body.connect_native,
            id,
            name,
            address,
            weights,
        };
        Ok(Self { instance, checks, token: body.token, sidecar })
    }
}

impl TryFrom<AgentCheckDefinition> for CheckSpec {
    type Error = ApiError;

    /// Converts a standalone check.
    fn try_from(body: AgentCheckDefinition) -> Result<Self, ApiError> {
        if body.name.is_empty() {
            return Err(ApiError::bad_request("Missing check name"));
        }
        if !body.status.is_empty() && status_from_text(&body.status).is_none() {
            return Err(ApiError::bad_request("Bad check status"));
        }
        let id = if body.id.is_empty() { body.name.clone() } else { body.id.clone() };
        let service = match body.service_id.as_str() {
            "" => None,
            id => Some(InstanceId::new(id).map_err(|reason| invalid_name("service ID", id, reason))?),
        };
        check_spec(body, id, service)
    }
}

/// Converts the checks of a service, filling in default IDs and names.
fn service_checks(
    bodies: Vec<AgentCheckDefinition>,
    service: &InstanceId,
    name: &ServiceName,
) -> Result<Vec<CheckSpec>, ApiError> {
    let several = bodies.len() > 1;
    let mut specs: Vec<CheckSpec> = Vec::with_capacity(bodies.len());
    let mut ids = BTreeMap::new();
    for (at, body) in bodies.into_iter().enumerate() {
        if !body.status.is_empty() && status_from_text(&body.status).is_none() {
            return Err(ApiError::bad_request("Status for checks must 'passing', 'warning', 'critical'"));
        }
        let id = match body.id.as_str() {
            "" if several => format!("service:{service}:{}", at + 1),
            "" => format!("service:{service}"),
            id => id.to_owned(),
        };
        let name = if body.name.is_empty() { format!("Service '{name}' check") } else { body.name.clone() };
        let spec = check_spec(AgentCheckDefinition { name, ..body }, id, Some(service.clone()))?;
        if ids.insert(spec.id.folded(), at).is_some_and(|earlier| specs[earlier] != spec) {
            let text = format!("Invalid check: two checks have the ID {:?}; give each its own", spec.id.as_str());
            return Err(ApiError::bad_request(text));
        }
        specs.push(spec);
    }
    Ok(specs)
}

fn check_spec(body: AgentCheckDefinition, id: String, service: Option<InstanceId>) -> Result<CheckSpec, ApiError> {
    let id = CheckId::new(&id).map_err(|reason| invalid_name("check ID", &id, reason))?;
    validate_check_owner(id.as_str(), service.as_ref())?;
    let spec = CheckSpec {
        notes: shared_text(&body.notes),
        service_id: service,
        status: status_from_text(&body.status).unwrap_or(HealthStatus::Critical),
        success_before_passing: body.success_before_passing,
        failures_before_warning: body.failures_before_warning,
        failures_before_critical: body.failures_before_critical,
        slow_warning: body.slow_warning,
        slow_critical: body.slow_critical,
        host: body.host,
        fault: Some(body.fault.into()).filter(|fault: &SmolStr| !fault.is_empty()),
        ..CheckSpec::new(id, body.name, body.probe)
    };
    spec.kind().map_err(|reason| ApiError::bad_request(format!("Invalid check: {reason}")))?;
    // A check with a fault is kept, and does not run.
    if spec.fault.is_none() {
        check_fields::refuse_ignored_fields(&spec)
            .map_err(|reason| ApiError::bad_request(format!("Invalid check: {reason}")))?;
    }
    Ok(spec)
}

/// Rejects a service check whose ID is reserved for a node check.
fn validate_check_owner(id: &str, service: Option<&InstanceId>) -> Result<(), ApiError> {
    if service.is_some() && ReservedCheck::of(id) == Some(ReservedCheck::Node) {
        let text = format!("Invalid check: the ID {id:?} is reserved for a node check; choose another ID");
        return Err(ApiError::bad_request(text));
    }
    Ok(())
}

impl TryFrom<catalog::RegistrationBody> for Command {
    type Error = ApiError;

    fn try_from(body: catalog::RegistrationBody) -> Result<Self, ApiError> {
        let node = catalog_node(&body)?;
        let service = body.service.map(|service| catalog_service(service, &node.name)).transpose()?;
        let checks = body.checks.into_iter().map(|check| catalog_check(check, &node.name));
        let checks = checks.collect::<Result<_, _>>()?;
        let skip_node_update = body.skip_node_update;
        Ok(Self::Register(Box::new(Registration { node, skip_node_update, service, checks })))
    }
}

impl TryFrom<catalog::DeregistrationBody> for Command {
    type Error = ApiError;

    fn try_from(body: catalog::DeregistrationBody) -> Result<Self, ApiError> {
        let target = match (body.service_id.as_str(), body.check_id.as_str()) {
            ("", "") => DeregistrationTarget::Node,
            ("", id) => {
                DeregistrationTarget::Check(CheckId::new(id).map_err(|reason| invalid_name("check ID", id, reason))?)
            }
            (id, _) => DeregistrationTarget::Instance(
                InstanceId::new(id).map_err(|reason| invalid_name("service ID", id, reason))?,
            ),
        };
        Ok(Self::Deregister(Deregistration { node: node_name(&body.node)?, target }))
    }
}

fn node_name(name: &str) -> Result<NodeName, ApiError> {
    if name.is_empty() {
        return Err(ApiError::bad_request("Must provide node"));
    }
    NodeName::new(name).map_err(|reason| invalid_name("node name", name, reason))
}

fn catalog_node(body: &catalog::RegistrationBody) -> Result<Node, ApiError> {
    let name = node_name(&body.node)?;
    if body.address.is_empty() && !body.skip_node_update {
        return Err(ApiError::bad_request("Must provide address if SkipNodeUpdate is not set"));
    }
    validate_uuid(&body.id).map_err(|reason| ApiError::bad_request(format!("Bad node ID: {reason}")))?;
    Ok(Node {
        name,
        id: body.id.to_ascii_lowercase().into(),
        address: body.address.as_str().into(),
        tagged_addresses: to_pairs(body.tagged_addresses.clone()),
        meta: convert_node_meta(body.node_meta.clone())?,
        locality: body.locality.clone().map(Arc::new),
    })
}

fn catalog_service(body: catalog::NodeService, node: &NodeName) -> Result<ServiceInstance, ApiError> {
    if body.service.is_empty() {
        let text = if body.id.is_empty() { "Must provide service name" } else { "Must provide service name with ID" };
        return Err(ApiError::bad_request(text));
    }
    let id = if body.id.is_empty() { &body.service } else { &body.id };
    validate_service_meta(&body.meta).map_err(|reason| {
        ApiError::bad_request(format!("Invalid Service Meta for node {node} and serviceID {id}: {reason}"))
    })?;

    // Clients that do not support weights send zeros.
    let given = Some(body.weights).filter(|weights| (weights.passing, weights.warning) != (0, 0));
    let has_port = body.port != 0 || !body.socket_path.is_empty();
    validate_role(&body.kind, body.proxy.as_ref(), has_port)?;

    let (port, named_ports) = convert_ports(body.port, body.ports)?;
    Ok(ServiceInstance {
        id: InstanceId::new(id).map_err(|reason| invalid_name("service ID", id, reason))?,
        name: ServiceName::new(&body.service).map_err(|reason| invalid_name("service name", &body.service, reason))?,
        tags: body.tags.into_iter().map(SmolStr::from).collect(),
        address: service_address(&body.address)?,
        tagged_addresses: convert_addresses(body.tagged_addresses),
        meta: to_pairs(body.meta),
        locality: body.locality.map(Arc::new),
        port,
        named_ports,
        mesh: ProxyBody::to_role(body.proxy.as_ref(), &body.kind).map(Arc::new),
        socket_path: body.socket_path.into(),
        weights: convert_weights(given)
            .map_err(|reason| ApiError::bad_request(format!("Invalid Weights: {reason}")))?,
        enable_tag_override: body.enable_tag_override,
        connect_native: body.connect_native,
    })
}

fn catalog_check(body: HealthCheck, node: &NodeName) -> Result<Check, ApiError> {
    if !body.node.is_empty() && !body.node.eq_ignore_ascii_case(node.as_str()) {
        let text = format!("check node {:?} does not match node {:?}", body.node, node.as_str());
        return Err(ApiError::bad_request(text));
    }

    let id = if body.check_id.is_empty() { &body.name } else { &body.check_id };
    let service_id = match body.service_id.as_str() {
        "" => None,
        id => Some(InstanceId::new(id).map_err(|reason| invalid_name("service ID", id, reason))?),
    };
    validate_check_owner(id, service_id.as_ref())?;

    let status = match body.status.as_str() {
        "" => HealthStatus::Critical,
        text => parse_check_status(text)?,
    };

    let kind = catalog_check_kind(&body)?;
    let definition = Some(body.definition).filter(|definition| *definition != Probe::default());
    Ok(Check {
        id: CheckId::new(id).map_err(|reason| invalid_name("check ID", id, reason))?,
        interval: body.interval.into(),
        timeout: body.timeout.into(),
        name: body.name.into(),
        status,
        notes: shared_text(&body.notes),
        output: shared_text(&truncate_output(&body.output, RECORD_BYTES_MAX)),
        service_id,
        kind,
        definition: definition.map(Arc::new),
    })
}

/// Returns the given type of a check, or else the one that its definition implies.
fn catalog_check_kind(body: &HealthCheck) -> Result<SmolStr, ApiError> {
    match (body.kind.as_str(), body.definition.session_name.as_str()) {
        ("", "") => Ok(body.definition.kind().map_or("", CheckKind::as_str).into()),
        (kind, "") | (kind @ Check::SESSION_KIND, _) => Ok(kind.into()),
        _ => Err(ApiError::bad_request("Invalid check: Definition.SessionName requires the Type \"session\"")),
    }
}

/// Parses a status name.
pub fn status_from_text(text: &str) -> Option<HealthStatus> {
    [HealthStatus::Passing, HealthStatus::Warning, HealthStatus::Critical]
        .into_iter()
        .find(|status| status.as_str() == text)
}

/// Parses a status name, or returns Consul's error.
pub fn parse_check_status(text: &str) -> Result<HealthStatus, ApiError> {
    status_from_text(text).ok_or_else(|| ApiError::bad_request(format!("Invalid check status: '{text}'")))
}

fn convert_weights(given: Option<catalog::WeightsBody>) -> Result<ServiceWeights, &'static str> {
    let Some(given) = given else { return Ok(ServiceWeights::default()) };
    if given.passing < 1 {
        return Err("Passing must be greater than 0");
    }
    if given.warning < 0 {
        return Err("Warning must be greater or equal than 0");
    }
    match (u16::try_from(given.passing), u16::try_from(given.warning)) {
        (Ok(passing), Ok(warning)) => Ok(ServiceWeights { passing, warning }),
        _ => Err("DNS Weight must be between 0 and 65535"),
    }
}

/// Returns the default port and, for a multi-port service, all ports. Clients that write back what they read supply
/// both.
fn convert_ports(port: u16, ports: Vec<PortBody>) -> Result<(u16, Box<[NamedPort]>), ApiError> {
    let Some(first) = ports.first() else { return Ok((port, Box::default())) };
    let mut names = BTreeSet::new();
    if !ports.iter().all(|it| it.port != 0 && !it.name.is_empty() && names.insert(it.name.as_str())) {
        return Err(ApiError::bad_request("Invalid Ports: each entry requires a unique Name and a Port"));
    }
    if ports.iter().filter(|it| it.default).count() > 1 {
        return Err(ApiError::bad_request("Invalid Ports: only one port can be the Default"));
    }

    let default = ports.iter().find(|it| it.default).unwrap_or(first);
    if port != 0 && port != default.port {
        return Err(ApiError::bad_request("Invalid Ports: Port must be omitted or equal the default port"));
    }
    let named =
        |it: &PortBody| NamedPort { name: it.name.as_str().into(), port: it.port, is_default: it.name == default.name };
    Ok((default.port, ports.iter().map(named).collect()))
}

/// Validates the metadata of a new registration. Stored records are never checked again, because an earlier version or
/// Consul may have accepted any priority.
fn validate_service_meta(meta: &BTreeMap<String, String>) -> Result<(), String> {
    if let Some(text) = meta.get(PRIORITY_KEY) {
        parse_priority(text).map_err(|error| error.to_string())?;
    }
    validate_meta(meta)
}

/// Converts the metadata of a node in the catalog, to which Consul applies no limits.
fn convert_node_meta(meta: BTreeMap<String, String>) -> Result<SmallMap, ApiError> {
    if meta.contains_key(PRIORITY_KEY) {
        return Err(ApiError::bad_request(format!("Invalid Node Meta: {PRIORITY_ON_NODE}")));
    }
    Ok(to_pairs(meta))
}

/// Checks the metadata of a node or service against its limits.
pub fn validate_meta(meta: &BTreeMap<String, String>) -> Result<(), String> {
    if meta.len() > META_PAIRS_MAX {
        return Err(format!("Node metadata cannot contain more than {META_PAIRS_MAX} key/value pairs"));
    }
    for (key, value) in meta {
        validate_meta_pair(key, value)
            .map_err(|reason| format!("Couldn't load metadata pair ('{key}', '{value}'): {reason}"))?;
    }
    Ok(())
}

/// Validates one metadata pair of a node or service.
pub fn validate_meta_pair(key: &str, value: &str) -> Result<(), String> {
    if key.is_empty() {
        return Err("Key cannot be blank".to_owned());
    }
    if !key.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')) {
        return Err("Key contains invalid characters".to_owned());
    }
    if key.len() > META_KEY_BYTES_MAX {
        return Err(format!("Key is too long (limit: {META_KEY_BYTES_MAX} characters)"));
    }

    if key.starts_with(META_RESERVED_PREFIX) {
        return Err(format!("Key prefix '{META_RESERVED_PREFIX}' is reserved for internal use"));
    }
    if value.len() > META_VALUE_BYTES_MAX {
        return Err(format!("Value is too long (limit: {META_VALUE_BYTES_MAX} characters)"));
    }
    Ok(())
}

/// Validates a node ID, which may be empty.
pub fn validate_uuid(id: &str) -> Result<(), &'static str> {
    if id.is_empty() {
        return Ok(());
    }
    if id.len() != 36 {
        return Err("uuid string is wrong length");
    }
    // Session ids are UUIDs, too.
    SessionId::new(id).map(drop).map_err(|_| "uuid is improperly formatted")
}

/// Validates a service address. Only the unspecified address is rejected, because clients cannot connect to it.
fn service_address(address: &str) -> Result<SmolStr, ApiError> {
    match address {
        "0.0.0.0" | "::" | "[::]" => Err(ApiError::bad_request("Invalid service address")),
        usable => Ok(usable.into()),
    }
}

/// Adds the address under the tags of its IP family, as agents do, unless those tags are already set.
fn with_ip_families(mut given: BTreeMap<String, TaggedAddress>, address: &str, port: u16) -> SmallMap<ServiceAddress> {
    let tags: &[&str] = match address.parse() {
        Ok(IpAddr::V4(_)) => &["lan_ipv4", "wan_ipv4"],
        Ok(IpAddr::V6(_)) => &["lan_ipv6", "wan_ipv6"],
        Err(_) => &[],
    };
    for tag in tags {
        given.entry((*tag).to_owned()).or_insert_with(|| TaggedAddress { address: address.to_owned(), port });
    }
    convert_addresses(given)
}

fn convert_addresses(given: BTreeMap<String, TaggedAddress>) -> SmallMap<ServiceAddress> {
    let one = |(tag, it): (String, TaggedAddress)| {
        (SmolStr::from(tag), ServiceAddress { address: it.address.into(), port: it.port })
    };
    given.into_iter().map(one).collect()
}

pub(crate) fn to_pairs(map: BTreeMap<String, String>) -> SmallMap {
    map.into_iter().map(|(key, value)| (SmolStr::from(key), SmolStr::from(value))).collect()
}

fn invalid_name(subject: &str, name: &str, reason: InvalidName) -> ApiError {
    let shown: String = name.chars().take(64).collect();
    ApiError::bad_request(format!("Invalid {subject} {shown:?}: {reason}"))
}
