//! What would go wrong in a switch, derived from the members, the agents' reports and Consul's state. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::Value;
use tribune_api::conversion_report::{ConversionOutcome, ConversionReport, NO_MESH, NO_PEERING};
use tribune_api::manual::manual_section;
use tribune_api::takeover::FindingSeverity::{self, Error, Note, Warning};
use tribune_api::takeover::{TakeoverFinding, TakeoverJob, TakeoverRisk};
use tribune_core::acl::{AclObject, BindType, DefaultPolicy};
use tribune_core::reconcile::SERVER_INSTANCE;
use tribune_core::state::{LIVENESS_CHECK, SnapshotRecord};
use tribune_core::{DatacenterName, FoldedName, State};
use tribune_snapshot::consul::ConsulOrigin;

use super::attempt::{AgentReports, PAUSE_MAX};
use crate::messages::{AgentReport, TakeoverMember};
use crate::names::{list_many_names, list_names};
use crate::registrations::{NodeRegistrations, RegistrationChanges};

/// The major and minor versions of the oldest and the newest Consul that the tests run against.
const OLDEST_TESTED: (u64, u64) = (1, 16);
const NEWEST_TESTED: (u64, u64) = (1, 21);

/// The first version of Consul that has templated policies.
const TEMPLATES_SINCE: (u64, u64) = (1, 17);

/// The first versions of Consul that have localities, and named ports.
const LOCALITIES_SINCE: (u64, u64) = (1, 17);
const NAMED_PORTS_SINCE: (u64, u64) = (1, 22);

/// Maximum number of findings that quote single agents. It applies to each risk, so that none hides another.
const QUOTES_MAX: usize = 20;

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

/// Fails if the job has found an error, or a risk that is not `accepted`.
pub(super) fn require_accepted(job: &TakeoverJob, accepted: &[TakeoverRisk]) -> Result<(), String> {
    if job.findings.iter().any(|finding| finding.severity == Error) {
        return Err("the errors above must be resolved first".to_owned());
    }
    let flags: Vec<_> =
        job.risks().into_iter().filter(|risk| !accepted.contains(risk)).map(TakeoverRisk::flag).collect();
    if flags.is_empty() {
        return Ok(());
    }
    Err(format!("resolve the warnings above, or add {} to accept them", flags.join(" ")))
}

/// Finds the members that cannot hold their requests.
pub(super) fn of_members(members: &[TakeoverMember]) -> impl Iterator<Item = TakeoverFinding> {
    let names = |is: fn(&TakeoverMember) -> bool| {
        members.iter().filter(|it| is(it)).map(|it| it.name.clone()).collect::<Vec<_>>()
    };
    let failed = "One that is only cut off would keep writing to the old registry. Make sure that they are down.";
    [
        about(
            Warning(TakeoverRisk::FailedAgents),
            "Tribune agents that have failed",
            &names(|it| !it.is_alive),
            failed,
        ),
        about(
            Error,
            "Tribune agents without takeover.http",
            &names(|it| !it.is_proxy),
            "Reset them, and join with -from-consul, or stop them.",
        ),
    ]
    .into_iter()
    .flatten()
}

pub(super) fn of_reports(reports: &AgentReports, missing: &[String]) -> Vec<TakeoverFinding> {
    let mut quotes: BTreeMap<FindingSeverity, Vec<TakeoverFinding>> = BTreeMap::new();
    for (node, report) in reports {
        let error = report.error.iter().map(|text| (Error, text));
        let warnings = report.warnings.iter().map(|(risk, text)| (Warning(*risk), text));
        for (severity, text) in error.chain(warnings) {
            let similar = quotes.entry(severity).or_default();
            if similar.len() < QUOTES_MAX {
                similar.push(finding(severity, format!("{node}: {text}")));
            }
        }
    }
    let silent = about(Error, "Agents that did not respond", missing, "Look at their logs.");
    silent.into_iter().chain(quotes.into_values().rev().flatten()).collect()
}

/// Returns whether Consul, from `/v1/agent/self`, is known to have ACLs disabled.
pub(super) fn lacks_acls(agent: &Value) -> bool {
    agent["DebugConfig"]["ACLsEnabled"] == false
}

