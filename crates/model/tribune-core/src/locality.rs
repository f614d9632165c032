//! The region and availability zone of nodes and instances. Metadata can supply a zone too.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// The metadata key that holds the zone of a Kubernetes endpoint.
pub const KUBERNETES_ZONE_KEY: &str = "external-k8s-topology-zone";

const ZONE_KEY: &str = "zone";

/// The metadata keys that hold the zone of an instance, in order of precedence.
pub(crate) const INSTANCE_ZONE_KEYS: [&str; 2] = [ZONE_KEY, KUBERNETES_ZONE_KEY];

/// Where a node or an instance runs. Either part may be empty. The API uses the same field names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Locality {
    /// The region. It is only stored, because routing goes by datacenter.
    #[serde(skip_serializing_if = "SmolStr::is_empty")]
    pub region: SmolStr,
    /// The availability zone.
    #[serde(skip_serializing_if = "SmolStr::is_empty")]
    pub zone: SmolStr,
}

impl Locality {
    /// Returns a locality, or `None` if both parts are empty.
    pub fn from_parts(region: &str, zone: &str) -> Option<Self> {
        (!region.is_empty() || !zone.is_empty()).then(|| Self { region: region.into(), zone: zone.into() })
    }
}

/// Returns an instance's own zone, given a lookup in its metadata. Without one, it is in the zone of its node.
pub fn instance_zone<'a>(locality: Option<&'a Locality>, meta: impl Fn(&str) -> Option<&'a str>) -> Option<&'a str> {
    first_zone(locality, &INSTANCE_ZONE_KEYS, meta)
}

/// Returns the zone of a node, given a lookup in its metadata.
pub fn node_zone<'a>(locality: Option<&'a Locality>, meta: impl Fn(&str) -> Option<&'a str>) -> Option<&'a str> {
    first_zone(locality, &[ZONE_KEY], meta)
}

fn first_zone<'a>(
    locality: Option<&'a Locality>,
    keys: &[&str],
    meta: impl Fn(&str) -> Option<&'a str>,
) -> Option<&'a str> {
    let given = locality.map(|locality| locality.zone.as_str());
    given.into_iter().chain(keys.iter().filter_map(|key| meta(key))).find(|zone| !zone.is_empty())
}
