//! The rules about the health of services and nodes.
//!
//! All are warnings, because the registry itself works. A failing application must not change the exit code of
//! `tribune status`, on which a rolling restart waits.

use std::collections::BTreeSet;

use tribune_core::membership::is_liveness_id;

use super::Diagnosis;
use crate::diagnosis::agent_finding::is_plain_name;
use crate::diagnosis::wording::{and_more, list_names};
use crate::diagnosis::{CriticalCheck, ProblemKind as Kind};

impl Diagnosis<'_> {
    pub(super) fn check_services(&mut self) {
        for services in self.split(&self.status.down_services) {
            let first = &services[0];
            let what = match services.len() {
                1 => format!("Service {first} has no healthy instance."),
                count => format!("{count} services have no healthy instance: {}.", list_names(services.to_vec())),
            };
            // Whoever registers a service chooses its name, which must not add to a command.
            let name = if is_plain_name(first) { first } else { "SERVICE" };
            self.warn(Kind::ServicesDown, first, &what, &format!("To see why, run: tribune health {name}"));
        }
    }

    /// Warns while an instance still passes, because it stays out of service after its next failure.
    pub(super) fn check_instance_tokens(&mut self) {
        for instances in self.status.stranded.chunk_by(|one, other| one.service == other.service) {
            let service = &instances[0].service;
            let names = list_names(instances.iter().map(|it| format!("{} on {}", it.service_id, it.node)).collect());
            let what = format!(
                "The token of {names} was deleted or has expired. Its host can still report a failure, but no recovery."
            );
            let name = if is_plain_name(service) { service } else { "SERVICE" };
            let next = format!(
                "Create a token with `sudo tribune acl token create -local -service-identity={name}` on a server. On \
                 the host, register the instance again with it, or set it as `token` in its definition and reload."
            );
            self.warn(Kind::InstanceTokenGone, service, &what, &next);
        }
    }

    pub(super) fn check_critical_checks(&mut self) {
        let checks: Vec<_> = self.status.critical_checks.iter().filter(|it| !is_liveness_id(&it.check_id)).collect();
        let mut subjects = BTreeSet::new();
        for checks in self.split(&checks) {
            let CriticalCheck { node, name, service, .. } = checks[0];
            let subject = if service.is_empty() { node } else { service };
            if !subjects.insert(subject) {
                continue;
            }
            let what = if self.is_itemized {
                // No list of checks follows an itemized problem.
                format!("A check of {subject} is critical.")
            } else if checks.len() == 1 {
                "1 check is critical, see below.".to_owned()
            } else {
                format!("{} checks are critical, see below.", checks.len())
            };
            let start = if self.is_itemized { "Start with" } else { "Start with the most recent failure:" };
            self.warn(Kind::ChecksCritical, subject, &what, &format!("{start} {name} on {node}."));
        }
    }

    /// Reports unreachable nodes apart from other failures, so that terminated hosts do not hide a failing application.
    pub(super) fn check_unreachable_nodes(&mut self) {
        let checks = &self.status.critical_checks;
        let liveness = checks.iter().filter(|check| is_liveness_id(&check.check_id));
        let unreachable: Vec<String> = liveness.map(|check| check.node.clone()).collect();
        let failures = checks.iter().filter(|check| !check.service.is_empty());
        let failures: BTreeSet<(&str, &str)> = failures.map(|it| (it.node.as_str(), it.service.as_str())).collect();
        for nodes in self.split(&unreachable) {
            let node = nodes[0].as_str();
            let what = match nodes.len() {
                1 => format!("Node {node} is unreachable."),
                count => format!("{count} nodes are unreachable: {}.", list_names(nodes.to_vec())),
            };
            let mut next = format!("Start with {node}: its agent or the whole machine is unreachable.");
            // These services will still be critical when the node is back.
            let own: Vec<_> = failures.range((node, "")..).take_while(|(other, _)| *other == node).collect();
            if let Some((_, first)) = own.first() {
                let more = and_more(own.len());
                next +=
                    &format!(" Also check {first}{more}, which had failed on that node before it became unreachable.");
            }
            self.warn(Kind::NodesUnreachable, node, &what, &next);
        }
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use tribune_core::state::LIVENESS_CHECK;

    use super::*;
    use crate::diagnosis::{ClusterStatus, Problem, StatusResponses, diagnose, diagnose_each_subject};
    use crate::health::HealthCheck;
    use crate::summary::ServiceSummary;

    fn subjects(problems: &[Problem]) -> Vec<&str> {
        problems.iter().map(|problem| problem.subject.as_str()).collect()
    }

    #[test]
    fn services_without_a_usable_instance_are_one_warning() {
        let service = |(name, [passing, warning, critical, maintenance]): (&str, [usize; 4])| ServiceSummary {
            name: name.into(),
            passing,
            warning,
            critical,
            maintenance,
            ..ServiceSummary::default()
        };
        let services = [
            ("down", [0, 0, 2, 0]),
            ("partly", [1, 0, 2, 0]),
            ("slow", [0, 1, 2, 0]),
            ("planned", [0, 0, 0, 2]),
            ("rest", [0, 0, 1, 1]),
        ];
        let services = services.map(service).into();
        let status = StatusResponses { has_leader: true, services, ..StatusResponses::default() }.into();
        let [problem] = &diagnose(&status, Timestamp::UNIX_EPOCH)[..] else { panic!("{status:?}") };
        assert_eq!(problem.what, "2 services have no healthy instance: down, rest.");
        assert!(!problem.is_critical());
        assert_eq!(subjects(&diagnose_each_subject(&status, Timestamp::UNIX_EPOCH)), ["down", "rest"]);
    }

    #[test]
    fn a_failed_host_is_one_unreachable_node_whether_or_not_it_keeps_locks() {
        const MARK: &str = "tribune-unreachable:";
        for ids in [&[MARK][..], &[LIVENESS_CHECK, MARK], &[LIVENESS_CHECK]] {
            let check =
                |id: &&str| HealthCheck { node: "web1".into(), check_id: (*id).into(), ..HealthCheck::default() };
            let critical = Some(ids.iter().map(check).collect());
            let status: ClusterStatus = StatusResponses { has_leader: true, critical, ..Default::default() }.into();
            let problems = diagnose(&status, Timestamp::UNIX_EPOCH);
            let texts: Vec<&str> = problems.iter().map(|problem| problem.what.as_str()).collect();
            assert_eq!((texts, status.critical_checks.len()), (vec!["Node web1 is unreachable."], 1), "{ids:?}");
        }
    }

    #[test]
    fn instances_without_a_token_are_one_warning_per_service() {
        let instance = |(service, node): (&str, &str)| crate::acl::StrandedInstance {
            service: service.into(),
            node: node.into(),
            service_id: service.into(),
        };
        let stranded = [("a; reboot", "n1"), ("web", "n1"), ("web", "n2")].map(instance).into();
        let status = ClusterStatus { has_leader: true, stranded, ..Default::default() };
        let problems = diagnose(&status, Timestamp::UNIX_EPOCH);
        assert_eq!(subjects(&problems), ["a; reboot", "web"]);
        assert!(problems[0].next.contains("-service-identity=SERVICE`") && !problems[0].is_critical());
        assert!(problems[1].what.starts_with("The token of web on n1, web on n2 was deleted"));
    }

    #[test]
    fn the_name_of_a_service_cannot_dictate_a_command() {
        let status = ClusterStatus { has_leader: true, down_services: vec!["a; reboot".into()], ..Default::default() };
        assert_eq!(diagnose(&status, Timestamp::UNIX_EPOCH)[0].next, "To see why, run: tribune health SERVICE");
    }

    #[test]
    fn an_itemized_diagnosis_omits_no_subject() {
        let check = |node: &str, check_id: &str, service: &str| CriticalCheck {
            node: node.into(),
            check_id: check_id.into(),
            service: service.into(),
            ..CriticalCheck::default()
        };
        let mut critical_checks = vec![check("n0", "a", "web"), check("n1", "a", "web"), check("n1", "b", "db")];
        critical_checks.extend((0..7).map(|number| check(&format!("n{number}"), LIVENESS_CHECK, "")));
        let status = ClusterStatus { has_leader: true, critical_checks, ..ClusterStatus::default() };
        assert_eq!(subjects(&diagnose(&status, Timestamp::UNIX_EPOCH)), ["web", "n0"]);
        let problems = diagnose_each_subject(&status, Timestamp::UNIX_EPOCH);
        assert_eq!(subjects(&problems), ["web", "db", "n0", "n1", "n2", "n3", "n4", "n5", "n6"]);
        assert!(problems[3].next.contains("Also check db and 1 more") && !problems[4].next.contains("Also"));
    }
}
