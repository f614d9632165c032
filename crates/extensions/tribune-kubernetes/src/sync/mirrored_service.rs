//! The Service and EndpointSlices that stand for a service of the registry. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::api::ObjectMeta;
use kube::{Resource as _, ResourceExt as _};
use sha2::{Digest as _, Sha256};
use tribune_client::health::HealthEntry;
use tribune_core::locality::{instance_zone, node_zone};

use super::cache::SERVICE_NAME_LABEL;

const MANAGED_BY: (&str, &str) = ("app.kubernetes.io/managed-by", "tribune-sync");
const SLICE_MANAGED_BY: (&str, &str) = ("endpointslice.kubernetes.io/managed-by", "tribune");
/// The metadata that sets the number of the Service's default port.
const PORT_KEY: &str = "k8s-port";
/// Maximum length of a DNS label.
const NAME_BYTES_MAX: usize = 63;
/// Maximum number of endpoints per slice, as for the slices that Kubernetes manages.
const SLICE_ENDPOINTS_MAX: usize = 100;

/// What all endpoints of a slice have in common: the address type, and the ports by name.
type SliceShape = (String, BTreeMap<String, i32>);

/// The instances of a service, as Kubernetes needs them.
#[derive(Default)]
pub(super) struct MirroredService {
    /// Whether there are any, including those that cannot be endpoints.
    pub(super) has_instances: bool,
    /// Whether ACLs may have hidden some.
    is_partial: bool,
    /// The endpoints by address.
    endpoints: BTreeMap<SliceShape, BTreeMap<String, Endpoint>>,
    /// The name of the default port, and the number that the metadata gives it.
    chosen_port: Option<(String, i32)>,
    app_protocol: Option<String>,
}

/// Returns whether the sync has created an object. It modifies no others, and registers none of these.
pub(super) fn is_mirrored(metadata: &ObjectMeta) -> bool {
    metadata.labels.as_ref().and_then(|labels| labels.get(MANAGED_BY.0)).is_some_and(|it| it == MANAGED_BY.1)
}

/// Converts a name to one that is valid for a Service or a port. Returns `None` if nothing is left of it.
pub(super) fn to_label(name: &str) -> Option<String> {
    let plain: String =
        name.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' }).collect();
    let plain = plain.trim_start_matches('-');
    let mut label =
        if plain.starts_with(|c: char| c.is_ascii_digit()) { format!("s-{plain}") } else { plain.to_owned() };
    label.truncate(NAME_BYTES_MAX);
    Some(label.trim_end_matches('-').to_owned()).filter(|label| !label.is_empty())
}

/// Converts a protocol to a valid `appProtocol`, which may have a domain, as in `kubernetes.io/h2c`.
fn to_protocol(text: &str) -> Option<String> {
    let is_domain =
        |it: &str| it.len() <= NAME_BYTES_MAX && it.split('.').all(|part| to_label(part).as_deref() == Some(part));
    match text.split_once('/') {
        Some((domain, name)) if is_domain(domain) => Some(format!("{domain}/{}", to_label(name)?)),
        _ => to_label(text),
    }
}

impl MirroredService {
    pub(super) fn new(entries: &[HealthEntry], is_partial: bool) -> Self {
        let mut mirrored = Self { has_instances: !entries.is_empty(), is_partial, ..Self::default() };
        entries.iter().for_each(|entry| mirrored.add_instance(entry));
        mirrored
    }

    pub(super) fn endpoint_count(&self) -> usize {
        self.endpoints.values().map(BTreeMap::len).sum()
    }

    pub(super) fn is_partial(&self) -> bool {
        self.is_partial
    }

    fn add_instance(&mut self, HealthEntry { node, service, checks, .. }: &HealthEntry) {
        let address = if service.address.is_empty() { &node.address } else { &service.address };
        let named = service.ports.iter().filter_map(|it| Some((to_label(&it.name)?, i32::from(it.port))));
        let mut ports: BTreeMap<_, _> = named.collect();
        if ports.is_empty() && service.port > 0 {
            ports.insert("default".to_owned(), service.port.into());
        }

        let Some(ip) = routable_ip(address) else { return };
        if ports.is_empty() {
            return;
        }
        let meta = |key: &str| service.meta.get(key).map(String::as_str);
        let default = ports.iter().find(|(_, port)| **port == i32::from(service.port)).map(|(name, _)| name.clone());
        let number = meta(PORT_KEY).and_then(|text| text.parse::<u16>().ok()).filter(|number| *number > 0);
        self.chosen_port = self.chosen_port.take().or(default.zip(number.map(i32::from)));
        self.app_protocol = self.app_protocol.take().or_else(|| to_protocol(meta("protocol")?));

        let ready = Some(checks.iter().all(|check| check.status != "critical"));
        let endpoint = Endpoint {
            addresses: vec![ip.to_string()],
            conditions: Some(EndpointConditions { ready, ..EndpointConditions::default() }),
            zone: instance_zone(service.locality.as_ref(), meta)
                .or_else(|| node_zone(node.locality.as_ref(), |key| node.meta.get(key).map(String::as_str)))
                .map(str::to_owned),
            ..Endpoint::default()
        };

        let same_shape =
            self.endpoints.entry((if ip.is_ipv4() { "IPv4" } else { "IPv6" }.to_owned(), ports)).or_default();
        if ready == Some(true) || !same_shape.contains_key(&ip.to_string()) {
            same_shape.insert(ip.to_string(), endpoint);
        }
    }

