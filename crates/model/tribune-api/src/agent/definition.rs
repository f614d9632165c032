//! Service and check definitions, as given in requests and configuration files.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::Value;
use tribune_core::CheckDefinition as Probe;
use tribune_core::check::{HostCheck, HostResource};
use tribune_core::locality::Locality;

use crate::catalog::{PortBody, TaggedAddress, WeightsBody};
use crate::decode::{DecodeError, DecodeReason, ObjectDecoder, parse_body};
use crate::health::decode_check_definition;
use crate::mesh::{MeshFields, ProxyBody};
use crate::render::{SecretVisibility, SparseMapWriter, write_check_definition};

/// Alternative keys for a check's ID, accepted inside a service and in files.
const ID_SPELLINGS: [&str; 3] = ["ID", "CheckID", "check_id"];

/// The source of a definition. Files may contain tokens and repeated blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefinitionOrigin {
    /// The body of a request.
    Request,
    /// A configuration file.
    File,
    /// An agent's configuration. The agent starts even with invalid checks: a check that fails to decode is kept with
    /// its [`AgentCheckDefinition::fault`].
    AgentFile,
}

impl DefinitionOrigin {
    fn is_file(self) -> bool {
        self != Self::Request
    }

    /// Takes `Token`. A request is authorized by its own token, so as in Consul the field has no effect there.
    fn take_token(self, object: &mut ObjectDecoder) -> Result<String, DecodeError> {
        let token = object.take_text(&["Token"])?;
        Ok(if self.is_file() { token.trim().to_owned() } else { String::new() })
    }

    /// Decodes a check. In an agent's configuration, a failure yields the check's identity and the error instead.
    fn read_check(
        self,
        value: Value,
        read: impl FnOnce(Value) -> Result<AgentCheckDefinition, DecodeError>,
    ) -> Result<AgentCheckDefinition, DecodeError> {
        if self != Self::AgentFile {
            return read(value);
        }
        let text = |name: &str| value.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
        let id = [text("id"), text("check_id")].into_iter().find(|id| !id.is_empty()).unwrap_or_default();
        let kept =
            AgentCheckDefinition { id, name: text("name"), service_id: text("service_id"), ..Default::default() };
        Ok(read(value).unwrap_or_else(|error| AgentCheckDefinition { fault: error.to_string(), ..kept }))
    }
}

/// A service to be registered with an agent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServiceDefinition {
    /// The service's name.
    pub name: String,
    /// Unique on the node; empty means the name.
    pub id: String,
    /// Tags.
    pub tags: Vec<String>,
    /// Service address; empty means the node's address.
    pub address: String,
    /// Additional addresses by tag.
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    /// Port, or 0 if there is none.
    pub port: u16,
    /// Path of a Unix socket, or empty.
    pub socket_path: String,
    /// Metadata.
    pub meta: BTreeMap<String, String>,
    /// Region and zone.
    pub locality: Option<Locality>,
    /// SRV weights; both default to 1.
    pub weights: Option<WeightsBody>,
    /// Whether tags may be changed through the catalog.
    pub enable_tag_override: bool,
    /// ACL token for the registration; only in files.
    pub token: String,
    /// The checks: the single `Check` followed by the `Checks` list. In files the order is reversed.
    pub checks: Vec<AgentCheckDefinition>,
    /// Whether the service natively supports the service mesh protocol.
    pub connect_native: bool,
    /// All ports of a multi-port service.
    pub ports: Vec<PortBody>,
    /// `connect-proxy`, `mesh-gateway`, …; empty for an ordinary service.
    pub kind: String,
    /// Proxy configuration, if the service is a proxy.
    pub proxy: Option<ProxyBody>,
    /// The sidecar proxy to register with the service.
    pub sidecar: Option<Box<Self>>,
}

/// A check for an agent to run.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AgentCheckDefinition {
    /// Unique on the node. Defaults to the name, or to an ID derived from the service ID.
    pub id: String,
    /// Human-readable name.
    pub name: String,
    /// Human-readable notes.
    pub notes: String,
    /// ID of the instance that the check belongs to, or empty.
    pub service_id: String,
    /// The status until the first result; empty means critical.
    pub status: String,
    /// ACL token for the registration; only in files.
    pub token: String,
    /// The probe's target and method.
    pub probe: Probe,
    /// Number of consecutive successes before the check becomes passing.
    pub success_before_passing: u32,
    /// Number of consecutive failures before the check becomes warning.
    pub failures_before_warning: u32,
    /// Number of consecutive failures before the check becomes critical.
    pub failures_before_critical: u32,
    /// A successful probe that takes this long counts as a warning.
    pub slow_warning: Option<Duration>,
    /// A successful probe that takes this long counts as a failure.
    pub slow_critical: Option<Duration>,
    /// The host resource to check, if any.
    pub host: Option<HostCheck>,
    /// The error if the check comes from an agent's configuration and is invalid; otherwise empty.
    pub fault: String,
}

impl ServiceDefinition {
    /// Decodes the body of `/v1/agent/service/register`.
    pub fn from_body(body: &[u8]) -> Result<Self, DecodeError> {
        Self::decode(parse_body(body)?, DefinitionOrigin::Request)
    }

