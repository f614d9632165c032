//! Decoding of checks and health responses, and of the check definition shared by request bodies and configuration
//! files.

use std::collections::BTreeMap;

use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use smol_str::SmolStr;
use tribune_core::CheckDefinition;
use tribune_core::instance_rank::{PRIORITY_KEY, parse_priority};
use tribune_core::locality::{instance_zone, node_zone};

use crate::catalog::{NodeBody, NodeService};
use crate::decode::{DecodeError, DecodeReason, ObjectDecoder, or_default};
use crate::render::{CheckDefinitionJson, SecretVisibility, SparseMapWriter};
use crate::traffic::ListedShare;

pub use tribune_core::instance_rank::DEFAULT_PRIORITY;

/// A check, as in check lists and catalog registrations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthCheck {
    /// Node name. In a registration, empty means the node being registered.
    pub node: String,
    /// Check ID, unique on the node. In a registration, empty defaults to the name.
    #[serde(rename = "CheckID")]
    pub check_id: String,
    /// Human-readable name.
    pub name: String,
    /// `passing`, `warning` or `critical`. In a registration, empty means `critical`.
    pub status: String,
    /// Human-readable notes.
    pub notes: String,
    /// Output of the last probe.
    pub output: String,
    /// ID of the instance that the check belongs to, or empty.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The service of that instance, or empty.
    pub service_name: String,
    /// The tags of that instance.
    #[serde(deserialize_with = "or_default")]
    pub service_tags: Vec<String>,
    /// Check type, or empty. In a registration, empty derives it from the definition.
    #[serde(rename = "Type")]
    pub kind: String,
    /// Probe interval (`10s`), or empty.
    pub interval: String,
    /// Probe timeout, or empty.
    pub timeout: String,
    /// The probe definition, if the catalog has one.
    #[serde(deserialize_with = "definition")]
    pub definition: CheckDefinition,
    /// Raft index at which the check was created.
    pub create_index: u64,
    /// Raft index at which the check was last modified.
    pub modify_index: u64,
}

/// An instance with its node and the checks that affect it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthEntry {
    /// The node.
    pub node: NodeBody,
    /// The instance.
    pub service: NodeService,
    /// Checks of the node and of the instance.
    #[serde(deserialize_with = "or_default")]
    pub checks: Vec<HealthCheck>,
    /// Its part in the traffic rule of its service, if there is one and the request had `?traffic`.
    pub traffic: Option<ListedShare>,
}

impl HealthEntry {
    /// Returns the instance's availability zone, or the node's if the instance has none.
    pub fn zone(&self) -> Option<&str> {
        let Self { node, service, .. } = self;
        instance_zone(service.locality.as_ref(), |key| service.meta.get(key).map(String::as_str))
            .or_else(|| node_zone(node.locality.as_ref(), |key| node.meta.get(key).map(String::as_str)))
    }

    /// Returns the instance's `tribune-priority`. Without a valid one, it has the [`DEFAULT_PRIORITY`].
    pub fn priority(&self) -> Option<u16> {
        parse_priority(self.service.meta.get(PRIORITY_KEY)?).ok()
    }
}

impl HealthCheck {
    pub(crate) fn decode(value: Value) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(value)?;
        let read = Self {
            node: object.take_text(&["Node"])?,
            check_id: object.take_text(&["CheckID"])?,
            name: object.take_text(&["Name"])?,
            status: object.take_text(&["Status"])?,
            notes: object.take_text(&["Notes"])?,
            output: object.take_text(&["Output"])?,
            service_id: object.take_text(&["ServiceID"])?,
            kind: object.take_text(&["Type"])?,
            interval: object.take_text(&["Interval"])?,
            timeout: object.take_text(&["Timeout"])?,
            definition: object.take_nested(&["Definition"], decode_catalog_definition)?.unwrap_or_default(),
            ..Self::default()
        };

        // Ignore server-set response fields so that clients can write back what they read.
        object.skip_fields(&["ServiceName", "ServiceTags", "CreateIndex", "ModifyIndex"])?;
        object
            .refuse_unsupported(&["ExposedPort"], "the service mesh is not supported by Tribune; remove this field")?;
        object.refuse_unsupported(&["PeerName"], "cluster peering is not supported by Tribune; remove this field")?;
        object.refuse_enterprise()?;
        object.finish(read)
    }
}

