//! A node's identity: its name, ID, metadata and datacenter.

use tribune_api::convert::{META_PAIRS_MAX, META_VALUE_BYTES_MAX, PRIORITY_ON_NODE, validate_meta_pair};
use tribune_core::instance_rank::PRIORITY_KEY;
use tribune_core::locality::{Locality, node_zone};
use tribune_core::{DatacenterName, NodeName};

use super::naming;
use crate::config::{Config, TextMap};

/// A node's name, ID and metadata.
#[derive(Debug, Clone)]
pub struct IdentitySettings {
    /// The node's name in the catalog.
    pub name: NodeName,
    /// The configured ID. If `None`, the ID is read from the data directory or generated.
    pub id: Option<String>,
    /// Node metadata.
    pub meta: TextMap,
    /// Region and zone.
    pub locality: Option<Locality>,
    /// The OS hostname.
    pub host_name: String,
}

impl IdentitySettings {
    /// Returns the node's availability zone: `locality.zone`, or else the metadata `zone`.
    pub fn zone(&self) -> Option<&str> {
        node_zone(self.locality.as_ref(), |key| self.meta.get(key).map(String::as_str))
    }
}

pub(super) fn resolve_identity(config: &mut Config) -> IdentitySettings {
    let host_name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    let host_name = host_name.filter(|name| !name.is_empty()).unwrap_or_else(|| "localhost".to_owned());
    let name = config.get(
        "node_name",
        None::<String>,
        "name of this node, unique in its datacenter; defaults to the hostname",
    );
    let name = NodeName::new(name.as_deref().map_or(host_name.as_str(), str::trim)).unwrap_or_else(|error| {
        config.refuse("node_name", &format!("is invalid: {error}"));
        NodeName::new("localhost").unwrap_or_else(|_| unreachable!("localhost is a valid name"))
    });
    let is_dns_label = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if !name.as_str().chars().all(is_dns_label) || name.as_str().len() > 63 {
        let reason = "will not be discoverable via DNS: use a-z, 0-9 and -, at most 63 characters";
        config.warn("node_name", &format!("{:?} {reason}", name.as_str()));
    }

    let description = "UUID of this node; by default generated once and stored in the data directory";
    let id = config.get("node_id", None::<String>, description);
    let id = id.filter(|id| !id.is_empty()).map(|id| id.to_lowercase());
    if let Some(id) = &id
        && uuid::Uuid::parse_str(id).is_err()
    {
        config.refuse("node_id", &format!("must be a UUID such as 6d4a2f3c-0b1e-4c5d-8f7a-9e0b1c2d3e4f, not {id:?}"));
    }

    let meta = resolve_node_meta(config);
    let region = read_locality_part(config, "locality.region", "region of this node, shown in the catalog");
    let zone = read_locality_part(config, "locality.zone", "availability zone of this node");
    IdentitySettings { name, id, meta, locality: Locality::from_parts(&region, &zone), host_name }
}

fn resolve_node_meta(config: &mut Config) -> TextMap {
    let meta = config.get("node_meta", TextMap::new(), "metadata of this node, at most 64 pairs");
    if meta.len() > META_PAIRS_MAX {
        config.refuse("node_meta", &format!("has {} pairs; at most {META_PAIRS_MAX} are allowed", meta.len()));
    }

    if meta.contains_key(PRIORITY_KEY) {
        config.fail_validation("node_meta", &format!("has an invalid key: {PRIORITY_ON_NODE}"));
    }

    for (key, value) in &meta {
        // Reserved keys are case-insensitive.
        if let Err(reason) = validate_meta_pair(&key.to_ascii_lowercase(), value) {
            let reason = format!("has an invalid pair {key:?}: {reason}; keys may contain A-Z, a-z, 0-9, _ and -");
            config.refuse("node_meta", &reason);
        }
    }
    meta
}

fn read_locality_part(config: &mut Config, key: &'static str, description: &'static str) -> String {
    let text = config.get(key, None::<String>, description).unwrap_or_default();
    if text.len() > META_VALUE_BYTES_MAX {
        config.refuse(key, &format!("is longer than {META_VALUE_BYTES_MAX} bytes"));
    }
    text
}

/// Resolves this node's datacenter and the primary datacenter.
pub(super) fn resolve_datacenters(config: &mut Config) -> (DatacenterName, DatacenterName) {
    let name = config.get("datacenter", "dc1".to_owned(), "name of the datacenter; may contain a-z, 0-9, _ and -");
    let own = parse_datacenter(config, "datacenter", &name);
    if config.is_written("datacenter") && config.peek::<String>("datacenter").is_none() {
        config.refuse("datacenter", "cannot be empty: set the datacenter's name, or omit the key to use dc1");
    }
    config.replace_deprecated("acl_datacenter", "primary_datacenter");
    let description = "name of the federation's primary datacenter; defaults to this one";
    let primary = config.get("primary_datacenter", None::<String>, description);
    let primary = primary.map(|name| parse_datacenter(config, "primary_datacenter", &name));
    (own.clone(), primary.unwrap_or(own))
}

fn parse_datacenter(config: &mut Config, key: &str, name: &str) -> DatacenterName {
    naming::parse_datacenter(name).unwrap_or_else(|reason| {
        config.refuse(key, &reason);
        DatacenterName::new("dc1").unwrap_or_else(|_| unreachable!("dc1 is a valid name"))
    })
}