    /// Decodes a service from a request or from a `service` block of a configuration file.
    pub fn decode(value: Value, origin: DefinitionOrigin) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(value)?;
        let check = |value| AgentCheckDefinition::decode_within_service(value, origin);
        let mut checks = object.take_blocks(&["Check"], origin.is_file(), check)?;
        // Some clients send an empty check instead of omitting it.
        checks.retain(|check| *check != AgentCheckDefinition::default());

        let alone = checks.len();
        checks.extend(object.take_list(&["Checks"], check)?);
        if origin.is_file() {
            // Checks without an ID are numbered, and in files the single `check` comes last.
            checks.rotate_left(alone);
        }

        let missing_weight = i64::from(origin.is_file());
        let mesh = MeshFields::decode(&mut object, origin)?;
        let read = Self {
            name: object.take_text(&["Name"])?,
            id: object.take_text(&["ID"])?,
            tags: object.take_texts(&["Tags"])?,
            address: object.take_text(&["Address"])?,
            tagged_addresses: object.take_map(&["TaggedAddresses", "tagged_addresses"], TaggedAddress::decode)?,
            port: object.take_count(&["Port"], u16::MAX)?,
            socket_path: object.take_text(&["SocketPath", "socket_path"])?,
            meta: object.take_text_map(&["Meta"])?,
            locality: object.take_locality()?,
            weights: object.take_nested(&["Weights"], |weights| WeightsBody::decode(weights, missing_weight))?,
            enable_tag_override: object.take_bool(&["EnableTagOverride", "enable_tag_override"])?.unwrap_or(false),
            token: origin.take_token(&mut object)?,
            checks,
            connect_native: mesh.is_native,
            ports: object.take_blocks(&["Ports"], true, PortBody::decode)?,
            kind: mesh.kind,
            proxy: mesh.proxy.map(ProxyBody::with_upstream_types),
            sidecar: mesh.sidecar.map(Box::new),
        };

        object.refuse_enterprise()?;
        object.finish(read)
    }
}

impl AgentCheckDefinition {
    /// Decodes the body of `/v1/agent/check/register`.
    pub fn from_body(body: &[u8]) -> Result<Self, DecodeError> {
        Self::decode(parse_body(body)?, DefinitionOrigin::Request)
    }

    /// Decodes a check from a request or from a `check` block of a configuration file.
    pub fn decode(value: Value, origin: DefinitionOrigin) -> Result<Self, DecodeError> {
        origin.read_check(value, |value| {
            let mut object = ObjectDecoder::new(value)?;
            let service_id = object.take_text(&["ServiceID", "service_id"])?;
            let token = origin.take_token(&mut object)?;
            let id: &[_] = if origin.is_file() { &ID_SPELLINGS } else { &["ID"] };
            Ok(Self { service_id, token, ..Self::decode_fields(object, origin, id)? })
        })
    }

    /// Decodes a check nested in a service. It always belongs to that service and has no token of its own.
    fn decode_within_service(value: Value, origin: DefinitionOrigin) -> Result<Self, DecodeError> {
        origin.read_check(value, |value| {
            let mut object = ObjectDecoder::new(value)?;
            object.take_value(&["ServiceID", "service_id"])?;
            if origin.is_file() {
                object.take_value(&["Token"])?;
            }
            Self::decode_fields(object, origin, &ID_SPELLINGS)
        })
    }

    fn decode_fields(
        mut object: ObjectDecoder,
        origin: DefinitionOrigin,
        id: &[&'static str],
    ) -> Result<Self, DecodeError> {
        if origin.is_file() {
            object.require_units();
        }
        let read = Self {
            id: object.take_text(id)?,
            name: object.take_text(&["Name"])?,
            notes: object.take_text(&["Notes"])?,
            status: object.take_text(&["Status"])?,
            success_before_passing: object.take_count(&["SuccessBeforePassing", "success_before_passing"], u32::MAX)?,
            failures_before_warning: object
                .take_count(&["FailuresBeforeWarning", "failures_before_warning"], u32::MAX)?,
            failures_before_critical: object
                .take_count(&["FailuresBeforeCritical", "failures_before_critical"], u32::MAX)?,
            slow_warning: object.take_duration(&["SlowWarning", "slow_warning"])?,
            slow_critical: object.take_duration(&["SlowCritical", "slow_critical"])?,
            host: object.take_nested(&["Host", "host"], decode_host)?,
            probe: decode_check_definition(&mut object)?,
            ..Self::default()
        };

        object.refuse_unsupported(
            &["ProxyHTTP", "ProxyGRPC"],
            "the service mesh is not supported by Tribune; remove this field",
        )?;
        if origin.is_file() {
            object.refuse_unsupported(
                &["Script"],
                "a script given as a single string is not supported; use `args` with the command and its arguments",
            )?;
        }

        object.refuse_enterprise()?;
        object.finish(read)
    }
}

/// Decodes `{"Resource": "cpu" | "memory" | "disk", "Path": …, "WarningPercent": …, "CriticalPercent": …}`.
fn decode_host(value: Value) -> Result<HostCheck, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let name = object.take_text(&["Resource"])?;
    let path = object.take_text(&["Path"])?;
    let warning_percent = object.take_count(&["WarningPercent", "warning_percent"], 100)?;
    let critical_percent = object.take_count(&["CriticalPercent", "critical_percent"], 100)?;
    object.finish(())?;