    /// Returns the selectorless Service. The ports of the `old` one keep their numbers, which clients have configured.
    pub(super) fn cluster_ip_service(&self, name: &str, old: Option<&Service>) -> Service {
        let mut service = old.cloned().unwrap_or_else(|| new_service(name, "ClusterIP"));
        let spec = service.spec.get_or_insert_default();
        let mut lowest = BTreeMap::new();
        for (name, port) in self.endpoints.keys().flat_map(|(_, ports)| ports) {
            lowest.entry(name.clone()).and_modify(|it: &mut i32| *it = *port.min(it)).or_insert(*port);
        }
        if lowest.is_empty() {
            return service;
        }

        let known = spec.ports.iter().flatten().map(|it| (it.name.clone().unwrap_or_default(), it.port));
        let known = known.filter(|(name, _)| self.is_partial || lowest.contains_key(name));
        let mut numbers = BTreeMap::new();
        for (name, desired) in self.chosen_port.clone().into_iter().chain(known).chain(lowest.clone()) {
            // Two ports of a Service cannot have the same number.
            let free = (desired..=65535).chain(1..desired).find(|number| !numbers.values().any(|it| it == number));
            numbers.entry(name).or_insert(free.unwrap_or(desired));
        }

        let to_port = |(name, port)| ServicePort {
            name: Some(name),
            port,
            target_port: Some(IntOrString::Int(port)),
            protocol: Some("TCP".to_owned()),
            app_protocol: self.app_protocol.clone(),
            node_port: None,
        };
        spec.ports = Some(numbers.into_iter().map(to_port).collect());
        spec.ip_family_policy.get_or_insert_with(|| "PreferDualStack".to_owned());
        service
    }

    /// Returns the slices of `owner`. An endpoint stays in its `old` slice, so that a change rewrites only that one.
    pub(super) fn slices(&self, owner: &Service, old: &[Arc<EndpointSlice>]) -> Vec<EndpointSlice> {
        let mut unplaced = self.endpoints.clone();
        let mut slices = Vec::new();
        for slice in old.iter().filter(|slice| is_mirrored(&slice.metadata)) {
            let shape = shape_of(slice);
            let mut slice = EndpointSlice::clone(slice);
            let desired = unplaced.entry(shape.clone()).or_default();
            let current = |old: Endpoint| desired.remove(old.addresses.first()?).or(self.is_partial.then_some(old));
            slice.endpoints = std::mem::take(&mut slice.endpoints).into_iter().filter_map(current).collect();
            slices.push((shape, slice));
        }

        let mut names: BTreeSet<_> = old.iter().map(|slice| slice.name_any()).collect();
        for (shape, endpoint) in unplaced.iter().flat_map(|(shape, all)| all.values().map(move |it| (shape, it))) {
            let has_room =
                |it: &(SliceShape, EndpointSlice)| it.1.endpoints.len() < SLICE_ENDPOINTS_MAX && it.0 == *shape;
            let at = slices.iter().position(has_room).unwrap_or_else(|| {
                slices.push((shape.clone(), new_slice(&owner.name_any(), shape, &mut names)));
                slices.len() - 1
            });
            slices[at].1.endpoints.push(endpoint.clone());
        }

        let finish = |((_, ports), mut slice): (SliceShape, EndpointSlice)| {
            let protocol = Some("TCP".to_owned());
            let app_protocol = &self.app_protocol;
            let to_port = |(name, port)| EndpointPort {
                name: Some(name),
                port: Some(port),
                protocol: protocol.clone(),
                app_protocol: app_protocol.clone(),
            };
            slice.ports = Some(ports.into_iter().map(to_port).collect());
            slice.metadata.owner_references = Some(owner.owner_ref(&()).into_iter().collect());
            slice
        };
        slices.into_iter().filter(|(_, slice)| !slice.endpoints.is_empty()).map(finish).collect()
    }
}

/// Returns a Service that is an alias for a DNS name.
pub(super) fn alias_service(name: &str, target: String, old: Option<&Service>) -> Service {
    let mut service = old.cloned().unwrap_or_else(|| new_service(name, "ExternalName"));
    service.spec.get_or_insert_default().external_name = Some(target);
    service
}

/// Kubernetes rejects a whole slice that has one of the other addresses.
fn routable_ip(address: &str) -> Option<IpAddr> {
    let ip = address.parse::<IpAddr>().ok()?.to_canonical();
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    (!is_link_local && !ip.is_loopback() && !ip.is_unspecified() && !ip.is_multicast()).then_some(ip)
}

