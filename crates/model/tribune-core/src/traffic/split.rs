//! The wanted and the effective shares of a service, for operators.

use smol_str::SmolStr;

use super::traffic_fractions;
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