/// Compares the default ACL policy of Consul, from `/v1/agent/self`, with Tribune's.
pub(super) fn of_default_policy(agent: &Value, own: DefaultPolicy) -> Option<TakeoverFinding> {
    // Later versions nest the setting.
    let sections = [&agent["DebugConfig"], &agent["DebugConfig"]["ACLResolverSettings"]];
    let theirs = sections.iter().find_map(|it| it["ACLDefaultPolicy"].as_str()).unwrap_or("unknown");
    let theirs = if lacks_acls(agent) { "allow" } else { theirs };
    let (severity, own) = match (theirs, own) {
        ("deny", DefaultPolicy::Allow) => (Error, "allow"),
        ("unknown", DefaultPolicy::Allow) => (Warning(TakeoverRisk::DefaultPolicy), "allow"),
        ("allow", DefaultPolicy::Deny) => (Warning(TakeoverRisk::DefaultPolicy), "deny"),
        _ => return None,
    };
    Some(finding(severity, format!("acl.default_policy is {theirs} in Consul, but {own} in Tribune.")))
}

/// Warns that servers with `auto_encrypt.allow_tls` do not sign with Consul's CA.
pub(super) fn of_https_issuer() -> TakeoverFinding {
    let text = "Client agents with auto_encrypt serve HTTPS with a CA of Tribune's, not with Consul's. Give their \
                clients the root of /v1/connect/ca/roots after the switch, or set tls.https.cert_file and key_file on \
                those agents.";
    finding(Warning(TakeoverRisk::HttpsIssuer), text)
}

/// Notes a version of Consul, from `/v1/agent/self`, that may be older or newer than any that was tested.
pub(super) fn of_version(agent: &Value) -> Option<TakeoverFinding> {
    let version = agent["Config"]["Version"].as_str().unwrap_or_default();
    let (subject, (major, minor)) = match release_of(agent) {
        Some(release) if release < OLDEST_TESTED => (format!("Consul {version} is older"), OLDEST_TESTED),
        Some(release) if release <= NEWEST_TESTED => return None,
        Some(_) => (format!("Consul {version} is newer"), NEWEST_TESTED),
        None => ("Consul's version is unknown, and may be newer".to_owned(), NEWEST_TESTED),
    };
    let advice = "Rehearse run and undo with a copy of your data.";
    Some(finding(Note, format!("{subject} than any that was tested ({major}.{minor}). {advice}")))
}

fn release_of(agent: &Value) -> Option<(u64, u64)> {
    let mut numbers = agent["Config"]["Version"].as_str()?.split('.').map_while(|number| number.parse::<u64>().ok());
    numbers.next().zip(numbers.next())
}

/// Names the nodes and instances with fields that Consul, from `/v1/agent/self`, may be too old for.
pub(super) fn of_newer_fields(agent: &Value, state: &State) -> impl Iterator<Item = TakeoverFinding> + use<> {
    let mut located = Vec::new();
    let mut with_named_ports = Vec::new();
    for record in state.records() {
        match record {
            SnapshotRecord::Node(node) if node.value.locality.is_some() => located.push(node.value.name.to_string()),
            SnapshotRecord::Instance(instance) => {
                let instance = instance.value;
                located.extend(instance.locality.as_ref().map(|_| instance.id.to_string()));
                with_named_ports.extend(instance.named_ports.first().map(|_| instance.id.to_string()));
            }
            _ => {}
        }
    }
    let mut findings = Vec::new();
    for (since, description, names) in [
        (LOCALITIES_SINCE, "Consul is too old for the locality of", located),
        (NAMED_PORTS_SINCE, "Consul is too old for the named ports of", with_named_ports),
    ] {
        if release_of(agent) < Some(since) {
            findings.extend(about(Note, description, &names, "The next run restores that."));
        }
    }
    findings.into_iter()
}

/// Names the objects that would lose permissions because Consul, from `/v1/agent/self`, may lack templated policies.
pub(super) fn of_templated_policies(agent: &Value, state: &State) -> Option<TakeoverFinding> {
    if release_of(agent) >= Some(TEMPLATES_SINCE) {
        return None;
    }
    let mut names = Vec::new();
    for object in state.acl().objects().filter(|object| !state.acl().is_of_setup(&object.value)) {
        match &object.value {
            AclObject::Token(token) if !token.grants.templated_policies.is_empty() => {
                names.push(format!("token {}", token.accessor.as_str()));
            }
            AclObject::Role(role) if !role.grants.templated_policies.is_empty() => {
                names.push(format!("role {}", role.name));
            }
            AclObject::BindingRule(rule) if rule.bind_type == BindType::TemplatedPolicy => {
                names.push(format!("binding rule {}", rule.id.as_str()));
            }
            _ => {}
        }
    }
    let advice = "Consul has them only since 1.17. Replace them with policies or identities first.";
    about(Warning(TakeoverRisk::SkippedRecords), "Templated policies would be lost by", &names, advice)
}

