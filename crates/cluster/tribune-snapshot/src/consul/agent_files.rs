//! The JSON files in which a Consul agent saves the registrations of its API, and the requests that register them
//! with such an agent again.

use std::sync::Arc;

use serde_json::Value;
use tribune_api::agent::{AgentCheckDefinition, ServiceDefinition};
use tribune_api::catalog::{PortBody, TaggedAddress};
use tribune_api::mesh::ProxyBody;
use tribune_core::acl::TokenSecret;
use tribune_core::check::{MaintenanceRequest, is_maintenance_check};
use tribune_core::{Check, CheckId, CheckKind, CheckSpec, HealthStatus, InstanceId, ServiceInstance, Timestamp};

use super::value::{ConsulValue, RecordFields, record};
use super::{RecordError, catalog};
use crate::write::sha256_hex;

/// An encoded file of a Consul agent.
pub struct ConsulAgentFile {
    /// The path within the data directory.
    pub path: String,
    /// The JSON text, which may contain a token.
    pub content: String,
}

impl ConsulAgentFile {
    /// Consul derives the name from the ID when it replaces or removes the file.
    fn new(directory: &str, id: &str, value: &ConsulValue<'_>) -> Self {
        Self { path: format!("{directory}/{}", sha256_hex(id.as_bytes())), content: value.to_json().to_string() }
    }
}

/// A file in `services/`.
#[derive(Debug, Clone, PartialEq)]
pub struct SavedService {
    /// The instance.
    pub instance: ServiceInstance,
    /// The token that it was registered with.
    pub token: Option<TokenSecret>,
}

/// A file in `checks/`.
#[derive(Debug, Clone, PartialEq)]
pub struct SavedCheck {
    /// The definition, with the status at the time of registration.
    pub spec: CheckSpec,
    /// The token that it was registered with.
    pub token: Option<TokenSecret>,
}

/// A file in `checks/state/`: the last renewal of a TTL check.
#[derive(Debug, Clone, PartialEq)]
pub struct SavedTtlResult {
    /// The check.
    pub id: CheckId,
    /// The reported status.
    pub status: HealthStatus,
    /// The reported output.
    pub output: String,
    /// The time at which the check becomes critical.
    pub expires: Timestamp,
}

impl SavedService {
    /// Encodes the file.
    pub fn encode(&self) -> ConsulAgentFile {
        let value = record! {
            "Service": catalog::write_instance(&self.instance),
            "LocallyRegisteredAsSidecar": self.instance.mesh.as_ref().is_some_and(|role| role.is_sidecar),
            "Token": self.token.as_ref().map(TokenSecret::expose_secret),
            "Source": "remote",
        };
        ConsulAgentFile::new("services", self.instance.id.as_str(), &value)
    }

    /// Decodes a file. Returns `None` for a service from a configuration file.
    pub fn decode(file: &[u8]) -> Result<Option<Self>, String> {
        decode_file(file, |fields| {
            let mut instance = catalog::read_instance(fields.nested("Service")?.require_default_tenancy()?)?;
            if let Some(role) = &mut instance.mesh {
                Arc::make_mut(role).is_sidecar |= fields.flag("LocallyRegisteredAsSidecar")?;
            }
            Ok((fields.text("Source")? != "local").then_some(Self { instance, token: read_token(fields)? }))
        })
    }
}

impl SavedCheck {
    /// Encodes the file for the agent of `node`.
    pub fn encode(&self, node: &str) -> ConsulAgentFile {
        let spec = &self.spec;
        let kind = spec.definition.kind();
        let settings = catalog::write_probe(&spec.definition).with(record! {
            "SuccessBeforePassing": u64::from(spec.success_before_passing),
            "FailuresBeforeWarning": u64::from(spec.failures_before_warning),
            "FailuresBeforeCritical": u64::from(spec.failures_before_critical),
        });
        let value = record! {
            "Check": record! {
                "Node": node,
                "CheckID": spec.id.as_str(),
                "Name": &spec.name,
                "Status": spec.status.as_str(),
                "Notes": &*spec.notes,
                "ServiceID": spec.service_id.as_ref().map(InstanceId::as_str),
                "Type": kind.unwrap_or(CheckKind::Maintenance).as_str(),
            },
            "ChkType": kind.and(Some(settings)),
            "Token": self.token.as_ref().map(TokenSecret::expose_secret),
            "Source": "remote",
        };
        ConsulAgentFile::new("checks", spec.id.as_str(), &value)
    }

