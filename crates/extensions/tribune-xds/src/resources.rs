//! The three resources behind a name. Each is a pure function of its arguments.

use std::collections::{BTreeMap, HashSet};

use envoy_types::pb::envoy::config::cluster::v3 as cluster;
use envoy_types::pb::envoy::config::core::v3 as base;
use envoy_types::pb::envoy::config::endpoint::v3 as endpoint;
use envoy_types::pb::envoy::config::listener::v3::{ApiListener, Listener};
use envoy_types::pb::envoy::config::route::v3 as route;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3 as connection;
use envoy_types::pb::google::protobuf::{Any, UInt32Value};
use prost::Message;
use tribune_core::endpoints::{EndpointSet, ServiceEndpoint};
use tribune_core::instance_rank::InstanceRank;

pub(crate) const LISTENER: &str = "type.googleapis.com/envoy.config.listener.v3.Listener";
pub(crate) const CLUSTER: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
pub(crate) const ASSIGNMENT: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";
const CONNECTION_MANAGER: &str =
    "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager";
const ROUTER: &str = "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router";

/// Maximum number of endpoints of a name. The sum of their weights must fit into 32 bits.
const ENDPOINTS_MAX: usize = 65_536;
/// Maximum number of priorities that Envoy accepts.
const PRIORITIES_MAX: u32 = 128;

/// Returns the listener of a gRPC channel, which routes every call to the cluster of the same name.
pub(crate) fn listener(name: &str) -> Any {
    let to_cluster = Some(route::route_action::ClusterSpecifier::Cluster(name.to_owned()));
    let any_path = Some(route::route_match::PathSpecifier::Prefix(String::new()));
    let routes = vec![route::Route {
        r#match: Some(route::RouteMatch { path_specifier: any_path, ..Default::default() }),
        action: Some(route::route::Action::Route(route::RouteAction {
            cluster_specifier: to_cluster,
            ..Default::default()
        })),
        ..Default::default()
    }];
    let virtual_hosts = vec![route::VirtualHost { domains: vec!["*".to_owned()], routes, ..Default::default() }];
    let routing = route::RouteConfiguration { virtual_hosts, ..Default::default() };
    let router = Some(connection::http_filter::ConfigType::TypedConfig(pack(ROUTER, &())));
    let manager = connection::HttpConnectionManager {
        route_specifier: Some(connection::http_connection_manager::RouteSpecifier::RouteConfig(routing)),
        http_filters: vec![connection::HttpFilter { name: "router".into(), config_type: router, ..Default::default() }],
        ..Default::default()
    };
    let api_listener = Some(ApiListener { api_listener: Some(pack(CONNECTION_MANAGER, &manager)) });
    pack(LISTENER, &Listener { name: name.to_owned(), api_listener, ..Default::default() })
}

/// Returns a cluster whose endpoints are the assignment of the same name.
pub(crate) fn cluster(name: &str) -> Any {
    let same_stream = Some(base::config_source::ConfigSourceSpecifier::Ads(Default::default()));
    let eds_config = Some(base::ConfigSource { config_source_specifier: same_stream, ..Default::default() });
    let kind = cluster::cluster::ClusterDiscoveryType::Type(cluster::cluster::DiscoveryType::Eds.into());
    let cluster = cluster::Cluster {
        name: name.to_owned(),
        cluster_discovery_type: Some(kind),
        eds_cluster_config: Some(cluster::cluster::EdsClusterConfig { eds_config, ..Default::default() }),
        ..Default::default()
    };
    pack(CLUSTER, &cluster)
}