/// Reports the records that the other registry would not get.
pub(super) fn of_conversion(report: &ConversionReport) -> impl Iterator<Item = TakeoverFinding> {
    report.losses().map(|row| {
        let risk = match row.reason.as_str() {
            NO_MESH => TakeoverRisk::ServiceMesh,
            NO_PEERING => TakeoverRisk::Peerings,
            _ if row.outcome == ConversionOutcome::Rejected => TakeoverRisk::RejectedRecords,
            _ => TakeoverRisk::SkippedRecords,
        };
        finding(Warning(risk), format!("{} would be lost, as {}.", row.kind, row.explanation()))
    })
}

/// Reports what Consul would not do after `undo`.
pub(super) fn of_export(report: &ConversionReport) -> Vec<TakeoverFinding> {
    let mut findings = Vec::new();
    for row in report.losses() {
        let text = format!("{} would stop working, as {}.", row.kind, row.explanation());
        findings.push(finding(Warning(TakeoverRisk::SkippedRecords), text));
    }
    let text = "While Consul is in charge, Tribune saves no backups, and records no history, callers or use of tokens.";
    findings.push(finding(Note, text));
    findings
}

/// Names the `oidc` auth methods of `own` whose names Consul has given to others since an `undo`.
pub(super) fn of_replaced_methods(own: &State, archived: &State) -> Option<TakeoverFinding> {
    let mut names = Vec::new();
    for object in own.acl().auth_methods() {
        if let AclObject::AuthMethod(method) = &object.value
            && method.is_oidc()
            && archived.acl().auth_method(&method.name).is_some()
        {
            names.push(method.name.to_string());
        }
    }
    let advice = "Consul's would replace them. To keep them and their binding rules, rename Consul's.";
    about(Warning(TakeoverRisk::SkippedRecords), "Auth methods of the type oidc that Consul also has", &names, advice)
}

/// Explains what the end of the peerings means for clients, and names the prepared queries that use a peer.
pub(super) fn of_peer_lookups(report: &ConversionReport, records: &[SnapshotRecord]) -> Option<TakeoverFinding> {
    if !report.has_peerings() {
        return None;
    }
    let mut queries = Vec::new();
    for record in records {
        let SnapshotRecord::Query(stored) = record else { continue };
        let query = &stored.value;
        let name = if query.name.is_empty() { query.id.as_str() } else { query.name.as_str() };
        queries.extend(query.service.peers().map(|peer| format!("{name} ({peer})")));
    }

    let mut text = format!(
        "Lookups with ?peer= or .peer.consul fail until the peer has joined as a datacenter of that name, or is in \
         takeover.datacenter. See {}.",
        manual_section("Migrate a peered pair")
    );
    if !queries.is_empty() {
        text.push_str(&format!(
            " Prepared queries that skip a peer until it has joined: {}.",
            list_many_names(&queries)
        ));
    }
    Some(finding(Warning(TakeoverRisk::Peerings), text))
}

/// Reports the agents that Consul does not know, and the records that Tribune would not import.
pub(super) fn of_archive(origin: &ConsulOrigin, members: &[TakeoverMember]) -> Vec<TakeoverFinding> {
    let proxies: BTreeSet<_> = members.iter().filter(|it| it.is_proxy).map(|it| FoldedName::new(&it.name)).collect();
    let agents: BTreeSet<_> = origin.agents.iter().map(|(name, _)| name.folded()).collect();
    let extra = about(
        Warning(TakeoverRisk::ExtraAgents),
        "Tribune agents that are not in Consul's catalog",
        &proxies.difference(&agents).map(FoldedName::to_string).collect::<Vec<_>>(),
        "Give both agents of a host the same node_name.",
    );
    extra.into_iter().chain(of_conversion(&origin.report)).collect()
}

