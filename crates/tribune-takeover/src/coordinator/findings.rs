//! What would go wrong in a switch, derived from the members, the agents' reports and Consul's state. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use tribune_api::snapshot::consul::ConsulOrigin;
use tribune_api::takeover::FindingSeverity::{self, Error, Note, Warning};
use tribune_api::takeover::TakeoverFinding;
use tribune_core::acl::DefaultPolicy;
use tribune_core::reconcile::SERVER_INSTANCE;
use tribune_core::state::{LIVENESS_CHECK, SnapshotRecord};
use tribune_core::{DatacenterName, FoldedName};

use super::attempt::AgentReports;
use crate::messages::TakeoverMember;

/// Maximum number of names in one finding.
const NAMES_MAX: usize = 10;

/// Maximum number of findings that quote single agents.
const QUOTES_MAX: usize = 20;

pub(super) fn list_names(names: &[String]) -> String {
    let more = names.len().checked_sub(NAMES_MAX).filter(|more| *more > 0).map(|more| format!(" and {more} more"));
    names[..names.len().min(NAMES_MAX)].join(", ") + &more.unwrap_or_default()
}

pub(super) fn finding(severity: FindingSeverity, text: impl Into<String>) -> TakeoverFinding {
    TakeoverFinding { severity, text: text.into() }
}

/// Returns a finding about `names`, if there are any.
pub(super) fn about(
    severity: FindingSeverity,
    description: &str,
    names: &[String],
    advice: &str,
) -> Option<TakeoverFinding> {
    (!names.is_empty()).then(|| finding(severity, format!("{description}: {}. {advice}", list_names(names))))
}

/// Finds the members that cannot hold their requests.
pub(super) fn of_members(members: &[TakeoverMember]) -> impl Iterator<Item = TakeoverFinding> {
    let names = |is: fn(&TakeoverMember) -> bool| {
        members.iter().filter(|it| is(it)).map(|it| it.name.clone()).collect::<Vec<_>>()
    };
    let failed = "One that is only cut off would keep writing to the old registry. Make sure that they are down.";
    [
        about(Warning, "Tribune agents that have failed", &names(|it| !it.is_alive), failed),
        about(Error, "Tribune agents without takeover.http", &names(|it| !it.is_proxy), "Add it, or stop them."),
    ]
    .into_iter()
    .flatten()
}

pub(super) fn of_reports(reports: &AgentReports, missing: &[String]) -> Vec<TakeoverFinding> {
    let errors =
        reports.iter().filter_map(|(node, it)| Some(finding(Error, format!("{node}: {}", it.error.as_ref()?))));
    let warnings = reports
        .iter()
        .flat_map(|(node, it)| it.warnings.iter().map(move |text| finding(Warning, format!("{node}: {text}"))));
    let silent = about(Error, "Agents that did not respond", missing, "Look at their logs.");
    silent.into_iter().chain(errors.chain(warnings).take(QUOTES_MAX)).collect()
}

/// Finds the Consul agents that would not get their registrations back.
pub(super) fn of_handback(origin: &ConsulOrigin, members: &[TakeoverMember]) -> Option<TakeoverFinding> {
    let proxies: BTreeSet<_> = members.iter().map(|it| FoldedName::new(&it.name)).collect();
    let absent = origin.agents.iter().filter(|(name, _)| !proxies.contains(&name.folded()));
    let absent: Vec<_> = absent.map(|(name, _)| name.to_string()).collect();
    about(Warning, "Consul members without a Tribune proxy", &absent, "They would return to their old registrations.")
}

/// Compares the default ACL policy of Consul, from `/v1/agent/self`, with Tribune's.
pub(super) fn of_default_policy(agent: &Value, own: DefaultPolicy) -> Option<TakeoverFinding> {
    // Later versions nest the setting.
    let sections = [&agent["DebugConfig"], &agent["DebugConfig"]["ACLResolverSettings"]];
    let theirs = sections.iter().find_map(|it| it["ACLDefaultPolicy"].as_str()).unwrap_or("unknown");
    let (severity, own) = match (theirs, own) {
        ("deny", DefaultPolicy::Allow) => (Error, "allow"),
        ("unknown", DefaultPolicy::Allow) => (Warning, "allow"),
        ("allow", DefaultPolicy::Deny) => (Warning, "deny"),
        _ => return None,
    };
    Some(finding(severity, format!("acl.default_policy is {theirs} in Consul, but {own} in Tribune.")))
}

