//! The one ranking of the instances in an answer: by the traffic rule of their service, then by priority, then by
//! whether they are in the caller's zone.
//!
//! All are preferences among the instances that an answer would have anyway, so they never make it empty. Which
//! datacenters an answer has is decided before, in `lookup/plan.rs`.

use std::collections::BTreeMap;

use smol_str::SmolStr;

use crate::ids::{InstanceId, NodeName};
use crate::model::{HealthStatus, ServiceInstance};
use crate::state::InstanceView;
use crate::traffic::{InstanceShare, TrafficCandidate, TrafficRole, TrafficRule};
use crate::weight_scale::WeightScale;

/// The metadata key with the priority of an instance. Lower is preferred.
pub const PRIORITY_KEY: &str = "tribune-priority";

/// The priority of an instance without [`PRIORITY_KEY`].
pub const DEFAULT_PRIORITY: u16 = 1;

/// The error for a value of [`PRIORITY_KEY`] that is not a priority.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{PRIORITY_KEY} must be a whole number from 0 to 65535 (lower is preferred, the default is 1), not {0:?}")]
pub struct InvalidPriority(String);

/// The zone whose instances a caller prefers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZonePreference {
    /// The caller's zone.
    pub zone: SmolStr,
    /// The fewest healthy instances of one priority that the zone needs to be preferred.
    pub instances_min: usize,
}

/// How much an instance is preferred. Lower is better, and the fields count in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InstanceRank {
    /// Whether it is in service only because the servers do not hear from its host.
    pub has_unknown_health: bool,
    /// Whether its weight is 0, with which it asks for no traffic.
    pub has_no_weight: bool,
    /// What the traffic rule makes of it.
    pub role: TrafficRole,
    /// The value of [`PRIORITY_KEY`].
    pub priority: u16,
    /// False only in the caller's zone, while that is preferred.
    pub is_elsewhere: bool,
}

/// The result of ranking an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InstanceStanding {
    /// Its rank. All instances with a share have the same one.
    pub rank: InstanceRank,
    /// Set if a traffic rule sends it traffic.
    pub share: Option<InstanceShare>,
}

/// An instance that a record stands for, with its rank.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RankedInstance {
    /// Its rank in the answer.
    pub rank: InstanceRank,
    /// Set if a traffic rule sends it traffic.
    pub share: Option<InstanceShare>,
    /// Its node.
    pub node: NodeName,
    /// Its ID on that node.
    pub id: InstanceId,
}

/// An instance to be ranked, with what depends on the question.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RankCandidate<'a> {
    pub(crate) instance: InstanceView<'a>,
    /// Its weight for its present health.
    pub(crate) weight: u16,
    /// Whether the client could connect to it. Otherwise it takes no load off the others in its zone.
    pub(crate) is_usable: bool,
}

impl InstanceRank {
    /// The rank of all instances of an answer for which nothing is preferred.
    pub const NEUTRAL: Self = Self {
        has_unknown_health: false,
        has_no_weight: false,
        role: TrafficRole::Active,
        priority: DEFAULT_PRIORITY,
        is_elsewhere: true,
    };

    /// Returns whether both differ at most in priority and zone, which a traffic rule compares only within a tag.
    pub(crate) fn competes_with(self, other: Self) -> bool {
        Self { priority: other.priority, is_elsewhere: other.is_elsewhere, ..self } == other
    }

    /// Returns why this rank is worse than `better`.
    pub fn reason_behind(self, better: Self) -> &'static str {
        if self.has_unknown_health != better.has_unknown_health {
            "its health is unknown"
        } else if self.has_no_weight != better.has_no_weight {
            "its weight is 0"
        } else if self.role != better.role && self.role == TrafficRole::Standby {
            "the traffic rule gives its tag the share 0"
        } else if self.role != better.role {
            "it has none of the tags of the traffic rule"
        } else if self.priority != better.priority {
            "another instance has a lower tribune-priority"
        } else {
            "it is not in this agent's zone"
        }
    }
}