/// Returns the endpoints of a name for a client in `zone`. Each rank of each datacenter is one priority.
pub(crate) fn assignment(name: &str, set: &EndpointSet, zone: Option<&str>) -> Any {
    let mut ranked: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (position, datacenter) in set.datacenters.iter().enumerate() {
        for it in &datacenter.endpoints {
            let is_near = datacenter.is_local && Some(it.zone.as_str()) == zone;
            let rank = InstanceRank { is_elsewhere: !is_near, ..it.rank };
            ranked.entry((datacenter.tier, rank, position)).or_default().push(it);
        }
    }

    let mut assignment = endpoint::ClusterLoadAssignment { cluster_name: name.to_owned(), ..Default::default() };
    let mut priority = 0;
    let mut seen = HashSet::new();
    for ((.., position), mut endpoints) in ranked {
        // Clients reject an address that appears twice, and a gap in the priorities.
        endpoints.retain(|it| seen.len() < ENDPOINTS_MAX && seen.insert(it.address));
        if !endpoints.is_empty() && priority < PRIORITIES_MAX {
            let region = set.datacenters[position].datacenter.as_str();
            assignment.endpoints.extend(localities(region, priority, &endpoints));
            priority += 1;
        }
    }
    pack(ASSIGNMENT, &assignment)
}

/// Groups endpoints by zone and weight, because gRPC honors only the weights of localities.
fn localities(region: &str, priority: u32, endpoints: &[&ServiceEndpoint]) -> Vec<endpoint::LocalityLbEndpoints> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for it in endpoints {
        groups.entry((it.zone.as_str(), u32::from(it.weight), it.rank)).or_default().push(to_lb_endpoint(it));
    }
    let to_locality = |((zone, weight, rank), lb_endpoints): ((&str, u32, _), Vec<_>)| endpoint::LocalityLbEndpoints {
        locality: Some(base::Locality { region: region.into(), zone: zone.into(), sub_zone: sub_zone(weight, rank) }),
        load_balancing_weight: Some(UInt32Value { value: weight * lb_endpoints.len() as u32 }),
        lb_endpoints,
        priority,
        ..Default::default()
    };
    groups.into_iter().map(to_locality).collect()
}

/// Names a locality within its zone. gRPC recognizes a priority in an update by its localities, so no two may share one.
fn sub_zone(weight: u32, rank: InstanceRank) -> String {
    if rank == InstanceRank::NEUTRAL {
        return weight.to_string();
    }
    format!("{weight}-priority-{}{}", rank.priority, if rank.has_unknown_health { "-unknown" } else { "" })
}

fn to_lb_endpoint(it: &ServiceEndpoint) -> endpoint::LbEndpoint {
    let port_specifier = Some(base::socket_address::PortSpecifier::PortValue(it.address.port().into()));
    let socket = base::SocketAddress { address: it.address.ip().to_string(), port_specifier, ..Default::default() };
    let address = Some(base::Address { address: Some(base::address::Address::SocketAddress(socket)) });
    let host = endpoint::lb_endpoint::HostIdentifier::Endpoint(endpoint::Endpoint { address, ..Default::default() });
    let load_balancing_weight = Some(UInt32Value { value: it.weight.into() });
    endpoint::LbEndpoint { host_identifier: Some(host), load_balancing_weight, ..Default::default() }
}

fn pack(type_url: &str, message: &impl Message) -> Any {
    Any { type_url: type_url.to_owned(), value: message.encode_to_vec() }
}

#[cfg(test)]
mod tests {
    use tribune_core::DatacenterName;
    use tribune_core::endpoints::DatacenterEndpoints;

    use super::*;

    /// Takes the port, zone and weight of each endpoint of dc1, dc2 and so on, and describes the localities.
    fn describe(datacenters: &[&[(u16, &str, u16)]], zone: Option<&str>) -> Vec<String> {
        let datacenter = |(at, endpoints): (usize, &&[(u16, &str, u16)])| DatacenterEndpoints {
            datacenter: DatacenterName::new(format!("dc{}", at + 1)).unwrap(),
            is_local: at == 0,
            tier: at,
            endpoints: Vec::from_iter(endpoints.iter().map(|&(port, zone, weight)| ServiceEndpoint {
                address: ([10, 0, 0, 1], port).into(),
                zone: zone.into(),
                weight,
                rank: InstanceRank::NEUTRAL,
            })),
            omitted_host: None,
        };
        let datacenters = datacenters.iter().enumerate().map(datacenter).collect();
        let encoded = assignment("web", &EndpointSet { datacenters, ..EndpointSet::default() }, zone);

        let line = |it: endpoint::LocalityLbEndpoints| {
            let locality = it.locality.unwrap();
            let weight = it.load_balancing_weight.unwrap().value;
            format!(
                "{} {}/{} weight {weight} of {}",
                it.priority,
                locality.region,
                locality.zone,
                it.lb_endpoints.len()
            )
        };
        endpoint::ClusterLoadAssignment::decode(&*encoded.value).unwrap().endpoints.into_iter().map(line).collect()
    }