    let resource = match name.as_str() {
        "cpu" | "memory" if !path.is_empty() => {
            let reason = "Invalid check: Path has no effect without the resource \"disk\"; remove it".to_owned();
            return Err(DecodeError::from_reason(DecodeReason::Invalid(reason)));
        }
        "cpu" => HostResource::Cpu,
        "memory" => HostResource::Memory,
        "disk" if path.is_empty() => HostResource::Disk("/".into()),
        "disk" => HostResource::Disk(path.as_str().into()),
        _ => {
            let reason = format!("Invalid check: unknown host resource {name:?}; use \"cpu\", \"memory\" or \"disk\"");
            return Err(DecodeError::from_reason(DecodeReason::Invalid(reason)));
        }
    };
    Ok(HostCheck { resource, warning_percent, critical_percent })
}

impl Serialize for ServiceDefinition {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = serializer.serialize_map(None)?;
        let mut entry = SparseMapWriter(&mut out);
        entry.write_text("Name", &self.name)?;
        entry.write_text("ID", &self.id)?;
        entry.write_some("Tags", (!self.tags.is_empty()).then_some(&self.tags))?;
        entry.write_text("Address", &self.address)?;

        let addresses = &self.tagged_addresses;
        entry.write_some("TaggedAddresses", (!addresses.is_empty()).then_some(addresses))?;
        entry.write_some("Port", (self.port != 0).then_some(self.port))?;
        entry.write_text("SocketPath", &self.socket_path)?;
        entry.write_some("Meta", (!self.meta.is_empty()).then_some(&self.meta))?;
        entry.write_some("Locality", self.locality.as_ref())?;
        entry.write_some("Weights", self.weights)?;
        entry.write_flag("EnableTagOverride", self.enable_tag_override)?;

        let checks: Vec<_> = self.checks.iter().map(ServiceCheckJson).collect();
        entry.write_some("Checks", (!checks.is_empty()).then_some(checks))?;
        entry.write_some("Ports", (!self.ports.is_empty()).then_some(&self.ports))?;
        entry.write_text("Kind", &self.kind)?;
        entry.write_some("Proxy", self.proxy.as_ref())?;
        let connect = ConnectJson { native: self.connect_native, sidecar_service: self.sidecar.as_deref() };
        entry.write_some("Connect", (connect.native || connect.sidecar_service.is_some()).then_some(connect))?;
        out.end()
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ConnectJson<'a> {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    native: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    sidecar_service: Option<&'a ServiceDefinition>,
}

impl Serialize for AgentCheckDefinition {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.serialize_with_id_key(serializer, "ID")
    }
}

/// A check nested in a service, where Consul accepts its ID only as `CheckID`.
struct ServiceCheckJson<'a>(&'a AgentCheckDefinition);

impl Serialize for ServiceCheckJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize_with_id_key(serializer, "CheckID")
    }
}

impl AgentCheckDefinition {
    fn serialize_with_id_key<S: Serializer>(&self, serializer: S, id: &'static str) -> Result<S::Ok, S::Error> {
        let count = |n: u32| (n != 0).then_some(n);
        let mut out = serializer.serialize_map(None)?;
        let mut entry = SparseMapWriter(&mut out);
        entry.write_text(id, &self.id)?;
        entry.write_text("Name", &self.name)?;
        entry.write_text("Notes", &self.notes)?;
        entry.write_text("ServiceID", &self.service_id)?;
        entry.write_text("Status", &self.status)?;
        entry.write_duration("TTL", self.probe.ttl)?;
        entry.write_some("SuccessBeforePassing", count(self.success_before_passing))?;
        entry.write_some("FailuresBeforeWarning", count(self.failures_before_warning))?;
        entry.write_some("FailuresBeforeCritical", count(self.failures_before_critical))?;
        entry.write_duration("SlowWarning", self.slow_warning)?;
        entry.write_duration("SlowCritical", self.slow_critical)?;
        entry.write_some("Host", self.host.as_ref().map(HostCheckJson))?;
        write_check_definition(&mut out, &self.probe, SecretVisibility::Exposed)?;
        out.end()
    }
}

struct HostCheckJson<'a>(&'a HostCheck);

impl Serialize for HostCheckJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (name, path) = match &self.0.resource {
            HostResource::Cpu => ("cpu", ""),
            HostResource::Memory => ("memory", ""),
            HostResource::Disk(path) => ("disk", path.as_str()),
        };
        let mut out = serializer.serialize_map(None)?;
        let mut entry = SparseMapWriter(&mut out);
        entry.write_text("Resource", name)?;
        entry.write_text("Path", path)?;
        entry.write_some("WarningPercent", Some(self.0.warning_percent))?;
        entry.write_some("CriticalPercent", Some(self.0.critical_percent))?;
        out.end()
    }
}
