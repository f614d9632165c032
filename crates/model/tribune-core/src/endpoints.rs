//! The addresses behind a DNS name, for clients that balance load themselves.
//!
//! Unlike a DNS answer, an [`EndpointSet`] includes the datacenters that the name would fail over to, so that a client
//! can fail over without waiting for an update.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use smol_str::SmolStr;

use crate::catalog::FoundRecords;
use crate::dns::{DnsSubject, DomainName, RecordType, Zone, parse_subject};
use crate::federation::SearchScope;
use crate::ids::{DatacenterName, FoldedName};
use crate::instance_rank::{DEFAULT_PRIORITY, InstanceRank, RankCandidate, has_preference, rank_instances};
use crate::lookup::{Lookup, LookupScope, LookupSubject, LookupUpdate};
use crate::model::{HealthStatus, SmallMap};
use crate::prepared_query::{QueryOrigin, ServiceQuery, matching_instances};
use crate::state::InstanceView;
use crate::traffic::InstanceShare;
use crate::wan_address::WanAddressUse;
use crate::weight_scale::WeightScale;

/// A lookup, with the DNS settings of the agent that received it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointRequest {
    /// What to look up.
    pub subject: EndpointSubject,
    /// The datacenter of the agent.
    pub datacenter: DatacenterName,
    /// Whether other datacenters are reached at their `wan` addresses.
    pub translates_wan: bool,
    /// The age after which the cached records of an unreachable datacenter are no longer used.
    pub max_stale: Option<Duration>,
}

/// The subject of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndpointSubject {
    /// The names of the local services, without endpoints.
    ServiceNames,
    /// The instances of a service.
    Service {
        /// The service, and the conditions for its instances.
        criteria: Box<ServiceQuery>,
        /// The name of the port, or `None` for the default one.
        port: Option<SmolStr>,
        /// The datacenters.
        scope: LookupScope,
    },
    /// The result of a prepared query, in the given datacenter or else the local one.
    Query(SmolStr, Option<SmolStr>),
}

/// The result of a lookup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct EndpointSet {
    /// Equal for equal content.
    pub version: u64,
    /// The service of a prepared query, or all that [`EndpointSubject::ServiceNames`] found.
    pub services: Vec<SmolStr>,
    /// The datacenters in order of preference.
    pub datacenters: Vec<DatacenterEndpoints>,
    /// Why the caller may not see the result. The other fields are empty then, and must not be sent to a client.
    pub denial: Option<String>,
}

/// The usable instances of one datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DatacenterEndpoints {
    /// The datacenter.
    pub datacenter: DatacenterName,
    /// Whether it is the one in which the lookup was made.
    pub is_local: bool,
    /// The instances of datacenters with the same tier are ranked together, and all precede those of a higher tier.
    pub tier: usize,
    /// The instances, by node and ID.
    pub endpoints: Vec<ServiceEndpoint>,
    /// The address of an instance that was omitted because it is not an IP address.
    pub omitted_host: Option<SmolStr>,
}

/// An instance that a client can connect to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ServiceEndpoint {
    /// Its address. The port is not 0.
    pub address: SocketAddr,
    /// Its zone, or empty.
    pub zone: SmolStr,
    /// Its registered weight, at least 1.
    pub weight: u16,
    /// Its rank for a client without a zone.
    pub rank: InstanceRank,
    /// Set if a traffic rule sends it traffic. It then replaces the weight.
    pub share: Option<InstanceShare>,
}

