//! The instances that a Service should have in the registry. Pure.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use k8s_openapi::api::core::v1::{Service, ServicePort};
use kube::ResourceExt as _;
use sha2::{Digest as _, Sha256};
use tribune_api::catalog::{NodeService, PortBody, RegistrationBody, TaggedAddress, WeightsBody};
use tribune_api::convert::{META_PAIRS_MAX, validate_meta};
use tribune_core::Command;
use tribune_core::locality::KUBERNETES_ZONE_KEY;

use super::annotations::ServiceOptions;
use super::arguments::RegistrationRules;
use super::backends::{BackendReadiness, PORTS_MAX, ServiceBackend, find_backends};
use super::cache::{NodeAddresses, ServiceObjects};

/// The metadata that marks an instance or node as synced, also by Consul's sync.
pub(super) const SOURCE_KEY: &str = "external-source";
pub(super) const SOURCE: &str = "kubernetes";
pub(super) const NAMESPACE_KEY: &str = "external-k8s-ns";

/// Maximum size of an instance's tags and metadata in bytes, so that it fits into a transaction however it is escaped.
const INSTANCE_BYTES_MAX: usize = 40 << 10;
/// Maximum memory for the tags, metadata and ports of all instances of a Service, which repeat its annotations.
const SERVICE_BYTES_MAX: usize = 32 << 20;
/// The memory that a text takes besides its bytes.
const TEXT_OVERHEAD: usize = 48;
/// Maximum length of a service name in bytes. It leaves room for the affixes of instance and check IDs.
const NAME_BYTES_MAX: usize = 200;

/// What a Service should have in the registry.
pub(super) struct DesiredService {
    /// The address and readiness of each backend, by the hash at the end of its instance's ID. Annotations do not
    /// affect them.
    pub(super) backends: BTreeMap<String, (String, BackendReadiness)>,
    /// The instances, or the reason why the Service cannot be registered.
    pub(super) instances: Result<Vec<DesiredInstance>, String>,
}

pub(super) struct DesiredInstance {
    pub(super) record: NodeService,
    pub(super) fingerprint: u64,
    pub(super) readiness: BackendReadiness,
}

impl DesiredService {
    pub(super) fn new(objects: &ServiceObjects, nodes: &NodeAddresses, rules: &RegistrationRules) -> Self {
        let service = &*objects.service;
        let found = find_backends(objects, nodes, rules);
        let hashed: Vec<_> = found.values().map(|backend| (backend_hash(service, backend.address), backend)).collect();
        let instances = ServiceOptions::read(service, rules).and_then(|options| {
            if options.name.len() > NAME_BYTES_MAX || options.name.eq_ignore_ascii_case("consul") {
                return Err(format!("the service name must not be `consul` or longer than {NAME_BYTES_MAX} bytes"));
            }
            let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default();
            if ports.len() > PORTS_MAX {
                return Err(format!("the Service has more than {PORTS_MAX} ports"));
            }

            let default = DefaultPort::parse(options.port, ports)?;
            let build = |(hash, backend): &(String, &ServiceBackend<'_>)| {
                let id = format!("{}-{hash}", options.name);
                let record = build_record(id, service, &options, backend, default.named_ports(ports, backend));
                validate(&record, hashed.len())?;
                Ok(DesiredInstance { fingerprint: fingerprint(&record), record, readiness: backend.readiness })
            };
            hashed.iter().map(build).collect()
        });

        let backends = hashed.into_iter().map(|(hash, it)| (hash, (it.address.to_owned(), it.readiness))).collect();
        Self { backends, instances }
    }
}

/// Returns a hash of everything about an instance that the sync writes.
pub(super) fn fingerprint(record: &NodeService) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&record.id, &record.service, &record.tags, &record.address, &record.meta, record.port).hash(&mut hasher);
    (record.weights.passing, record.weights.warning).hash(&mut hasher);
    record.ports.iter().for_each(|it| (&it.name, it.port).hash(&mut hasher));
    record.tagged_addresses.iter().for_each(|(tag, it)| (tag, &it.address, it.port).hash(&mut hasher));
    hasher.finish()
}

/// Applies the registry's own rules, so that one invalid instance cannot fail a transaction. The Service has `count`
/// such instances.
fn validate(record: &NodeService, count: usize) -> Result<(), String> {
    let node = "k8s".to_owned();
    let service = Some(record.clone());
    let registration = RegistrationBody { node, service, skip_node_update: true, ..RegistrationBody::default() };
    validate_meta(&record.meta).map_err(|reason| format!("invalid metadata: {reason}"))?;
    Command::try_from(registration).map_err(|error| error.message)?;
    let texts = record.tags.iter().chain(record.meta.iter().flat_map(|(key, value)| [key, value]));
    if texts.clone().map(|text| text.len() + 4).sum::<usize>() > INSTANCE_BYTES_MAX {
        return Err(format!("the tags and metadata exceed {INSTANCE_BYTES_MAX} bytes"));
    }

    let texts = texts.chain(record.ports.iter().map(|port| &port.name));
    if texts.map(|text| text.len() + TEXT_OVERHEAD).sum::<usize>() * count > SERVICE_BYTES_MAX {
        let limit = SERVICE_BYTES_MAX >> 20;
        return Err(format!("the tags, metadata and ports of its {count} instances exceed {limit} MiB in total"));
    }
    Ok(())
}

