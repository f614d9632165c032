//! The availability zone of an instance, which is part of its metadata or of its node's.

/// The metadata key that holds `Locality.Zone` of a registration, and `locality.zone` of an agent.
pub const LOCALITY_ZONE_KEY: &str = "locality-zone";

/// The metadata key that holds the zone of a Kubernetes endpoint.
pub const KUBERNETES_ZONE_KEY: &str = "external-k8s-topology-zone";

const ZONE_KEY: &str = "zone";

/// Returns the zone of an instance, given lookups in its own metadata and in its node's.
pub fn instance_zone<'a>(
    instance: impl Fn(&str) -> Option<&'a str>,
    node: impl Fn(&str) -> Option<&'a str>,
) -> Option<&'a str> {
    first_value(&[LOCALITY_ZONE_KEY, ZONE_KEY, KUBERNETES_ZONE_KEY], instance).or_else(|| node_zone(node))
}

/// Returns the zone of a node, given a lookup in its metadata.
pub fn node_zone<'a>(node: impl Fn(&str) -> Option<&'a str>) -> Option<&'a str> {
    first_value(&[LOCALITY_ZONE_KEY, ZONE_KEY], node)
}

fn first_value<'a>(keys: &[&str], meta: impl Fn(&str) -> Option<&'a str>) -> Option<&'a str> {
    keys.iter().filter_map(|key| meta(key)).find(|zone| !zone.is_empty())
}