impl EndpointSubject {
    /// Parses a DNS name, with or without the domain. Any other text is the name of a service.
    pub fn parse(name: &str, zone: &Zone) -> Self {
        let service = |name: &str, tag: Option<SmolStr>, connect, port, scope| {
            let service = name.to_owned();
            let tags = tag.into_iter().map(Into::into).collect();
            let only_passing = zone.only_passing;
            let criteria = Box::new(ServiceQuery { service, tags, connect, only_passing, ..ServiceQuery::default() });
            Self::Service { criteria, port, scope }
        };
        let Some(parsed) = DomainName::parse(name) else {
            return service(name, None, false, None, LookupScope::Default);
        };

        let within = zone.split_name(&parsed).map(|(_, labels)| labels).filter(|labels| !labels.is_empty());
        let labels = within.unwrap_or_else(|| parsed.labels().collect());
        match parse_subject(&labels, RecordType::SRV).map(|found| (found.subject, found.location)) {
            Some((DnsSubject::Service { name, tag, connect, port }, scope)) => {
                service(&name, tag, connect, port, scope)
            }
            Some((DnsSubject::Query(name), LookupScope::Default)) => Self::Query(name, None),
            Some((DnsSubject::Query(name), LookupScope::Datacenter(named))) => Self::Query(name, Some(named)),
            _ => service(&String::from_utf8_lossy(&labels.join(&b'.')), None, false, None, LookupScope::Default),
        }
    }
}

impl EndpointRequest {
    /// Returns the lookup to follow.
    pub fn to_lookup(&self) -> Lookup {
        let (subject, scope) = match &self.subject {
            EndpointSubject::ServiceNames => (LookupSubject::ServiceNames, LookupScope::Default),
            EndpointSubject::Service { criteria, scope, .. } => {
                (LookupSubject::Service(FoldedName::new(&criteria.service)), scope.clone())
            }
            EndpointSubject::Query(name, datacenter) => (
                LookupSubject::Query(FoldedName::new(name), QueryOrigin::default()),
                datacenter.clone().map_or(LookupScope::Default, LookupScope::Datacenter),
            ),
        };
        Lookup { with_fallbacks: true, max_stale: self.max_stale, ..Lookup::new(subject, scope) }
    }

    /// Returns the endpoints in a result of [`EndpointRequest::to_lookup`], or `None` if they are unknown because a
    /// datacenter is unreachable.
    ///
    /// A client that `has_reconnected` may have instances of that datacenter, and must keep them. Later, it has only
    /// what this lookup gave it, and must learn when the last of those is gone.
    pub fn endpoints(&self, update: &LookupUpdate, has_reconnected: bool) -> Option<EndpointSet> {
        let criteria = match &self.subject {
            EndpointSubject::Service { criteria, .. } => Some(&**criteria),
            EndpointSubject::Query(..) | EndpointSubject::ServiceNames => update.query().map(|query| &query.service),
        };
        let parts = &update.records.parts;
        let select = |(position, found)| Some(self.select(found, criteria?, position, false));
        let mut datacenters: Vec<_> = parts.iter().enumerate().filter_map(select).collect();

        // The ranks within a tier are compared, so a priority or rule in one datacenter makes health count in all.
        let is_ranked = |it: &DatacenterEndpoints| {
            it.endpoints.iter().any(|it| it.rank.priority != DEFAULT_PRIORITY || it.share.is_some())
        };
        let ranked_tiers: Vec<_> = datacenters.iter().filter(|it| is_ranked(it)).map(|it| it.tier).collect();
        for (position, selected) in datacenters.iter_mut().enumerate() {
            if ranked_tiers.contains(&selected.tier) && !is_ranked(selected) {
                *selected = self.select(&parts[position], criteria?, position, true);
            }
        }

        let is_missing = |name: &DatacenterName| parts.iter().all(|found| found.datacenter != *name);
        let is_empty = parts.is_empty() || (has_reconnected && datacenters.iter().all(|it| it.endpoints.is_empty()));
        if is_empty && update.records.unreachable.iter().any(is_missing) {
            return None;
        }

        let mut services = update.service_names.clone();
        if matches!(self.subject, EndpointSubject::Query(..)) {
            services.extend(criteria.map(|criteria| SmolStr::new(&criteria.service)));
        }
        let set = EndpointSet { version: 0, services, datacenters, denial: update.denial.clone() };
        let mut hasher = DefaultHasher::new();
        set.hash(&mut hasher);
        Some(EndpointSet { version: hasher.finish(), ..set })
    }

