//! Traffic rules as weights, which are the only means that Nacos clients have to follow one.
//!
//! A list has the steered weights, and the catalog keeps the registered ones. Clients change an instance by writing back
//! what they have read, so a steered host carries both in its metadata, and a write undoes the steering.

use tribune_api::traffic::ListedShare;
use tribune_core::instance_rank::InstanceRank;
use tribune_core::traffic::{TagShare, TrafficCandidate, TrafficRule, traffic_fractions};

use crate::instance::{NacosInstance, WEIGHT_MAX};

/// The metadata key of a steered host, with the value `REGISTERED:STEERED`. Its prefix is reserved, so version 0.1
/// rejects a write that has it, instead of storing the steered weight.
pub(crate) const STEERED_KEY: &str = "nacos-steered-weight";

/// A host that can take traffic.
pub(crate) struct SteeredHost<'a> {
    pub(crate) share: &'a ListedShare,
    /// The registered weight, above 0.
    pub(crate) weight: f64,
}

/// Returns the weight of each host under the rule. They are whole numbers, because the Go client cuts off fractions.
pub(crate) fn steered_weights(hosts: &[SteeredHost<'_>]) -> Vec<f64> {
    let heaviest = hosts.iter().map(|host| host.weight).fold(0.0, f64::max);
    let mut rule = TrafficRule { shares: Vec::new() };
    let mut candidates = Vec::new();
    for SteeredHost { share: ListedShare { tag, share }, weight } in hosts {
        let mut position = rule.shares.iter().position(|listed| listed.tag == *tag);
        if position.is_none() && !tag.is_empty() {
            position = Some(rule.shares.len());
            rule.shares.push(TagShare { tag: tag.clone(), share: *share });
        }
        let weight = (weight / heaviest * f64::from(u16::MAX)).ceil() as u16;
        candidates.push(TrafficCandidate { tag: position, rank: InstanceRank::NEUTRAL, weight, is_usable: true });
    }
    let fractions = traffic_fractions(rule.steer(&candidates).iter().map(|standing| standing.share));

    // A power of ten keeps the shares recognizable, and the highest that fits loses least to rounding.
    let largest = fractions.iter().copied().fold(f64::EPSILON, f64::max);
    let mut scale = WEIGHT_MAX;
    while (largest * scale * 10.0).round() <= WEIGHT_MAX {
        scale *= 10.0;
    }
    let to_weight = |fraction: f64| if fraction > 0.0 { (fraction * scale).round().max(1.0) } else { 0.0 };
    fractions.into_iter().map(to_weight).collect()
}

/// Returns the value of [`STEERED_KEY`].
pub(crate) fn steering_note(registered: f64, steered: f64) -> String {
    format!("{registered}:{steered}")
}

impl NacosInstance {
    /// Restores the registered weight if the client has sent a steered one back. Any other weight is the client's choice.
    pub(crate) fn without_steering(mut self) -> Self {
        let note = self.metadata.as_mut().and_then(|metadata| metadata.remove(STEERED_KEY)).flatten();
        if let Some((registered, steered)) = note.as_deref().and_then(|note| note.split_once(':'))
            && steered.parse().ok() == self.weight
        {
            self.weight = registered.parse().ok();
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Takes the tag, its share and the weight of each host.
    #[track_caller]
    fn check(hosts: &[(&str, u16, f64)], expected: &[f64]) {
        let shares: Vec<_> = hosts.iter().map(|&(tag, share, _)| ListedShare { tag: tag.into(), share }).collect();
        let hosts: Vec<_> =
            shares.iter().zip(hosts).map(|(share, host)| SteeredHost { share, weight: host.2 }).collect();
        assert_eq!(steered_weights(&hosts), expected);
    }

    #[test]
    fn a_share_is_divided_by_the_registered_weights() {
        check(&[("a", 90, 1.0), ("b", 10, 500.0), ("", 0, 1.0)], &[9000.0, 1000.0, 0.0]);
        check(&[("a", 80, 0.3), ("a", 80, 0.1), ("b", 20, 0.1), ("c", 0, 0.1)], &[6000.0, 2000.0, 2000.0, 0.0]);
        check(&[("a", 65_535, 1.0), ("b", 1, 1.0)], &[10_000.0, 1.0]);
    }

    #[test]
    fn some_host_always_has_a_weight() {
        check(&[("standby", 0, 1.0), ("", 0, 1.0)], &[10_000.0, 0.0]);
        check(&[("", 0, 1.0), ("", 0, 1.0)], &[5000.0, 5000.0]);
        check(&[], &[]);
    }

    #[test]
    fn a_canary_beside_a_thousand_instances_keeps_its_share() {
        let mut hosts = vec![("stable", 90, 1.0); 1000];
        hosts.push(("canary", 10, 1.0));
        let mut expected = vec![90.0; 1000];
        expected.push(10_000.0);
        check(&hosts, &expected);
    }

    #[test]
    fn only_the_steered_weight_is_replaced_in_a_write() {
        for (sent, stored) in [(Some(9000.0), Some(2.5)), (Some(0.0), Some(0.0)), (None, None)] {
            let fields = json!({"weight": sent, "metadata": {"a": "b", STEERED_KEY: steering_note(2.5, 9000.0)}});
            let written = serde_json::from_value::<NacosInstance>(fields).unwrap().without_steering();
            assert_eq!((written.weight, json!(written.metadata)), (stored, json!({"a": "b"})));
        }
    }
}
