//! Bodies of `/v1/config` and `/v1/exported-services`. Only the [`STORED_KINDS`] can be stored;
//! [`crate::mesh::CONFIG_KINDS`] lists Consul's kinds.

mod decode;
mod document;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tribune_core::config_entry::{ConfigContent, ConfigEntry, ConfigKind, SERVER_SERVICE, ServiceExport, WILDCARD};
use tribune_core::state::View;
use tribune_core::{FoldedName, Versioned};

pub use document::ConfigEntryDocument;

use crate::decode::or_default;
use crate::error::ApiError;
use crate::mesh::CONFIG_KINDS;

/// The kinds that can be stored.
pub const STORED_KINDS: [ConfigKind; 3] =
    [ConfigKind::SamenessGroup, ConfigKind::ExportedServices, ConfigKind::ServiceTraffic];

/// JSON representation of a stored configuration entry. `PUT /v1/config` accepts it unchanged.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ConfigEntryJson<'a> {
    kind: &'static str,
    name: &'a str,
    #[serde(flatten)]
    content: ConfigContentJson<'a>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    meta: BTreeMap<&'a str, &'a str>,
    create_index: u64,
    modify_index: u64,
}

#[derive(Debug, Serialize)]
#[serde(untagged, rename_all_fields = "PascalCase")]
enum ConfigContentJson<'a> {
    SamenessGroup {
        default_for_failover: bool,
        include_local: bool,
        members: Vec<PeerReferenceJson<'a>>,
    },
    ExportedServices {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        services: Vec<ServiceExportJson<'a>>,
    },
    ServiceTraffic {
        shares: Vec<TagShareJson<'a>>,
    },
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct TagShareJson<'a> {
    tag: &'a str,
    share: u16,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceExportJson<'a> {
    name: &'a str,
    consumers: Vec<PeerReferenceJson<'a>>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct PeerReferenceJson<'a> {
    peer: &'a str,
}

/// The fields that identify an entry of any kind in a response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfigEntryHeader {
    /// The kind, such as `sameness-group`.
    pub kind: String,
    /// The name.
    pub name: String,
    /// The index for compare-and-set.
    pub modify_index: u64,
}

/// One element of `/v1/exported-services`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EffectiveExport {
    /// The service name.
    pub service: String,
    /// The datacenters that may read it.
    pub consumers: ExportConsumers,
}

/// The consumers of an exported service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExportConsumers {
    /// Patterns of datacenter names, sorted.
    #[serde(deserialize_with = "or_default")]
    pub peers: Vec<String>,
}

impl<'a> From<&'a Versioned<ConfigEntry>> for ConfigEntryJson<'a> {
    fn from(stored: &'a Versioned<ConfigEntry>) -> Self {
        let entry = &stored.value;
        let content = match &entry.content {
            ConfigContent::SamenessGroup(group) => ConfigContentJson::SamenessGroup {
                default_for_failover: group.is_default_for_failover,
                include_local: group.includes_local,
                members: group.members.iter().map(|peer| PeerReferenceJson { peer }).collect(),
            },
            ConfigContent::ExportedServices(exports) => {
                ConfigContentJson::ExportedServices { services: exports.0.iter().map(Into::into).collect() }
            }
            ConfigContent::ServiceTraffic(rule) => ConfigContentJson::ServiceTraffic {
                shares: rule.shares.iter().map(|it| TagShareJson { tag: &it.tag, share: it.share }).collect(),
            },
        };

        Self {
            kind: entry.kind().as_str(),
            name: &entry.name,
            content,
            meta: entry.meta.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect(),
            create_index: stored.created.0,
            modify_index: stored.modified.0,
        }
    }
}

impl<'a> From<&'a ServiceExport> for ServiceExportJson<'a> {
    fn from(export: &'a ServiceExport) -> Self {
        let consumers = export.consumers.iter().map(|peer| PeerReferenceJson { peer }).collect();
        Self { name: &export.service, consumers }
    }
}

/// Parses the kind of a read. Returns `None` for a Consul kind that cannot be stored, and 400 for any other name.
pub fn parse_kind(name: &str) -> Result<Option<ConfigKind>, ApiError> {
    let stored = STORED_KINDS.into_iter().find(|kind| kind.as_str() == name);
    if stored.is_none() && !CONFIG_KINDS.contains(&name) {
        return Err(ApiError::bad_request(format!("invalid config entry kind: {name:.64}")));
    }
    Ok(stored)
}

/// Parses the kind of a write. Returns 501 for a Consul kind that cannot be stored.
pub fn parse_stored_kind(name: &str) -> Result<ConfigKind, ApiError> {
    parse_kind(name)?.ok_or_else(|| {
        let supported = STORED_KINDS.map(|kind| kind.as_str()).join(", ");
        let text = format!("configuration entries of kind {name}: not supported by this version of Tribune");
        ApiError::new(501, format!("{text}, which stores only {supported}"))
    })
}

/// Lists the exported services by name. The wildcard is expanded to the registered services that the caller may read.
pub fn list_effective_exports(view: View<'_>) -> Vec<EffectiveExport> {
    let mut by_service: BTreeMap<FoldedName, (&str, BTreeSet<&str>)> = BTreeMap::new();
    for export in view.state().exported_services().into_iter().flat_map(|exports| &exports.0) {
        let services: Vec<&str> = match export.service.as_str() {
            WILDCARD => {
                let registered = view.services().map(|service| service.name().as_str());
                registered.filter(|name| !name.eq_ignore_ascii_case(SERVER_SERVICE)).collect()
            }
            name => vec![name],
        };
        for service in services {
            let (_, peers) = by_service.entry(FoldedName::new(service)).or_insert((service, BTreeSet::new()));
            peers.extend(export.consumers.iter().map(|peer| peer.as_str()));
        }
    }

    let exports = by_service.into_values().map(|(service, peers)| EffectiveExport {
        service: service.to_owned(),
        consumers: ExportConsumers { peers: peers.into_iter().map(str::to_owned).collect() },
    });
    exports.collect()
}