    /// Returns the instances in `found` that meet `criteria`. Instances without a port, a weight or an IP address are
    /// omitted, because clients would reject the whole list. `position` is that of `found` in the result. With
    /// `always_ranks`, they are ranked even if none has a priority.
    fn select(
        &self,
        found: &FoundRecords,
        criteria: &ServiceQuery,
        position: usize,
        always_ranks: bool,
    ) -> DatacenterEndpoints {
        // A failover exhausts each datacenter before the next. `_all` combines those of one rank, if it knows them.
        let is_union = self.to_lookup().scope == LookupScope::Search(SearchScope::All);
        let tier = match found.outranked_by {
            Some(outranked_by) if is_union => outranked_by,
            _ => position,
        };
        let datacenter = found.datacenter.clone();
        let is_local = found.datacenter == self.datacenter;
        let mut selected =
            DatacenterEndpoints { datacenter, is_local, tier, endpoints: Vec::new(), omitted_host: None };
        let instances: Vec<_> = matching_instances(found.state.view(&found.authority), criteria).collect();
        let weight_scale = WeightScale::of(instances.iter().map(|instance| &instance.service.value));
        let mut candidates = Vec::new();
        for instance in instances {
            let service = &instance.service.value;
            let (host, port) = self.host_and_port(&instance, self.translates_wan && !is_local);
            let has_warning = counted_status(&instance, criteria) == HealthStatus::Warning;
            let weight = if has_warning { service.weights.warning } else { service.weights.passing };
            let weight = weight_scale.apply(service, weight);
            if port == 0 || weight == 0 {
                continue;
            }

            let Ok(ip) = host.parse::<IpAddr>() else {
                selected.omitted_host.get_or_insert_with(|| host.into());
                continue;
            };
            let zone = instance.zone().unwrap_or_default();
            let address = SocketAddr::new(ip.to_canonical(), port);
            selected.endpoints.push(ServiceEndpoint {
                address,
                zone: zone.into(),
                weight,
                rank: InstanceRank::NEUTRAL,
                share: None,
            });
            candidates.push(RankCandidate { instance, weight, is_usable: true });
        }

        let rule = criteria.traffic_rule(&found.state);
        if !always_ranks && rule.is_none() && !has_preference(&candidates, None) {
            return selected;
        }

        // Clients of all zones share the result, so each adds its own zone later.
        let standings = rank_instances(&candidates, None, &criteria.ignore_check_ids, rule);
        for (endpoint, standing) in selected.endpoints.iter_mut().zip(standings) {
            endpoint.rank = standing.rank;
            endpoint.share = standing.share;
        }
        selected
    }

    /// The port is 0 if the instance lacks the requested one.
    fn host_and_port<'a>(&self, instance: &InstanceView<'a>, uses_wan: bool) -> (&'a str, u16) {
        let node = &instance.node.value;
        let service = &instance.service.value;
        let port = match &self.subject {
            EndpointSubject::Service { port: Some(name), .. } => service.named_port(name).unwrap_or(0),
            _ if uses_wan => service.wan_port(),
            EndpointSubject::Service { .. } | EndpointSubject::Query(..) | EndpointSubject::ServiceNames => {
                service.port
            }
        };
        if !uses_wan {
            return (instance.address(), port);
        }

        let tagged = |tag: &str| service.tagged_addresses.get(tag).map(|tagged| tagged.address.as_str());
        match WanAddressUse::AnyRecord.select(&service.address, tagged) {
            "" => (WanAddressUse::AnyRecord.select(&node.address, |tag| text(&node.tagged_addresses, tag)), port),
            own => (own, port),
        }
    }
}

