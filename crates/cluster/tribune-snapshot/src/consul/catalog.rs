//! Nodes, service instances and checks in Consul's records. Its JSON responses and files have the same field names.

use std::sync::Arc;

use serde_json::Value;
use tribune_api::convert::status_from_text;
use tribune_api::health::decode_catalog_definition;
use tribune_api::mesh::ProxyBody;
use tribune_core::duration::GoDuration;
use tribune_core::locality::Locality;
use tribune_core::{
    Check, CheckDefinition, CheckId, HealthStatus, InstanceId, NamedPort, Node, NodeName, ServiceAddress,
    ServiceInstance, ServiceName, ServiceWeights, shared_text,
};

use super::RecordError;
use super::value::{ConsulValue, RecordFields, record};

/// Reads a node. Its metadata is `NodeMeta` in a registration and `Meta` in a response.
pub(super) fn read_node(fields: RecordFields<'_>, meta: &str) -> Result<Node, RecordError> {
    Ok(Node {
        name: fields.parsed("Node", |name| NodeName::new(name))?,
        id: fields.text("ID")?.to_ascii_lowercase().into(),
        address: fields.string("Address")?,
        tagged_addresses: fields.string_map("TaggedAddresses")?,
        meta: fields.string_map(meta)?,
        locality: read_locality(fields)?,
    })
}

pub(super) fn read_instance(fields: RecordFields<'_>) -> Result<ServiceInstance, RecordError> {
    let weights = fields.nested("Weights")?;
    let weights = ServiceWeights { passing: weights.number("Passing")?, warning: weights.number("Warning")? };
    let named_ports: Box<[NamedPort]> = fields.each("Ports", |port| {
        Ok(NamedPort { name: port.string("Name")?, port: port.number("Port")?, is_default: port.flag("Default")? })
    })?;
    let default_port = named_ports.iter().find(|port| port.is_default).or(named_ports.first());
    let mut mesh = ProxyBody::to_role(read_proxy(fields.get("Proxy"))?.as_ref(), &fields.text("Kind")?);
    if let Some(role) = &mut mesh {
        role.is_sidecar = fields.flag("LocallyRegisteredAsSidecar")?;
    }

    Ok(ServiceInstance {
        id: fields.parsed("ID", |id| InstanceId::new(id))?,
        name: fields.parsed("Service", |name| ServiceName::new(name))?,
        tags: fields.strings("Tags")?.into(),
        address: fields.string("Address")?,
        tagged_addresses: fields.map("TaggedAddresses", |value| {
            let tagged = value.fields("TaggedAddresses")?;
            Ok(ServiceAddress { address: tagged.string("Address")?, port: tagged.number("Port")? })
        })?,
        meta: fields.string_map("Meta")?,
        port: default_port.map_or_else(|| fields.number("Port"), |default| Ok(default.port))?,
        socket_path: fields.string("SocketPath")?,
        weights: if weights.passing == 0 { ServiceWeights::default() } else { weights },
        enable_tag_override: fields.flag("EnableTagOverride")?,
        connect_native: fields.nested("Connect")?.flag("Native")?,
        named_ports,
        mesh: mesh.map(Arc::new),
        locality: read_locality(fields)?,
    })
}

fn read_locality(owner: RecordFields<'_>) -> Result<Option<Arc<Locality>>, RecordError> {
    let fields = owner.nested("Locality")?;
    Ok(Locality::from_parts(&fields.text("Region")?, &fields.text("Zone")?).map(Arc::new))
}

fn read_proxy(value: &ConsulValue<'_>) -> Result<Option<ProxyBody>, RecordError> {
    if value.is_zero() {
        return Ok(None);
    }
    let mut proxy: ProxyBody = serde_json::from_value(without_zeros(value.to_json())).map_err(RecordError::rejected)?;
    for upstream in &mut proxy.upstreams {
        upstream.entry("DestinationType").or_insert_with(|| "".into());
        upstream.entry("MeshGateway").or_insert_with(|| Value::Object(Default::default()));
    }
    Ok(Some(proxy))
}

/// Removes the unset fields that a record has and a response omits. Free-form settings stay as they are.
fn without_zeros(json: Value) -> Value {
    match json {
        Value::Object(fields) => {
            let prune = |(name, value): (String, Value)| match name.as_str() {
                "Config" | "Arguments" => (!value.is_null()).then_some((name, value)),
                _ => (!ConsulValue::from(value.clone()).is_zero()).then(|| (name, without_zeros(value))),
            };
            Value::Object(fields.into_iter().filter_map(prune).collect())
        }
        Value::Array(items) => items.into_iter().map(without_zeros).collect(),
        other => other,
    }
}

pub(super) fn read_check(fields: RecordFields<'_>) -> Result<Check, RecordError> {
    let definition = Some(fields.get("Definition")).filter(|definition| !definition.is_zero());
    let definition = definition.map(read_probe).transpose()?.filter(|it| *it != CheckDefinition::default());
    // Versions before 1.10 have these only in the definition.
    let text_or = |name, duration| match &*fields.text(name)? {
        "" => Ok::<_, RecordError>(GoDuration::text_of(duration)),
        text => Ok(text.into()),
    };

    Ok(Check {
        id: fields.parsed("CheckID", |id| CheckId::new(id))?,
        name: fields.string("Name")?,
        status: read_status(fields)?,
        notes: shared_text(&fields.text("Notes")?),
        output: shared_text(&fields.text("Output")?),
        service_id: fields.parsed("ServiceID", |id| (!id.is_empty()).then(|| InstanceId::new(id)).transpose())?,
        kind: fields.string("Type")?,
        interval: text_or("Interval", definition.as_ref().and_then(|it| it.interval))?,
        timeout: text_or("Timeout", definition.as_ref().and_then(|it| it.timeout))?,
        definition: definition.map(Arc::new),
    })
}