/// Predicts the pause of a switch from the time that a snapshot has taken, which is about three quarters of it.
pub(super) fn of_expected_pause(snapshot_time: Duration) -> TakeoverFinding {
    let pause = snapshot_time * 4 / 3;
    let verdict = if pause < PAUSE_MAX {
        "That is within"
    } else {
        "Delete data or migrate with downtime, because run fails if the pause exceeds"
    };
    let seconds = pause.as_secs_f32().max(0.1);
    let limit = PAUSE_MAX.as_secs();
    finding(Note, format!("A switch would hold writes for about {seconds:.1} s. {verdict} the limit of {limit} s."))
}

/// Compares what each agent has registered with what Consul's catalog has for its node. The agent's version prevails
/// after a switch, so these are the differences that clients would see.
pub(super) fn compare_registrations(records: &[SnapshotRecord], reports: &AgentReports) -> RegistrationChanges {
    let reports = successful_reports(reports);
    let mut catalog: BTreeMap<_, _> = reports.keys().map(|node| (node.clone(), NodeRegistrations::default())).collect();
    let mut node = None;
    for record in records {
        if let SnapshotRecord::Node(next) = record {
            node = catalog.get_mut(&next.value.name.folded());
        }
        match (record, &mut node) {
            (SnapshotRecord::Instance(it), Some(node)) if it.value.id.as_str() != SERVER_INSTANCE => {
                node.instances.push(it.value.clone());
            }
            (SnapshotRecord::Check(it), Some(node)) if it.value.id.as_str() != LIVENESS_CHECK => {
                node.checks.push(it.value.clone());
            }
            _ => {}
        }
    }

    let mut changes = RegistrationChanges::default();
    for (node, report) in &reports {
        changes.add(node.as_str(), &catalog[node], &report.registrations);
    }
    changes
}

/// Reports `changes`, and the agents that would register as another node.
pub(super) fn of_registrations(
    origin: &ConsulOrigin,
    reports: &AgentReports,
    changes: &RegistrationChanges,
) -> Vec<TakeoverFinding> {
    let reports = successful_reports(reports);
    let has_other_id = |(name, id): &&(tribune_core::NodeName, String)| {
        reports.get(&name.folded()).is_some_and(|it| it.node_id != *id)
    };
    let renamed: Vec<_> = origin.agents.iter().filter(has_other_id).map(|(name, _)| name.to_string()).collect();
    let advice = "Check takeover.data_dir, and start them with an empty data_dir.";
    let renamed = about(Error, "Agents whose node ID differs from Consul's", &renamed, advice);
    renamed.into_iter().chain(changes.warnings().map(|(risk, text)| finding(Warning(risk), text))).collect()
}

fn successful_reports(reports: &AgentReports) -> BTreeMap<FoldedName, &AgentReport> {
    let successful = reports.iter().filter(|(_, report)| report.error.is_none());
    successful.map(|(node, report)| (FoldedName::new(node), &**report)).collect()
}

/// Notes that local tokens gain access to the `others`, if there are any of both.
pub(super) fn of_local_tokens(others: &[String], archived: &State) -> Option<TakeoverFinding> {
    let is_local = |object: &AclObject| matches!(object, AclObject::Token(token) if token.is_local);
    if !archived.acl().objects().any(|object| is_local(&object.value)) {
        return None;
    }
    let advice = "Consul treats a local token as anonymous there. Once they run Tribune, it reads the nodes and \
                  services that its own rules allow. To prevent that, limit its policies to this datacenter.";
    about(Note, "Datacenters in which local tokens will discover services", others, advice)
}