fn backend_hash(service: &Service, address: &str) -> String {
    let digest =
        Sha256::digest(format!("{}/{}/{address}", service.namespace().unwrap_or_default(), service.name_any()));
    hex::encode(&digest[..6])
}

/// The choice of an instance's default port.
#[derive(Clone, Copy)]
enum DefaultPort {
    /// The Service's port at this position.
    At(usize),
    /// A port of the instance, or else of the Service, or else this very number.
    Number(u16),
}

impl DefaultPort {
    fn parse(annotation: Option<&str>, ports: &[ServicePort]) -> Result<Self, String> {
        let Some(text) = annotation else { return Ok(Self::At(0)) };
        let named = ports.iter().position(|port| port.name.as_deref() == Some(text)).map(Self::At);
        let found = named.or_else(|| text.parse().ok().filter(|number| *number > 0).map(Self::Number));
        found.ok_or_else(|| format!("consul.hashicorp.com/service-port names no port of the Service: {text:?}"))
    }

    /// Returns the ports of a backend, with the default one marked.
    fn named_ports(self, ports: &[ServicePort], backend: &ServiceBackend<'_>) -> Vec<PortBody> {
        let number = |at: usize| u16::try_from((*backend.ports.get(at)?)?).ok().filter(|number| *number > 0);
        let named = ports.iter().enumerate().filter_map(|(at, port)| {
            let name = port.name.clone().filter(|name| !name.is_empty()).unwrap_or_else(|| format!("port{}", at + 1));
            Some(PortBody { name, port: number(at)?, default: false })
        });
        let mut named: Vec<_> = named.collect();
        let has = |named: &[PortBody], desired| named.iter().any(|it| it.port == desired);
        let default = match self {
            Self::At(at) => number(at).or(named.first().map(|first| first.port)),
            Self::Number(desired) if has(&named, desired) => Some(desired),
            Self::Number(desired) => {
                ports.iter().position(|it| it.port == i32::from(desired)).and_then(number).or(Some(desired))
            }
        };
        if let Some(port) = default.filter(|port| !has(&named, *port)) {
            named.insert(0, PortBody { name: format!("port-{port}"), port, default: false });
        }

        // Ports can share a number, such as 53 for UDP and TCP, but only one may be the default.
        let first = named.iter_mut().find(|it| Some(it.port) == default);
        first.into_iter().for_each(|it| it.default = true);
        named
    }
}

fn build_record(
    id: String,
    service: &Service,
    options: &ServiceOptions<'_>,
    backend: &ServiceBackend<'_>,
    ports: Vec<PortBody>,
) -> NodeService {
    let port = ports.iter().find(|port| port.default).map_or(0, |port| port.port);
    let target = match backend.endpoint {
        Some(endpoint) if backend.is_pod => endpoint.target_ref.as_ref(),
        _ => None,
    };
    let own = [
        (SOURCE_KEY, Some(SOURCE.to_owned())),
        (NAMESPACE_KEY, service.namespace()),
        ("external-k8s-ref-kind", target.and_then(|target| target.kind.clone())),
        ("external-k8s-ref-name", target.and_then(|target| target.name.clone())),
        ("external-k8s-node-name", backend.endpoint.and_then(|endpoint| endpoint.node_name.clone())),
        (KUBERNETES_ZONE_KEY, backend.endpoint.and_then(|endpoint| endpoint.zone.clone())),
    ];

    let mut meta = options.meta.clone();
    meta.extend(own.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))));

    let room = META_PAIRS_MAX.saturating_sub(meta.len());
    meta.extend(ports.iter().take(room).map(|it| (format!("port-{}", it.name), it.port.to_string())));

    let tagged = |address: &str| {
        let tag = if address.contains(':') { "lan_ipv6" } else { "lan_ipv4" };
        (tag.to_owned(), TaggedAddress { address: address.to_owned(), port })
    };
    NodeService {
        id,
        service: options.name.clone(),
        tags: options.tags.clone(),
        address: backend.address.to_owned(),
        tagged_addresses: backend.second_address.into_iter().flat_map(|it| [backend.address, it]).map(tagged).collect(),
        meta,
        port,
        ports,
        weights: WeightsBody { passing: options.weight.into(), warning: 1 },
        ..NodeService::default()
    }
}

#[cfg(test)]
pub(super) mod tests;