/// Parses a value of [`PRIORITY_KEY`].
///
/// # Errors
///
/// If it is not a decimal number from 0 to 65,535, the range of the priority in an SRV record.
pub fn parse_priority(text: &str) -> Result<u16, InvalidPriority> {
    text.parse().map_err(|_| InvalidPriority(text.to_owned()))
}

/// Returns the priority of an instance. An invalid one, which an earlier version may have stored, counts as the default.
pub fn instance_priority(instance: &ServiceInstance) -> u16 {
    instance.meta.get(PRIORITY_KEY).and_then(|text| parse_priority(text).ok()).unwrap_or(DEFAULT_PRIORITY)
}

/// Returns the weight of an instance for its present health.
pub(crate) fn instance_weight(instance: &InstanceView<'_>, scale: WeightScale) -> u16 {
    let weights = instance.service.value.weights;
    let weight = match instance.status() {
        HealthStatus::Passing => weights.passing,
        HealthStatus::Warning => weights.warning,
        HealthStatus::Critical => 0,
    };
    scale.apply(&instance.service.value, weight)
}

/// Returns whether a candidate has a priority other than the default, or is in the preferred zone.
///
/// Health and weight only keep a preference from doing harm. If no datacenter of an answer has one or a traffic rule,
/// its instances must therefore keep [`InstanceRank::NEUTRAL`], and otherwise all must be [ranked](rank_instances).
pub(crate) fn has_preference(candidates: &[RankCandidate<'_>], preference: Option<&ZonePreference>) -> bool {
    candidates.iter().any(|RankCandidate { instance, .. }| {
        let is_in_zone = preference.is_some_and(|preference| instance.zone() == Some(&preference.zone));
        is_in_zone || instance_priority(&instance.service.value) != DEFAULT_PRIORITY
    })
}

/// Returns the standing of each candidate. `preference` must be `None` for the instances of another datacenter, whose
/// zones are other places even if they have the same names. The checks with the `ignored` IDs do not count.
pub(crate) fn rank_instances(
    candidates: &[RankCandidate<'_>],
    preference: Option<&ZonePreference>,
    ignored: &[String],
    rule: Option<&TrafficRule>,
) -> Vec<InstanceStanding> {
    let tags = rule.map(TrafficRule::tag_index).unwrap_or_default();
    let mut ranked = Vec::with_capacity(candidates.len());
    // The number of instances that share the zone's load, by tag and priority.
    let mut in_zone = BTreeMap::<(Option<usize>, u16), usize>::new();
    for &RankCandidate { instance, weight, is_usable } in candidates {
        let rank = InstanceRank {
            has_unknown_health: instance.has_unknown_health(ignored),
            has_no_weight: weight == 0,
            role: TrafficRole::Active,
            priority: instance_priority(&instance.service.value),
            is_elsewhere: preference.is_none_or(|preference| instance.zone() != Some(&preference.zone)),
        };
        let tag = tags.position_of(&instance.service.value.tags);
        if is_usable && !rank.is_elsewhere && !rank.has_unknown_health && !rank.has_no_weight {
            *in_zone.entry((tag, rank.priority)).or_default() += 1;
        }
        ranked.push(TrafficCandidate { tag, rank, weight, is_usable });
    }

    // Too few instances would get the load of the whole zone, so they share it with the other zones.
    let instances_min = preference.map_or(0, |preference| preference.instances_min);
    for TrafficCandidate { tag, rank, .. } in &mut ranked {
        if in_zone.get(&(*tag, rank.priority)).is_none_or(|count| *count < instances_min) {
            rank.is_elsewhere = true;
        }
    }
    match rule {
        Some(rule) => rule.steer(&ranked),
        None => ranked.iter().map(|it| InstanceStanding { rank: it.rank, share: None }).collect(),
    }
}
