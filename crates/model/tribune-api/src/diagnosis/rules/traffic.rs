//! The rules about traffic rules that do not have the effect that they describe.

use super::Diagnosis;
use crate::diagnosis::ProblemKind as Kind;
use crate::diagnosis::wording::list_names;

impl Diagnosis<'_> {
    pub(super) fn check_traffic_rules(&mut self) {
        let status = self.status;
        for rule in &status.traffic_rules {
            let service = &rule.service;
            let tags = rule.unserved_tags();
            // A rule may precede its service, or be set in all datacenters for a service that runs in some.
            if tags.is_empty() || rule.has_no_instances() {
                continue;
            }
            let what = format!(
                "The traffic rule of {service} gives a share to {}, without a healthy instance to take it.",
                list_names(tags)
            );
            let next =
                "Start or repair the instances, or change the rule. `tribune traffic` shows who gets the traffic.";
            self.warn(Kind::TrafficShareUnserved, service, &what, next);
        }

        if let Some(first) = status.unsteered.first()
            && !status.traffic_rules.is_empty()
        {
            let next = "They send traffic to all healthy instances, even those with a share of 0. Upgrade them.";
            self.warn(Kind::TrafficRulesIgnored, first, &status.unsteered.to_string(), next);
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::json;

    use super::*;
    use crate::diagnosis::{ClusterStatus, diagnose};
    use crate::traffic::{TrafficRuleBody, UnsteeredAgents};

    /// Returns a rule with one tag.
    fn rule(share: u16, healthy: usize, instances: usize) -> TrafficRuleBody {
        let tag =
            json!({"Tag": "a", "Share": share, "EffectivePercent": 0, "Healthy": healthy, "Instances": instances});
        serde_json::from_value(json!({"Service": "web", "Shares": [tag]})).unwrap()
    }

    fn kinds(traffic_rules: Vec<TrafficRuleBody>, old_datacenters: &[&str]) -> Vec<Kind> {
        let datacenters = old_datacenters.iter().map(ToString::to_string).collect();
        let unsteered = UnsteeredAgents { nodes: Vec::new(), datacenters };
        let status = ClusterStatus { has_leader: true, traffic_rules, unsteered, ..ClusterStatus::default() };
        diagnose(&status, Timestamp::UNIX_EPOCH).into_iter().map(|problem| problem.kind).collect()
    }

    #[test]
    fn only_an_unserved_share_is_reported() {
        assert_eq!(kinds(vec![rule(10, 0, 1)], &[]), [Kind::TrafficShareUnserved]);
        assert_eq!(kinds(vec![rule(10, 1, 2), rule(0, 0, 1), rule(10, 0, 0)], &[]), []);
    }

    #[test]
    fn an_old_version_is_reported_only_if_there_is_a_rule() {
        assert_eq!(kinds(vec![rule(10, 1, 1)], &["dc2"]), [Kind::TrafficRulesIgnored]);
        assert_eq!(kinds(Vec::new(), &["dc2"]), []);
    }
}