/// Reads `Status`. Consul's catalog accepts any text; an unknown one is critical here.
pub(super) fn read_status(fields: RecordFields<'_>) -> Result<HealthStatus, RecordError> {
    Ok(status_from_text(&fields.text("Status")?).unwrap_or(HealthStatus::Critical))
}

pub(super) fn read_probe(value: &ConsulValue<'_>) -> Result<CheckDefinition, RecordError> {
    let mut probe = decode_catalog_definition(value.to_json()).map_err(RecordError::rejected)?;
    probe.h2ping_use_tls &= !probe.h2ping.is_empty();
    Ok(probe)
}

/// Builds a registration of a node, without an instance or a check.
pub(super) fn write_node<'a>(datacenter: &'a str, node: &'a Node) -> ConsulValue<'a> {
    record! {
        "Datacenter": datacenter,
        "ID": &node.id,
        "Node": node.name.as_str(),
        "Address": &node.address,
        "TaggedAddresses": &node.tagged_addresses,
        "NodeMeta": &node.meta,
        "Locality": node.locality.as_deref().map(write_locality),
    }
}

pub(super) fn write_instance(instance: &ServiceInstance) -> ConsulValue<'_> {
    let tagged = instance.tagged_addresses.iter();
    let tagged = tagged.map(|(tag, it)| (tag.into(), record! {"Address": &it.address, "Port": it.port}));
    let ports = instance.named_ports.iter();
    let ports = ports.map(|it| record! {"Name": &it.name, "Port": it.port, "Default": it.is_default});
    let mesh = instance.mesh.as_deref();
    record! {
        "ID": instance.id.as_str(),
        "Service": instance.name.as_str(),
        "Kind": mesh.map(|role| &role.kind),
        "Tags": ConsulValue::from_list(&instance.tags),
        "Address": &instance.address,
        "TaggedAddresses": ConsulValue::Map(tagged.collect()),
        "Meta": &instance.meta,
        "Locality": instance.locality.as_deref().map(write_locality),
        "Port": instance.port,
        "Ports": ConsulValue::from_list(ports),
        "SocketPath": &*instance.socket_path,
        "Weights": record! {"Passing": instance.weights.passing, "Warning": instance.weights.warning},
        "EnableTagOverride": instance.enable_tag_override,
        "Connect": record! {"Native": instance.connect_native},
        "Proxy": mesh.and_then(|role| serde_json::from_str::<Value>(&role.proxy).ok()),
        "LocallyRegisteredAsSidecar": mesh.is_some_and(|role| role.is_sidecar),
    }
}

fn write_locality(locality: &Locality) -> ConsulValue<'_> {
    record! {"Region": &locality.region, "Zone": &locality.zone}
}

pub(super) fn write_check<'a>(node: &'a Node, check: &'a Check) -> ConsulValue<'a> {
    record! {
        "Node": node.name.as_str(),
        "CheckID": check.id.as_str(),
        "Name": &check.name,
        "Status": check.status.as_str(),
        "Notes": &*check.notes,
        "Output": &*check.output,
        "ServiceID": check.service_id.as_ref().map(InstanceId::as_str),
        "Type": &check.kind,
        "Interval": &check.interval,
        "Timeout": &check.timeout,
        "Definition": check.definition.as_deref().map(write_probe),
    }
}

pub(super) fn write_probe(probe: &CheckDefinition) -> ConsulValue<'_> {
    let headers = probe.header.expose_secret().iter();
    record! {
        "HTTP": probe.http.expose_secret(),
        "Header": ConsulValue::Map(headers.map(|(name, values)| (name.into(), ConsulValue::from_list(values))).collect()),
        "Method": &probe.method,
        "Body": &probe.body,
        "DisableRedirects": probe.disable_redirects,
        "TLSServerName": &probe.tls_server_name,
        "TLSSkipVerify": probe.tls_skip_verify,
        "TCP": &probe.tcp,
        "TCPUseTLS": probe.tcp_use_tls,
        "UDP": &probe.udp,
        "GRPC": &probe.grpc,
        "GRPCUseTLS": probe.grpc_use_tls,
        "H2PING": &probe.h2ping,
        "H2PingUseTLS": probe.h2ping_use_tls,
        "OSService": &probe.os_service,
        "ScriptArgs": ConsulValue::from_list(&probe.script_args),
        "DockerContainerID": &probe.docker_container_id,
        "Shell": &probe.shell,
        "AliasNode": &probe.alias_node,
        "AliasService": &probe.alias_service,
        "SessionName": &probe.session_name,
        "TTL": probe.ttl,
        "Interval": probe.interval,
        "Timeout": probe.timeout,
        "DeregisterCriticalServiceAfter": probe.deregister_critical_service_after,
        "OutputMaxSize": probe.output_max_size.map(u64::from),
    }
}