fn text<'a>(map: &'a SmallMap, key: &str) -> Option<&'a str> {
    map.get(key).map(SmolStr::as_str)
}

/// Returns the worst status of the checks that the criteria do not ignore.
fn counted_status(instance: &InstanceView<'_>, criteria: &ServiceQuery) -> HealthStatus {
    let is_ignored = |id: FoldedName| criteria.ignore_check_ids.iter().any(|ignored| FoldedName::new(ignored) == id);
    let checks = instance.node_checks().chain(instance.own_checks()).map(|check| &check.value);
    let failing = checks.filter(|check| check.status != HealthStatus::Passing && !is_ignored(check.id.folded()));
    failing.map(|check| check.status).max().unwrap_or(HealthStatus::Passing)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::state::LIVENESS_CHECK;
    use crate::{
        Authority, Check, CheckId, Index, InstanceId, NamedPort, Node, NodeName, Registration, ServiceInstance,
        ServiceName, ServiceWeights, State,
    };

    fn zone() -> Zone {
        Zone::new(DomainName::parse("consul").unwrap(), DatacenterName::new("dc1").unwrap())
    }

    #[test]
    fn dns_names_are_parsed_with_or_without_the_domain() {
        let describe = |name| match EndpointSubject::parse(name, &zone()) {
            EndpointSubject::Service { criteria, port, scope } => {
                format!("{} {:?} {port:?} {scope:?}", criteria.service, criteria.tags)
            }
            other => format!("{other:?}"),
        };
        for name in ["web", "web.service", "web.service.consul", "web.consul."] {
            assert_eq!(describe(name), "web [] None Default");
        }

        assert_eq!(describe("v1.web.service.query.port.dc2"), r#"web ["v1"] Some("query") Datacenter("dc2")"#);
        assert_eq!(describe("near.query"), r#"Query("near", None)"#);
        assert_eq!(
            ["consul", "query", "a.b"].map(describe),
            ["consul", "query", "a.b"].map(|it| format!("{it} [] None Default"))
        );
    }

    #[test]
    fn only_all_ranks_the_instances_of_several_datacenters_together() {
        let describe = |name, outranked_by: [Option<usize>; 3]| {
            let mut update = LookupUpdate::default();
            for ((datacenter, priority), outranked_by) in
                [("dc1", "2"), ("dc2", "high"), ("dc3", "0")].into_iter().zip(outranked_by)
            {
                let mut service = ServiceInstance::new(InstanceId::new("a").unwrap(), ServiceName::new("web").unwrap());
                service.port = 80;
                service.meta = vec![("tribune-priority".into(), priority.into())].into();
                let node = Node::new(NodeName::new("n").unwrap(), "10.0.0.1");
                let mut state = State::default();
                state.apply(Index(1), &Registration { service: Some(service), ..Registration::new(node) }.into());
                let found = FoundRecords::new(
                    DatacenterName::new(datacenter).unwrap(),
                    Arc::new(state),
                    Authority::Unrestricted,
                );
                update.records.parts.push(FoundRecords { outranked_by, ..found });
            }
            let subject = EndpointSubject::parse(name, &zone());
            let request =
                EndpointRequest { subject, datacenter: zone().datacenter, translates_wan: false, max_stale: None };
            let set = request.endpoints(&update, false).unwrap();
            set.datacenters.iter().map(|it| (it.tier, it.endpoints[0].rank.priority)).collect::<Vec<_>>()
        };
        let last_is_drained = [Some(0), Some(0), Some(2)];
        assert_eq!(describe("web.service._all", last_is_drained), [(0, 2), (0, 1), (2, 0)]);
        assert_eq!(describe("web.service.europe.sg", last_is_drained), [(0, 2), (1, 1), (2, 0)]);
    }

    #[test]
    fn a_priority_in_one_datacenter_makes_health_count_in_its_whole_tier() {
        let is_demoted = |name, local_priority: &str| {
            let mut update = LookupUpdate::default();
            for (datacenter, priority, kind) in [("dc1", local_priority, ""), ("dc2", "1", "unreachable")] {
                let mut service = ServiceInstance::new(InstanceId::new("a").unwrap(), ServiceName::new("web").unwrap());
                service.port = 80;
                service.meta = vec![("tribune-priority".into(), priority.into())].into();
                let alive = Check::new(CheckId::new(LIVENESS_CHECK).unwrap(), "alive", HealthStatus::Passing);
                let checks = vec![Check { kind: kind.into(), ..alive }];
                let node = Node::new(NodeName::new("n").unwrap(), "10.0.0.1");
                let mut state = State::default();
                state.apply(
                    Index(1),
                    &Registration { service: Some(service), checks, ..Registration::new(node) }.into(),
                );
                let datacenter = DatacenterName::new(datacenter).unwrap();
                let found = FoundRecords::new(datacenter, Arc::new(state), Authority::Unrestricted);
                update.records.parts.push(FoundRecords { outranked_by: Some(0), ..found });
            }
            let subject = EndpointSubject::parse(name, &zone());
            let request =
                EndpointRequest { subject, datacenter: zone().datacenter, translates_wan: false, max_stale: None };
            request.endpoints(&update, false).unwrap().datacenters[1].endpoints[0].rank.has_unknown_health
        };
        assert!(is_demoted("web.service._all", "2"));
        assert!(!is_demoted("web.service._all", "1"));
        assert!(!is_demoted("web.service.europe.sg", "2"));
    }

    #[test]
    fn only_instances_that_a_client_can_use_are_selected() {
        let mut state = State::default();
        for (id, address, port, status) in [
            ("a", "", 1, HealthStatus::Passing),
            ("b", "10.0.0.2", 2, HealthStatus::Warning),
            ("c", "10.0.0.3", 3, HealthStatus::Critical),
            ("d", "db.example", 4, HealthStatus::Passing),
            ("e", "10.0.0.5", 0, HealthStatus::Passing),
        ] {
            let mut service = ServiceInstance::new(InstanceId::new(id).unwrap(), ServiceName::new("web").unwrap());
            (service.address, service.port, service.weights) =
                (address.into(), port, ServiceWeights { passing: 5, warning: 2 });
            if id == "b" {
                service.meta = vec![("zone".into(), "own".into())].into();
                service.named_ports = [NamedPort { name: "grpc".into(), port: 9, is_default: false }].into();
            }
            let check =
                Check { service_id: Some(service.id.clone()), ..Check::new(CheckId::new(id).unwrap(), id, status) };
            let meta = vec![("zone".into(), "of-node".into())].into();
            let node = Node { meta, ..Node::new(NodeName::new("n").unwrap(), "10.0.0.1") };
            let registration = Registration { service: Some(service), checks: vec![check], ..Registration::new(node) };
            state.apply(Index(state.index().0 + 1), &registration.into());
        }

        let found = FoundRecords::new(zone().datacenter, Arc::new(state), Authority::Unrestricted);
        let select = |name| {
            let subject = EndpointSubject::parse(name, &zone());
            let request =
                EndpointRequest { subject, datacenter: zone().datacenter, translates_wan: false, max_stale: None };
            let criteria = ServiceQuery { service: "web".to_owned(), ..ServiceQuery::default() };
            let selected = request.select(&found, &criteria, 0, false);
            let lines = selected.endpoints.iter().map(|it| format!("{} {} {}", it.address, it.zone, it.weight));
            lines.chain(selected.omitted_host.map(Into::into)).collect::<Vec<_>>()
        };
        assert_eq!(select("web"), ["10.0.0.1:1 of-node 5", "10.0.0.2:2 own 2", "db.example"]);
        assert_eq!(select("web.service.grpc.port"), ["10.0.0.2:9 own 2"]);
    }
}