    /// Decodes a file. Returns `None` for a check from a configuration file, or one that has nothing to run.
    pub fn decode(file: &[u8]) -> Result<Option<Self>, String> {
        decode_file(file, |fields| {
            let check = catalog::read_check(fields.nested("Check")?)?;
            let token = read_token(fields)?;
            if is_maintenance_check(check.id.as_str()) {
                let request = MaintenanceRequest::new(check.service_id.as_ref(), true, &check.notes);
                return Ok(Some(Self { spec: request.map_err(RecordError::rejected)?.spec, token }));
            }
            if fields.text("Source")? == "local" || fields.get("ChkType").is_zero() {
                return Ok(None);
            }

            let settings = fields.nested("ChkType")?;
            let spec = CheckSpec {
                notes: check.notes,
                service_id: check.service_id,
                status: check.status,
                success_before_passing: settings.number("SuccessBeforePassing")?,
                failures_before_warning: settings.number("FailuresBeforeWarning")?,
                failures_before_critical: settings.number("FailuresBeforeCritical")?,
                ..CheckSpec::new(check.id, check.name, catalog::read_probe(fields.get("ChkType"))?)
            };
            spec.kind().map_err(RecordError::rejected)?;
            Ok(Some(Self { spec, token }))
        })
    }
}

impl SavedTtlResult {
    /// Encodes the file.
    pub fn encode(&self) -> ConsulAgentFile {
        let value = record! {
            "CheckID": self.id.as_str(),
            "Status": self.status.as_str(),
            "Output": &self.output,
            "Expires": self.expires.0 / 1000,
        };
        ConsulAgentFile::new("checks/state", self.id.as_str(), &value)
    }

    /// Decodes a file.
    pub fn decode(file: &[u8]) -> Result<Self, String> {
        decode_file(file, |fields| {
            Ok(Self {
                id: fields.parsed("CheckID", |id| CheckId::new(id))?,
                status: catalog::read_status(fields)?,
                output: fields.string("Output")?,
                // Consul rounds down to the second, and a check must not expire early.
                expires: Timestamp(fields.number::<u64>("Expires")?.saturating_add(1).saturating_mul(1000)),
            })
        })
    }
}

/// Converts an entry of `/v1/agent/services`.
pub fn instance_from_json(entry: Value) -> Result<ServiceInstance, String> {
    ConsulValue::from(entry).fields("a service").and_then(catalog::read_instance).map_err(|error| error.to_string())
}

/// Converts an entry of `/v1/agent/checks`.
pub fn check_from_json(entry: Value) -> Result<Check, String> {
    ConsulValue::from(entry).fields("a check").and_then(catalog::read_check).map_err(|error| error.to_string())
}

fn decode_file<T>(file: &[u8], read: impl FnOnce(RecordFields<'_>) -> Result<T, RecordError>) -> Result<T, String> {
    let json: Value = serde_json::from_slice(file).map_err(|error| error.to_string())?;
    ConsulValue::from(json).fields("the file").and_then(read).map_err(|error| error.to_string())
}

fn read_token(fields: RecordFields<'_>) -> Result<Option<TokenSecret>, RecordError> {
    Ok(Some(fields.text("Token")?).filter(|secret| !secret.is_empty()).map(TokenSecret::new))
}

/// Returns the body for `/v1/agent/service/register` that registers an instance without its checks.
pub fn service_definition(instance: &ServiceInstance) -> ServiceDefinition {
    let tagged = instance.tagged_addresses.iter();
    let ports = instance.named_ports.iter();
    let mesh = instance.mesh.as_deref();
    ServiceDefinition {
        name: instance.name.to_string(),
        id: instance.id.to_string(),
        tags: instance.tags.iter().map(ToString::to_string).collect(),
        address: instance.address.to_string(),
        tagged_addresses: tagged
            .map(|(tag, it)| (tag.to_string(), TaggedAddress { address: it.address.to_string(), port: it.port }))
            .collect(),
        port: if instance.named_ports.is_empty() { instance.port } else { 0 },
        ports: ports.map(|it| PortBody { name: it.name.to_string(), port: it.port, default: it.is_default }).collect(),
        socket_path: instance.socket_path.to_string(),
        meta: instance.meta.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect(),
        locality: instance.locality.as_deref().cloned(),
        weights: Some(instance.weights.into()),
        enable_tag_override: instance.enable_tag_override,
        connect_native: instance.connect_native,
        kind: mesh.map(|role| role.kind.to_string()).unwrap_or_default(),
        proxy: mesh.map(|role| ProxyBody::of(Some(role))),
        ..ServiceDefinition::default()
    }
}

/// Returns the body for `/v1/agent/check/register` that registers a check with its current `status`.
pub fn check_definition(spec: &CheckSpec, status: HealthStatus) -> AgentCheckDefinition {
    AgentCheckDefinition {
        id: spec.id.to_string(),
        name: spec.name.to_string(),
        notes: spec.notes.to_string(),
        service_id: spec.service_id.as_ref().map(InstanceId::to_string).unwrap_or_default(),
        status: status.to_string(),
        probe: spec.definition.clone(),
        success_before_passing: spec.success_before_passing,
        failures_before_warning: spec.failures_before_warning,
        failures_before_critical: spec.failures_before_critical,
        ..AgentCheckDefinition::default()
    }
}