/// Explains the effect on the other datacenters of Consul's federation. `listed` are those that stay reachable.
pub(super) fn of_federation(
    others: &[String],
    listed: &[DatacenterName],
    records: &[SnapshotRecord],
) -> Vec<TakeoverFinding> {
    let unlisted: Vec<_> =
        others.iter().filter(|name| !listed.iter().any(|it| it.as_str() == *name)).cloned().collect();
    let failing_over = records.iter().filter_map(|record| match record {
        SnapshotRecord::Query(query) if query.value.service.fails_over() => Some(query.value.name.to_string()),
        _ => None,
    });
    // Without another datacenter, a failover has no target that it could lose.
    let failing_over: Vec<_> = if others.is_empty() { Vec::new() } else { failing_over.collect() };
    let one_way = "While they run Consul, they query the idle Consul here. Keep it running until finish succeeds.";
    let unreachable =
        "They may have switched without a link to this one. Join them, or list them in takeover.datacenter.";
    let findings = [
        about(Note, "Other datacenters", others, one_way),
        about(
            Warning(TakeoverRisk::UnreachableDatacenters),
            "Datacenters that could no longer be queried",
            &unlisted,
            unreachable,
        ),
        about(Note, "Prepared queries with failover", &failing_over, "They skip the datacenters that run Consul."),
    ];
    findings.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tribune_core::acl::{AclChange, AclId, AclToken, Grants, TokenSecret};
    use tribune_core::{Command, Index, Timestamp};
    use tribune_snapshot::consul::ConsulAclLists;

    use super::*;
    use crate::messages::AgentReport;

    #[test]
    fn accepting_a_frequent_warning_accepts_no_other() {
        let report = |risk| AgentReport { warnings: vec![(risk, "text".to_owned())], ..AgentReport::default() };
        let mut reports = AgentReports::new();
        for number in 0..=QUOTES_MAX {
            reports.insert(format!("a{number}"), report(TakeoverRisk::Watches).into());
        }
        reports.insert("z".to_owned(), report(TakeoverRisk::AgentToken).into());
        let mut job = TakeoverJob { findings: of_reports(&reports, &[]), ..TakeoverJob::default() };
        let both = [TakeoverRisk::Watches, TakeoverRisk::AgentToken];
        assert!(require_accepted(&job, &both[..1]).unwrap_err().contains("add -accept=agent-token to"));
        assert_eq!(require_accepted(&job, &both), Ok(()));

        job.findings.push(finding(Error, "text"));
        assert!(require_accepted(&job, &both).is_err());
    }

    #[test]
    fn local_tokens_are_noted_only_in_a_federation() {
        for is_local in [false, true] {
            let token = AclToken {
                accessor: AclId::new("00000001-0000-4000-8000-000000000000").unwrap(),
                secret: TokenSecret::new("secret").into(),
                description: String::new(),
                roles: Vec::new(),
                grants: Grants::default(),
                is_local,
                auth_method: None,
                created: Timestamp(0),
                expires: None,
                origin: Default::default(),
            };
            let change = AclChange::Copy { put: vec![AclObject::Token(token)], removed: Vec::new() };
            let mut state = State::default();
            state.apply(Index(1), &Command::Acl(Box::new(change)));
            let noted = of_local_tokens(&["dc2".to_owned()], &state);
            assert_eq!(noted.is_some_and(|finding| finding.text.contains("dc2")), is_local);
            assert!(of_local_tokens(&[], &state).is_none());
        }
    }

    #[test]
    fn templated_policies_are_a_loss_only_for_an_old_consul() {
        let tokens = vec![json!({
            "AccessorID": "00000001-0000-4000-8000-000000000000",
            "SecretID": "secret",
            "TemplatedPolicies": [{"TemplateName": "builtin/dns"}],
        })];
        let converted = ConsulAclLists { tokens, ..ConsulAclLists::default() }.convert().unwrap();
        let put = converted.objects.iter().map(|object| object.value.clone()).collect();
        let mut state = State::default();
        state.apply(Index(1), &Command::Acl(Box::new(AclChange::Copy { put, removed: Vec::new() })));

        let agent = |version: &str| json!({"Config": {"Version": version}});
        assert!(of_templated_policies(&agent("1.16.4"), &state).unwrap().text.contains("token 00000001"));
        assert!(of_templated_policies(&agent("1.21.4"), &state).is_none());
        assert!(of_templated_policies(&agent("1.16.4"), &State::default()).is_none());
    }

    #[test]
    fn a_version_of_consul_that_was_not_tested_is_named() {
        let text = |version| of_version(&json!({"Config": {"Version": version}})).map(|finding| finding.text);
        assert_eq!([text("1.16.4"), text("1.21.4")], [None, None]);
        assert!(text("1.8.7").unwrap().starts_with("Consul 1.8.7 is older"));
        for version in ["1.22.0+ent", "1.100.1", "2.0.0"] {
            assert!(text(version).unwrap().starts_with(&format!("Consul {version} is newer")));
        }
        assert!(text("").unwrap().contains("unknown"));
    }
}
