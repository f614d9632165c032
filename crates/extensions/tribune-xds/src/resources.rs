//! The three resources behind a name. Each is a pure function of its arguments.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use envoy_types::pb::envoy::config::cluster::v3 as cluster;
use envoy_types::pb::envoy::config::core::v3 as base;
use envoy_types::pb::envoy::config::endpoint::v3 as endpoint;
use envoy_types::pb::envoy::config::listener::v3::Listener;
use envoy_types::pb::envoy::config::route::v3 as route;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3 as connection;
use envoy_types::pb::google::protobuf::Any;
use prost::Message;
use tribune_core::endpoints::{DatacenterEndpoints, EndpointSet, ServiceEndpoint};
use tribune_core::instance_rank::InstanceRank;
use tribune_core::traffic::{TrafficRole, traffic_fractions};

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
/// The sum of the weights that follow a traffic rule, before each is rounded up.
const STEERED_WEIGHT_TOTAL: f64 = 1e6;

/// Returns the listener of a gRPC channel, which routes every call to the cluster of the same name.
pub(crate) fn listener(name: &str) -> Any {
    let mut router = connection::HttpFilter::default();
    router.name = "router".to_owned();
    router.config_type = Some(connection::http_filter::ConfigType::TypedConfig(pack(ROUTER, &())));

    let mut manager = connection::HttpConnectionManager::default();
    manager.route_specifier = Some(connection::http_connection_manager::RouteSpecifier::RouteConfig(routes_to(name)));
    manager.http_filters = vec![router];

    let mut listener = Listener::default();
    listener.name = name.to_owned();
    listener.api_listener.get_or_insert_default().api_listener = Some(pack(CONNECTION_MANAGER, &manager));
    pack(LISTENER, &listener)
}

/// Returns the configuration that routes every host and path to one cluster.
fn routes_to(cluster: &str) -> route::RouteConfiguration {
    let mut action = route::RouteAction::default();
    action.cluster_specifier = Some(route::route_action::ClusterSpecifier::Cluster(cluster.to_owned()));

    let mut any_path = route::Route::default();
    let empty_prefix = route::route_match::PathSpecifier::Prefix(String::new());
    any_path.r#match.get_or_insert_default().path_specifier = Some(empty_prefix);
    any_path.action = Some(route::route::Action::Route(action));

    let mut any_host = route::VirtualHost::default();
    any_host.domains = vec!["*".to_owned()];
    any_host.routes = vec![any_path];

    let mut routing = route::RouteConfiguration::default();
    routing.virtual_hosts = vec![any_host];
    routing
}

/// Returns a cluster whose endpoints are the assignment of the same name.
pub(crate) fn cluster(name: &str) -> Any {
    let mut same_stream = base::ConfigSource::default();
    same_stream.config_source_specifier = Some(base::config_source::ConfigSourceSpecifier::Ads(Default::default()));
    let kind = cluster::cluster::ClusterDiscoveryType::Type(cluster::cluster::DiscoveryType::Eds.into());

    let mut cluster = cluster::Cluster::default();
    cluster.name = name.to_owned();
    cluster.cluster_discovery_type = Some(kind);
    cluster.eds_cluster_config.get_or_insert_default().eds_config = Some(same_stream);
    pack(CLUSTER, &cluster)
}

/// Returns the endpoints of a name for a client in `zone`. Each rank of each datacenter is one priority.
pub(crate) fn assignment(name: &str, set: &EndpointSet, zone: Option<&str>) -> Any {
    let mut ranked: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (position, datacenter) in set.datacenters.iter().enumerate() {
        let is_in_zone = |it: &ServiceEndpoint| datacenter.is_local && Some(it.zone.as_str()) == zone;
        let distant_tags = tags_without(datacenter, is_in_zone);
        for it in &datacenter.endpoints {
            // A tag of a traffic rule that is missing in the client's zone must still get its share from there.
            let is_near = is_in_zone(it) || it.share.is_some_and(|share| distant_tags.contains(&share.group));
            let rank = InstanceRank { is_elsewhere: !is_near, ..it.rank };
            ranked.entry((datacenter.tier, rank, position)).or_default().push(it);
        }
    }

    let mut assignment = endpoint::ClusterLoadAssignment::default();
    assignment.cluster_name = name.to_owned();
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

/// Returns the tags with a share that have no endpoint in the client's zone, if another tag has one.
fn tags_without(datacenter: &DatacenterEndpoints, is_in_zone: impl Fn(&ServiceEndpoint) -> bool) -> BTreeSet<usize> {
    let tag_of = |it: &ServiceEndpoint| Some(it.share?.group);
    let near: BTreeSet<_> = datacenter.endpoints.iter().filter(|it| is_in_zone(it)).filter_map(tag_of).collect();
    if near.is_empty() {
        return near;
    }
    datacenter.endpoints.iter().filter_map(tag_of).filter(|tag| !near.contains(tag)).collect()
}

/// Groups endpoints by zone, weight and tag, because gRPC honors only the weights of localities.
fn localities(region: &str, priority: u32, endpoints: &[&ServiceEndpoint]) -> Vec<endpoint::LocalityLbEndpoints> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (it, fraction) in endpoints.iter().zip(traffic_fractions(endpoints.iter().map(|it| it.share))) {
        let tag = it.share.map(|share| share.group);
        let weight = if tag.is_some() { (fraction * STEERED_WEIGHT_TOTAL).ceil() as u32 } else { it.weight.into() };
        groups.entry((it.zone.as_str(), it.weight, it.rank, tag)).or_default().push((*it, weight));
    }

    let mut localities = Vec::new();
    for ((zone, weight, rank, tag), members) in groups {
        let mut locality = base::Locality::default();
        locality.region = region.to_owned();
        locality.zone = zone.to_owned();
        locality.sub_zone = sub_zone(weight, rank, tag);

        let mut group = endpoint::LocalityLbEndpoints::default();
        group.locality = Some(locality);
        group.load_balancing_weight.get_or_insert_default().value = members.iter().map(|(_, weight)| *weight).sum();
        group.lb_endpoints = members.into_iter().map(|(it, weight)| to_lb_endpoint(it, weight)).collect();
        group.priority = priority;
        localities.push(group);
    }
    localities
}