    #[test]
    fn local_zone_comes_first_and_each_weight_is_a_locality() {
        let set: &[&[_]] = &[&[(1, "a", 1), (2, "b", 1), (3, "b", 3), (4, "b", 3)], &[(5, "b", 1), (6, "", 1)]];
        let own = ["0 dc1/b weight 1 of 1", "0 dc1/b weight 6 of 2", "1 dc1/a weight 1 of 1"];
        let remote = ["2 dc2/ weight 1 of 1", "2 dc2/b weight 1 of 1"];
        assert_eq!(describe(set, Some("b")), [&own[..], &remote].concat());
        assert!(describe(set, None)[..3].iter().all(|line| line.starts_with("0 dc1")));
    }

    #[test]
    fn instances_are_ordered_by_tier_health_priority_zone_and_datacenter() {
        let order = |remote_tier| {
            let datacenter = |name: &str, tier, instances: &[(&str, u16, _)]| {
                let endpoints = instances.iter().zip(1..).map(|(&(zone, priority, has_unknown_health), port)| {
                    let address = ([10, 0, 0, u8::from(name == "dc1")], port).into();
                    let rank = InstanceRank { priority, has_unknown_health, ..InstanceRank::NEUTRAL };
                    ServiceEndpoint { address, zone: zone.into(), weight: 1, rank }
                });
                let datacenter = DatacenterName::new(name).unwrap();
                DatacenterEndpoints {
                    datacenter,
                    is_local: name == "dc1",
                    tier,
                    endpoints: endpoints.collect(),
                    omitted_host: None,
                }
            };
            let local = datacenter("dc1", 0, &[("a", 0, true), ("a", 70, false), ("b", 1, false), ("a", 1, false)]);
            let remote = datacenter("dc2", remote_tier, &[("a", 1, false), ("a", 0, false)]);
            let set = EndpointSet { datacenters: vec![local, remote], ..EndpointSet::default() };
            let decoded = endpoint::ClusterLoadAssignment::decode(&*assignment("web", &set, Some("a")).value).unwrap();
            assert!(decoded.endpoints.iter().map(|it| it.priority).eq(0..6));
            let localities = decoded.endpoints.into_iter().map(|it| it.locality.unwrap());
            localities.map(|it| format!("{}/{}/{}", it.region, it.zone, it.sub_zone)).collect::<Vec<_>>().join(" ")
        };
        let failover = "dc1/a/1 dc1/b/1 dc1/a/1-priority-70 dc1/a/1-priority-0-unknown dc2/a/1-priority-0 dc2/a/1";
        assert_eq!(order(1), failover);
        let union = "dc2/a/1-priority-0 dc1/a/1 dc1/b/1 dc2/a/1 dc1/a/1-priority-70 dc1/a/1-priority-0-unknown";
        assert_eq!(order(0), union);
    }

    #[test]
    fn duplicates_and_empty_datacenters_leave_no_gap_in_the_priorities() {
        let set: &[&[_]] = &[&[(1, "a", 1), (1, "b", 1)], &[], &[(1, "", 1)], &[(2, "", 1)]];
        assert_eq!(describe(set, Some("b")), ["0 dc1/b weight 1 of 1", "1 dc4/ weight 1 of 1"]);
    }
}
