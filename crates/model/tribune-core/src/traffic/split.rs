//! The wanted and the effective shares of a service, for operators.

use std::net::IpAddr;

use smol_str::SmolStr;

use super::{TrafficRule, traffic_fractions};
use crate::ids::{InstanceId, NodeName};
use crate::instance_rank::{RankCandidate, instance_weight, rank_instances};
use crate::model::HealthStatus;
use crate::state::{InstanceView, View};
use crate::weight_scale::WeightScale;

/// How a rule divides the traffic of a service.
#[derive(Debug, Clone, PartialEq)]
pub struct TrafficSplit {
    /// The tags, in the order of the rule.
    pub tags: Vec<TagTraffic>,
    /// The instances with none of the tags. Its tag is empty.
    pub unlisted: TagTraffic,
    /// All instances, by node and ID.
    pub instances: Vec<InstanceTraffic>,
}

/// The traffic of one tag.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TagTraffic {
    /// The tag as the rule spells it.
    pub tag: SmolStr,
    /// Its share in the rule.
    pub share: u16,
    /// The fraction that the rule asks for, from 0 to 1.
    pub wanted: f64,
    /// The fraction that it gets, from 0 to 1.
    pub effective: f64,
    /// The fraction of the A questions that it gets, or `None` if no healthy instance has an IPv4 address.
    pub ipv4: Option<f64>,
    /// The same for AAAA questions and IPv6 addresses.
    pub ipv6: Option<f64>,
    /// The number of its healthy instances.
    pub healthy: usize,
    /// The number of all its instances.
    pub instances: usize,
}

/// The traffic of one instance.
#[derive(Debug, Clone, PartialEq)]
pub struct InstanceTraffic {
    /// Its node.
    pub node: NodeName,
    /// Its ID on that node.
    pub id: InstanceId,
    /// The tag of the rule that it counts for.
    pub tag: Option<SmolStr>,
    /// Whether its checks let it be in an answer.
    pub is_healthy: bool,
    /// The fraction that it gets, from 0 to 1.
    pub fraction: f64,
}

/// Returns how the traffic of a client without a zone is divided among the visible instances of a service, or `None` if
/// it has no rule that the caller may read. With `only_passing`, an instance with a warning is not healthy.
pub fn split_traffic(view: View<'_>, service: &str, only_passing: bool) -> Option<TrafficSplit> {
    let rule = view.traffic_entry(service)?.value.as_traffic_rule()?;
    let worst = if only_passing { HealthStatus::Passing } else { HealthStatus::Warning };
    let is_healthy = |instance: &InstanceView<'_>| instance.status() <= worst;

    let healthy: Vec<_> = view.instances(service).filter(is_healthy).collect();
    let scale = WeightScale::of(healthy.iter().map(|instance| &instance.service.value));
    let candidate = |instance| RankCandidate { instance, weight: instance_weight(&instance, scale), is_usable: true };
    let candidates: Vec<_> = healthy.into_iter().map(candidate).collect();
    let standings = rank_instances(&candidates, None, &[], Some(rule));
    let mut fractions = traffic_fractions(standings.iter().map(|it| it.share)).into_iter();

    let total: f64 = rule.shares.iter().map(|it| f64::from(it.share)).sum();
    let mut split = TrafficSplit { tags: Vec::new(), unlisted: TagTraffic::default(), instances: Vec::new() };
    for it in &rule.shares {
        let wanted = f64::from(it.share) / total.max(1.0);
        split.tags.push(TagTraffic { tag: it.tag.clone(), share: it.share, wanted, ..TagTraffic::default() });
    }

    let ipv4 = split_family(rule, &candidates, "lan_ipv4", IpAddr::is_ipv4);
    let ipv6 = split_family(rule, &candidates, "lan_ipv6", IpAddr::is_ipv6);
    for (position, traffic) in split.tags.iter_mut().chain([&mut split.unlisted]).enumerate() {
        traffic.ipv4 = ipv4.as_ref().map(|fractions| fractions[position]);
        traffic.ipv6 = ipv6.as_ref().map(|fractions| fractions[position]);
    }

    let index = rule.tag_index();
    for instance in view.instances(service) {
        let is_healthy = is_healthy(&instance);
        let fraction = if is_healthy { fractions.next().unwrap_or_default() } else { 0.0 };
        let position = index.position_of(&instance.service.value.tags);
        let traffic = position.map_or(&mut split.unlisted, |position| &mut split.tags[position]);
        traffic.effective += fraction;
        traffic.healthy += usize::from(is_healthy);
        traffic.instances += 1;

        let node = instance.node.value.name.clone();
        let id = instance.service.value.id.clone();
        let tag = position.map(|position| rule.shares[position].tag.clone());
        split.instances.push(InstanceTraffic { node, id, tag, is_healthy, fraction });
    }
    Some(split)
}

/// Returns the fraction of one address family's questions for each tag, and last for the unlisted instances. Returns
/// `None` if no candidate has such an address. `address_tag` names the tagged address that DNS prefers for the family.
fn split_family(
    rule: &TrafficRule,
    candidates: &[RankCandidate<'_>],
    address_tag: &str,
    is_of_family: fn(&IpAddr) -> bool,
) -> Option<Vec<f64>> {
    let mut candidates = candidates.to_vec();
    let mut has_address = false;
    for candidate in &mut candidates {
        let service = &candidate.instance.service.value;
        let node = &candidate.instance.node.value;
        let addresses = [
            service.tagged_addresses.get(address_tag).map(|tagged| tagged.address.as_str()),
            Some(service.address.as_str()),
            node.tagged_addresses.get(address_tag).map(SmolStr::as_str),
            Some(node.address.as_str()),
        ];
        let address = addresses.into_iter().flatten().find(|address| !address.is_empty());
        // A host name answers for both families.
        if let Some(ip) = address.and_then(|address| address.parse::<IpAddr>().ok()) {
            candidate.is_usable = is_of_family(&ip.to_canonical());
            has_address |= candidate.is_usable;
        }
    }
    if !has_address {
        return None;
    }

    let standings = rank_instances(&candidates, None, &[], Some(rule));
    let index = rule.tag_index();
    let mut by_tag = vec![0.0; rule.shares.len() + 1];
    for (candidate, fraction) in candidates.iter().zip(traffic_fractions(standings.iter().map(|it| it.share))) {
        by_tag[index.position_of(&candidate.instance.service.value.tags).unwrap_or(rule.shares.len())] += fraction;
    }
    Some(by_tag)
}
