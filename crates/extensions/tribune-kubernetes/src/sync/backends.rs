//! The addresses at which a Service is reached from outside the cluster, by its type. Annotations play no part here.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use super::arguments::{NodePortAddress, RegistrationRules};
use super::cache::{NodeAddresses, ServiceObjects};

/// Maximum number of ports of a Service. Each of its instances has all of them.
pub(super) const PORTS_MAX: usize = 256;

/// The readiness of an address, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BackendReadiness {
    Ready,
    NotReady,
    Terminating,
}

/// One address of a Service, which becomes one instance.
pub(super) struct ServiceBackend<'a> {
    pub(super) address: &'a str,
    /// The pod's address of the other IP family.
    pub(super) second_address: Option<&'a str>,
    /// The port at this address for each port of the Service, if it has one.
    pub(super) ports: Vec<Option<i32>>,
    pub(super) readiness: BackendReadiness,
    /// The endpoint that gives the instance its metadata.
    pub(super) endpoint: Option<&'a Endpoint>,
    /// Whether the address is the endpoint's own, rather than that of its node.
    pub(super) is_pod: bool,
}

/// Returns the backends by address.
pub(super) fn find_backends<'a>(
    objects: &'a ServiceObjects,
    nodes: &'a NodeAddresses,
    rules: &RegistrationRules,
) -> BTreeMap<&'a str, ServiceBackend<'a>> {
    let Some(spec) = &objects.service.spec else { return BTreeMap::new() };
    let ports =
        |of: fn(&ServicePort) -> Option<i32>| spec.ports.iter().flatten().take(PORTS_MAX).map(of).collect::<Vec<_>>();
    let endpoints = || objects.slices.iter().flat_map(|slice| &slice.endpoints);

    // Without a selector or slices, Kubernetes knows nothing about the health behind the address.
    let is_unmanaged = spec.selector.is_none() && objects.slices.is_empty();
    let best = endpoints().map(readiness_of).min();
    let shared = best.unwrap_or(if is_unmanaged { BackendReadiness::Ready } else { BackendReadiness::NotReady });
    let front = |address: &'a String| ServiceBackend {
        address,
        second_address: None,
        ports: ports(|port| Some(port.port)),
        readiness: shared,
        endpoint: None,
        is_pod: false,
    };

    let backends: Vec<_> = match spec.type_.as_deref().unwrap_or("ClusterIP") {
        "ClusterIP" if !rules.cluster_ip_services => Vec::new(),
        _ if spec.external_ips.iter().flatten().next().is_some() => {
            spec.external_ips.iter().flatten().map(front).collect()
        }
        "ExternalName" => {
            let alias = |name| ServiceBackend { readiness: BackendReadiness::Ready, ..front(name) };
            spec.external_name.iter().map(alias).collect()
        }
        "LoadBalancer" if !rules.load_balancer_endpoints => {
            let ingress = objects.service.status.as_ref().and_then(|it| it.load_balancer.as_ref()?.ingress.as_ref());
            ingress.into_iter().flatten().filter_map(|it| it.ip.as_ref().or(it.hostname.as_ref())).map(front).collect()
        }
        "NodePort" => {
            let on_node = |endpoint: &'a Endpoint| {
                let node = front(node_address(nodes, endpoint.node_name.as_ref()?, rules.node_port_address)?);
                let ports = ports(|port| port.node_port);
                let readiness = readiness_of(endpoint);
                Some(ServiceBackend { ports, readiness, endpoint: Some(endpoint), ..node })
            };
            endpoints().filter_map(on_node).collect()
        }
        _ => pod_backends(spec, objects),
    };

    let mut by_address: BTreeMap<_, ServiceBackend<'_>> = BTreeMap::new();
    // An address that stands for several endpoints is as ready as the best of them.
    for backend in backends {
        if by_address.get(backend.address).is_none_or(|other| backend.rank() < other.rank()) {
            by_address.insert(backend.address, backend);
        }
    }
    by_address
}

impl ServiceBackend<'_> {
    /// Orders duplicates regardless of the slices that they are in, so that moving an endpoint causes no write.
    fn rank(&self) -> (BackendReadiness, Option<&String>) {
        (self.readiness, self.endpoint.and_then(|endpoint| endpoint.target_ref.as_ref()?.name.as_ref()))
    }
}

/// Returns one backend per endpoint, with the two addresses of a dual-stack pod combined.
fn pod_backends<'a>(spec: &'a ServiceSpec, objects: &'a ServiceObjects) -> Vec<ServiceBackend<'a>> {
    let first_family = spec.ip_families.iter().flatten().next().map_or("IPv4", String::as_str);
    let identity = |it: &'a Endpoint| it.target_ref.as_ref().map(|pod| (&pod.namespace, &pod.name, &pod.uid));
    let (first, second): (Vec<_>, Vec<_>) = objects.slices.iter().partition(|it| it.address_type == first_family);
    let mut backends = Vec::<ServiceBackend<'_>>::new();
    let mut positions = BTreeMap::<_, Vec<usize>>::new();
    for slice in first.into_iter().chain(second) {
        let ports = slice_ports(spec, slice);
        let is_first = slice.address_type == first_family;
        for (endpoint, address) in slice.endpoints.iter().filter_map(|it| Some((it, it.addresses.first()?))) {
            // A pod that moves between slices is in both for a moment.
            if !is_first && let Some(same) = identity(endpoint).and_then(|pod| positions.get(&pod)) {
                same.iter().for_each(|at| backends[*at].second_address = Some(address));
                continue;
            }
            if is_first && let Some(pod) = identity(endpoint) {
                positions.entry(pod).or_default().push(backends.len());
            }
            let ports = ports.clone();
            let readiness = readiness_of(endpoint);
            let endpoint = Some(endpoint);
            backends.push(ServiceBackend { address, second_address: None, ports, readiness, endpoint, is_pod: true });
        }
    }
    backends
}

/// Returns the slice's ports in the order of the Service's, which differs from the slice's own.
fn slice_ports(spec: &ServiceSpec, slice: &EndpointSlice) -> Vec<Option<i32>> {
    let find = |desired: &ServicePort| {
        let name = desired.name.as_deref().unwrap_or_default();
        slice.ports.iter().flatten().find(|port| port.name.as_deref().unwrap_or_default() == name)?.port
    };
    spec.ports.iter().flatten().take(PORTS_MAX).map(find).collect()
}

fn readiness_of(endpoint: &Endpoint) -> BackendReadiness {
    match endpoint.conditions.as_ref().map(|conditions| (conditions.ready, conditions.terminating)) {
        Some((Some(false), Some(true))) => BackendReadiness::Terminating,
        Some((Some(false), _)) => BackendReadiness::NotReady,
        _ => BackendReadiness::Ready,
    }
}

fn node_address<'a>(nodes: &'a NodeAddresses, node: &str, choice: NodePortAddress) -> Option<&'a String> {
    let kinds: &[&str] = match choice {
        NodePortAddress::ExternalFirst => &["ExternalIP", "InternalIP"],
        NodePortAddress::ExternalOnly => &["ExternalIP"],
        NodePortAddress::InternalOnly => &["InternalIP"],
    };
    let addresses = nodes.get(node)?;
    kinds.iter().find_map(|kind| addresses.iter().find(|it| it.type_ == *kind)).map(|it| &it.address)
}