/// Names a locality within its zone. gRPC recognizes a priority in an update by its localities, so no two may share one.
/// The name does not depend on the size of a share, so a client keeps its connections while traffic is shifted.
fn sub_zone(weight: u16, rank: InstanceRank, tag: Option<usize>) -> String {
    let tag = tag.map(|tag| format!("-tag-{tag}")).unwrap_or_default();
    if rank == InstanceRank::NEUTRAL {
        return format!("{weight}{tag}");
    }
    let health = if rank.has_unknown_health { "-unknown" } else { "" };
    let role = match rank.role {
        TrafficRole::Active => "",
        TrafficRole::Standby => "-standby",
        TrafficRole::Unlisted => "-unlisted",
    };
    format!("{weight}-priority-{}{health}{role}{tag}", rank.priority)
}

fn to_lb_endpoint(it: &ServiceEndpoint, weight: u32) -> endpoint::LbEndpoint {
    let mut socket = base::SocketAddress::default();
    socket.address = it.address.ip().to_string();
    socket.port_specifier = Some(base::socket_address::PortSpecifier::PortValue(it.address.port().into()));

    let mut host = endpoint::Endpoint::default();
    host.address.get_or_insert_default().address = Some(base::address::Address::SocketAddress(socket));

    let mut weighted = endpoint::LbEndpoint::default();
    weighted.host_identifier = Some(endpoint::lb_endpoint::HostIdentifier::Endpoint(host));
    weighted.load_balancing_weight.get_or_insert_default().value = weight;
    weighted
}

fn pack(type_url: &str, message: &impl Message) -> Any {
    let mut packed = Any::default();
    packed.type_url = type_url.to_owned();
    packed.value = message.encode_to_vec();
    packed
}

#[cfg(test)]
mod tests {
    use tribune_core::DatacenterName;
    use tribune_core::traffic::InstanceShare;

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
                share: None,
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
                    ServiceEndpoint { address, zone: zone.into(), weight: 1, rank, share: None }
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
    fn a_canary_keeps_its_share_for_clients_of_every_zone() {
        let share = |group, share| Some(InstanceShare { group, share, weight: 1 });
        let standby = InstanceRank { role: TrafficRole::Standby, ..InstanceRank::NEUTRAL };
        let instances = [
            ("a", InstanceRank::NEUTRAL, share(0, 3)),
            ("a", InstanceRank::NEUTRAL, share(0, 3)),
            ("b", InstanceRank::NEUTRAL, share(0, 3)),
            ("b", InstanceRank::NEUTRAL, share(1, 1)),
            ("a", standby, None),
        ];
        let endpoints = instances.into_iter().zip(1..).map(|((zone, rank, share), port)| ServiceEndpoint {
            address: ([10, 0, 0, 1], port).into(),
            zone: zone.into(),
            weight: 1,
            rank,
            share,
        });
        let datacenter = DatacenterName::new("dc1").unwrap();
        let endpoints = endpoints.collect();
        let local = DatacenterEndpoints { datacenter, is_local: true, tier: 0, endpoints, omitted_host: None };
        let set = EndpointSet { datacenters: vec![local], ..EndpointSet::default() };
        let describe = |zone| {
            let decoded = endpoint::ClusterLoadAssignment::decode(&*assignment("web", &set, zone).value).unwrap();
            let line = |it: endpoint::LocalityLbEndpoints| {
                let weight = it.load_balancing_weight.unwrap().value;
                // Envoy uses the weights of the endpoints instead.
                assert_eq!(
                    it.lb_endpoints.iter().map(|it| it.load_balancing_weight.unwrap().value).sum::<u32>(),
                    weight
                );
                let locality = it.locality.unwrap();
                format!("{} {}/{} {weight}", it.priority, locality.zone, locality.sub_zone)
            };
            decoded.endpoints.into_iter().map(line).collect::<Vec<_>>().join(", ")
        };
        let standby = "a/1-priority-1-standby 1";
        let anywhere = format!("0 a/1-tag-0 500000, 0 b/1-tag-0 250000, 0 b/1-tag-1 250000, 1 {standby}");
        assert_eq!([describe(None), describe(Some("c"))], [anywhere.clone(), anywhere]);
        let from_a = "0 a/1-tag-0 750000, 0 b/1-tag-1 250000, 1 b/1-tag-0 1000000";
        assert_eq!(describe(Some("a")), format!("{from_a}, 2 {standby}"));
        let from_b = "0 b/1-tag-0 750000, 0 b/1-tag-1 250000, 1 a/1-tag-0 1000000";
        assert_eq!(describe(Some("b")), format!("{from_b}, 2 {standby}"));
    }

    #[test]
    fn duplicates_and_empty_datacenters_leave_no_gap_in_the_priorities() {
        let set: &[&[_]] = &[&[(1, "a", 1), (1, "b", 1)], &[], &[(1, "", 1)], &[(2, "", 1)]];
        assert_eq!(describe(set, Some("b")), ["0 dc1/b weight 1 of 1", "1 dc4/ weight 1 of 1"]);
    }
}