/// Compares Consul's members with Tribune's, and reports the records that Tribune does not accept.
pub(super) fn of_archive(origin: &ConsulOrigin, members: &[TakeoverMember]) -> Vec<TakeoverFinding> {
    let proxies: BTreeSet<_> = members.iter().filter(|it| it.is_proxy).map(|it| FoldedName::new(&it.name)).collect();
    let agents: BTreeSet<_> = origin.agents.iter().map(|(name, _)| name.folded()).collect();
    let names = |of: &BTreeSet<_>, without| of.difference(without).map(FoldedName::to_string).collect::<Vec<_>>();
    let bypass =
        "Their clients would stay on Consul, and their nodes would leave the catalog after restored_node_timeout.";
    let rejected = origin
        .report
        .rejected()
        .map(|row| finding(Warning, format!("{} would be lost, as {}.", row.kind, row.explanation())));
    let members = [
        about(Warning, "Consul members without a Tribune proxy", &names(&agents, &proxies), bypass),
        about(
            Warning,
            "Tribune agents that are not in Consul's catalog",
            &names(&proxies, &agents),
            "Give both agents of a host the same node_name.",
        ),
    ];
    members.into_iter().flatten().chain(rejected).collect()
}

/// Compares what each agent has registered with what Consul's catalog has for its node. The agent's version prevails
/// after a switch, so these are the differences that clients would see.
pub(super) fn of_registrations(
    origin: &ConsulOrigin,
    records: &[SnapshotRecord],
    reports: &AgentReports,
) -> Vec<TakeoverFinding> {
    let reports: BTreeMap<_, _> =
        reports.iter().filter(|(_, it)| it.error.is_none()).map(|(node, it)| (FoldedName::new(node), it)).collect();
    let mut instances = BTreeMap::new();
    let mut checks = BTreeMap::new();
    for (node, report) in &reports {
        instances.extend(report.instances.iter().map(|(id, name, port)| ((node, id.folded()), (name, *port))));
        checks.extend(report.checks.iter().map(|(id, status)| ((node, id.folded()), *status)));
    }

    let mut lost = Vec::new();
    let mut changed = Vec::new();
    let mut node = None;
    for record in records {
        match (record, node) {
            (SnapshotRecord::Node(next), _) => {
                node = reports.get_key_value(&next.value.name.folded()).map(|(name, _)| name)
            }
            (SnapshotRecord::Instance(it), Some(node)) if it.value.id.as_str() != SERVER_INSTANCE => {
                match instances.remove(&(node, it.value.id.folded())) {
                    None => lost.push(format!("instance {} on {node}", it.value.id)),
                    Some(own) if own == (&it.value.name, it.value.port) => {}
                    Some((name, port)) => {
                        changed.push(format!("instance {} on {node} (to {name}, port {port})", it.value.id))
                    }
                }
            }
            (SnapshotRecord::Check(it), Some(node)) if it.value.id.as_str() != LIVENESS_CHECK => {
                match checks.remove(&(node, it.value.id.folded())) {
                    None => lost.push(format!("check {} on {node}", it.value.id)),
                    Some(own) if own == it.value.status => {}
                    Some(own) => {
                        changed.push(format!("check {} on {node} ({} to {own})", it.value.id, it.value.status))
                    }
                }
            }
            _ => {}
        }
    }

    let added: Vec<_> = instances.into_keys().map(|(node, id)| format!("instance {id} on {node}")).collect();
    let has_other_id = |(name, id): &&(tribune_core::NodeName, String)| {
        reports.get(&name.folded()).is_some_and(|it| it.node_id != *id)
    };
    let renamed: Vec<_> = origin.agents.iter().filter(has_other_id).map(|(name, _)| name.to_string()).collect();
    let findings = [
        about(
            Error,
            "Agents whose node ID differs from Consul's",
            &renamed,
            "Check takeover.data_dir, and start them with an empty data_dir.",
        ),
        about(Warning, "Would be deregistered", &lost, "Give Tribune's agent the same service files as Consul's."),
        about(
            Warning,
            "Would change",
            &changed,
            "Unless they are flapping, compare the configuration of the two agents.",
        ),
        about(Note, "Would be added", &added, "Their agents have them, but Consul's catalog does not."),
    ];
    findings.into_iter().flatten().collect()
}

/// Explains the effect on the other datacenters of Consul's federation. `listed` are those in `takeover.datacenter`.
pub(super) fn of_federation(
    others: &[String],
    listed: &[DatacenterName],
    records: &[SnapshotRecord],
) -> Vec<TakeoverFinding> {
    let unlisted: Vec<_> =
        others.iter().filter(|name| !listed.iter().any(|it| it.as_str() == *name)).cloned().collect();
    let failing_over = records.iter().filter(|_| !others.is_empty()).filter_map(|record| match record {
        SnapshotRecord::Query(query) if query.value.service.fails_over() => Some(query.value.name.to_string()),
        _ => None,
    });
    let one_way = "While they run Consul, they cannot query this datacenter (they see Consul's last state until it is \
                   stopped), and ACL changes are not replicated in either direction.";
    let unreachable = "Unless they run Tribune and are joined, list them in takeover.datacenter on the servers.";
    let findings = [
        about(Note, "Other datacenters", others, one_way),
        about(Warning, "Datacenters that could no longer be queried", &unlisted, unreachable),
        about(
            Note,
            "Prepared queries with failover",
            &failing_over.collect::<Vec<_>>(),
            "They skip the datacenters that run Consul.",
        ),
    ];
    findings.into_iter().flatten().collect()
}