impl Serialize for HealthCheck {
    /// Serializes the fields that a registration contains.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = serializer.serialize_map(None)?;
        let mut entry = SparseMapWriter(&mut out);
        for (key, value) in [
            ("Node", &self.node),
            ("CheckID", &self.check_id),
            ("Name", &self.name),
            ("Status", &self.status),
            ("Notes", &self.notes),
            ("Output", &self.output),
            ("ServiceID", &self.service_id),
            ("Type", &self.kind),
            ("Interval", &self.interval),
            ("Timeout", &self.timeout),
        ] {
            entry.write_text(key, value)?;
        }

        let definition = Some(&self.definition).filter(|definition| **definition != CheckDefinition::default());
        let definition = definition.map(|_| CheckDefinitionJson(definition, SecretVisibility::Exposed));
        entry.write_some("Definition", definition)?;
        out.end()
    }
}

/// Decodes the `Definition` of a check in the catalog. Unknown fields are ignored, as in Consul.
pub fn decode_catalog_definition(value: Value) -> Result<CheckDefinition, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let session_name = object.take_text(&["SessionName"])?.into();
    Ok(CheckDefinition { session_name, ..decode_check_definition(&mut object)? })
}

/// Takes the fields of a check definition from an enclosing object, in both of Consul's spellings.
pub(crate) fn decode_check_definition(object: &mut ObjectDecoder) -> Result<CheckDefinition, DecodeError> {
    let h2ping = object.take_text(&["H2PING", "h2ping"])?;
    let h2ping_use_tls = object.take_bool(&["H2PingUseTLS", "h2ping_use_tls"])?;
    let header: BTreeMap<String, Vec<String>> = object.take_map(&["Header"], crate::decode::decode_texts)?;
    let output_max_size = object.take_integer(&["OutputMaxSize", "output_max_size"], i64::MIN..=i64::from(u32::MAX))?;
    if output_max_size.is_some_and(|size| size < 0) {
        let rule = "Invalid check: MaxOutputMaxSize must be positive".to_owned();
        return Err(DecodeError::from_reason(DecodeReason::Invalid(rule)));
    }

    Ok(CheckDefinition {
        http: object.take_text(&["HTTP"])?.into(),
        header: header.into_iter().map(|(name, values)| (name.into(), to_boxed_texts(values))).collect(),
        method: object.take_text(&["Method"])?.into(),
        body: object.take_text(&["Body"])?.into(),
        disable_redirects: object.take_bool(&["DisableRedirects", "disable_redirects"])?.unwrap_or(false),
        tls_server_name: object.take_text(&["TLSServerName", "tls_server_name"])?.into(),
        tls_skip_verify: object.take_bool(&["TLSSkipVerify", "tls_skip_verify"])?.unwrap_or(false),
        tcp: object.take_text(&["TCP"])?.into(),
        tcp_use_tls: object.take_bool(&["TCPUseTLS", "tcp_use_tls"])?.unwrap_or(false),
        udp: object.take_text(&["UDP"])?.into(),
        grpc: object.take_text(&["GRPC"])?.into(),
        grpc_use_tls: object.take_bool(&["GRPCUseTLS", "grpc_use_tls"])?.unwrap_or(false),
        h2ping_use_tls: h2ping_use_tls.unwrap_or(!h2ping.is_empty()),
        h2ping: h2ping.into(),
        os_service: object.take_text(&["OSService", "os_service"])?.into(),
        script_args: to_boxed_texts(object.take_texts(&["ScriptArgs", "Args", "script_args"])?),
        docker_container_id: object.take_text(&["DockerContainerID", "docker_container_id"])?.into(),
        shell: object.take_text(&["Shell"])?.into(),
        alias_node: object.take_text(&["AliasNode", "alias_node"])?.into(),
        alias_service: object.take_text(&["AliasService", "alias_service"])?.into(),
        ttl: object.take_duration_if_set(&["TTL"])?,
        interval: object.take_duration_if_set(&["Interval"])?,
        timeout: object.take_duration(&["Timeout"])?,
        deregister_critical_service_after: object
            .take_duration(&["DeregisterCriticalServiceAfter", "deregister_critical_service_after"])?,
        output_max_size: output_max_size.and_then(|size| u32::try_from(size).ok()).filter(|&size| size > 0),
        session_name: SmolStr::default(),
    })
}

fn to_boxed_texts(texts: Vec<String>) -> Box<[SmolStr]> {
    texts.into_iter().map(SmolStr::from).collect()
}

/// Deserializes a check definition for clients. An invalid definition fails the whole response.
fn definition<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<CheckDefinition, D::Error> {
    let value = Value::deserialize(deserializer)?;
    decode_catalog_definition(value).map_err(serde::de::Error::custom)
}