fn labeled(name: String, labels: &[(&str, &str)]) -> ObjectMeta {
    let labels = labels.iter().chain([&MANAGED_BY]).map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    ObjectMeta { name: Some(name), labels: Some(labels.collect()), ..ObjectMeta::default() }
}

fn new_service(name: &str, kind: &str) -> Service {
    let spec = Some(ServiceSpec { type_: Some(kind.to_owned()), ..ServiceSpec::default() });
    Service { metadata: labeled(name.to_owned(), &[]), spec, status: None }
}

/// The name depends only on the arguments, so a slice that the cache does not show yet is not created twice.
fn new_slice(service: &str, shape: &SliceShape, taken: &mut BTreeSet<String>) -> EndpointSlice {
    let digest = Sha256::digest(format!("{shape:?}"));
    let hash = hex::encode(&digest[..4]);
    let name = (0..u32::MAX).map(|number| format!("{service}-{hash}-{number}")).find(|name| taken.insert(name.clone()));
    let metadata = labeled(name.unwrap_or_default(), &[(SERVICE_NAME_LABEL, service), SLICE_MANAGED_BY]);
    EndpointSlice { metadata, address_type: shape.0.clone(), endpoints: Vec::new(), ports: None }
}

fn shape_of(slice: &EndpointSlice) -> SliceShape {
    let ports = slice.ports.iter().flatten().filter_map(|port| port.name.clone().zip(port.port));
    (slice.address_type.clone(), ports.collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn instance(address: &str, port: u16) -> HealthEntry {
        serde_json::from_value(json!({"Service": {"Address": address, "Port": port}})).unwrap()
    }

    fn slices(entries: &[HealthEntry], is_partial: bool, old: &[Arc<EndpointSlice>]) -> Vec<Arc<EndpointSlice>> {
        let mirrored = MirroredService::new(entries, is_partial);
        mirrored.slices(&mirrored.cluster_ip_service("db", None), old).into_iter().map(Arc::new).collect()
    }

    #[test]
    fn names_become_dns_labels() {
        let names = ["Billing_API", "3d.render-", "_x", "___"].map(|name| to_label(name).unwrap_or_default());
        assert_eq!(names, ["billing-api", "s-3d-render", "x", ""]);
        assert_eq!(to_label(&"é9".repeat(40)).unwrap().len(), 63);
        let protocols = ["kubernetes.io/h2c", "HTTP/2"].map(|text| to_protocol(text).unwrap());
        assert_eq!(protocols, ["kubernetes.io/h2c", "http-2"]);
    }

    #[test]
    fn each_family_and_port_has_its_slice_and_invalid_addresses_are_omitted() {
        let addresses = ["10.0.0.1", "10.0.0.1", "fd00::1", "127.0.0.1", "169.254.0.1", "fe80::1", "db.example"];
        let mut entries: Vec<_> = addresses.map(|address| instance(address, 80)).into();
        entries.extend([instance("10.0.0.1", 81), instance("10.0.0.2", 0)]);
        let sizes: Vec<_> =
            slices(&entries, false, &[]).iter().map(|it| (it.address_type.clone(), it.endpoints.len())).collect();
        assert_eq!(sizes, ["IPv4", "IPv4", "IPv6"].map(|family| (family.to_owned(), 1)));
    }

    #[test]
    fn a_removal_rewrites_one_slice_and_a_filtered_response_removes_nothing() {
        let entries: Vec<_> = (0..250).map(|number| instance(&format!("10.0.0.{number}"), 80)).collect();
        let old = slices(&entries, false, &[]);
        assert_eq!(old.iter().map(|slice| slice.endpoints.len()).collect::<Vec<_>>(), [100, 100, 50]);
        assert_eq!(slices(&entries[1..], false, &old).iter().zip(&old).filter(|(new, old)| new != old).count(), 1);
        assert_eq!(slices(&entries[200..], true, &old), old);
        assert!(slices(&[], false, &old).is_empty());
    }

    #[test]
    fn the_port_of_a_service_changes_only_through_metadata() {
        let update = |entries: &[HealthEntry], old| MirroredService::new(entries, false).cluster_ip_service("db", old);
        let port = |service: &Service| service.spec.as_ref().unwrap().ports.as_ref().unwrap()[0].port;
        let created = update(&[instance("10.0.0.1", 9000), instance("10.0.0.2", 8000)], None);
        assert_eq!(port(&created), 8000);
        assert_eq!(
            [update(&[instance("10.0.0.3", 7000)], Some(&created)), update(&[], Some(&created))],
            [created.clone(), created.clone()]
        );
        let mut chosen = instance("10.0.0.3", 7000);
        chosen.service.meta.insert(PORT_KEY.to_owned(), "80".to_owned());
        assert_eq!(port(&update(&[chosen], Some(&created))), 80);
    }
}
