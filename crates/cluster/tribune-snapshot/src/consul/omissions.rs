//! Names what stops working in Consul although an export has the record, or the record is a mere setting of Tribune.
//!
//! A site that uses none of these features gets no row, because each is a warning that `undo` must be told to accept.

use tribune_api::conversion_report::ConversionOutcome::{Converted, Skipped};
use tribune_api::conversion_report::{ConversionReport, EXTERNAL_CHECKS};
use tribune_core::acl::{AclObject, PolicyTemplate};
use tribune_core::check::probed_external_checks;
use tribune_core::config_entry::{ConfigContent, ConfigEntry};
use tribune_core::ephemeral::is_ephemeral;
use tribune_core::federation::{DatacenterEntry, Restrictions};
use tribune_core::instance_rank::{DEFAULT_PRIORITY, instance_priority};
use tribune_core::kv_replication::KvReplicationRecord;
use tribune_core::{Authority, CheckKind, Session, State};

pub(super) fn note_catalog(report: &mut ConversionReport, state: &State) {
    for (node, check) in probed_external_checks(state) {
        let reason = "Consul does not run them, so a dead service stays in its DNS";
        report.note(EXTERNAL_CHECKS, Skipped, reason, &format!("{check} on {node}"));
    }

    let everything = Authority::unrestricted();
    for node in state.view(&everything).nodes() {
        let on_node = |id: &str| format!("{id} on {}", node.name());
        for instance in node.instances().map(|it| &it.service.value) {
            if is_ephemeral(instance) {
                let reason = "Consul does not serve Nacos, and its agents remove them";
                report.note("Ephemeral instances", Skipped, reason, &on_node(instance.id.as_str()));
            }
            if instance_priority(instance) != DEFAULT_PRIORITY {
                let reason = "Consul answers with all healthy instances, also standbys";
                report.note("Priorities of instances", Skipped, reason, &on_node(instance.id.as_str()));
            }
        }
        for check in node.checks().map(|it| &it.check.value) {
            if check.kind == CheckKind::Host.as_str() {
                let reason = "Consul's agents remove them, and end the sessions that depend on them";
                report.note("Host checks", Skipped, reason, &on_node(check.id.as_str()));
            }
        }
    }
}

pub(super) fn note_session(report: &mut ConversionReport, session: &Session) {
    if session.is_remote {
        let caveat = "they keep their locks, but Consul creates no new ones";
        report.note("Sessions of other datacenters", Converted, caveat, &session.name);
    }
}

pub(super) fn note_acl_object(report: &mut ConversionReport, object: &AclObject) {
    let (name, grants) = match object {
        AclObject::Token(token) => (token.accessor.as_str(), &token.grants),
        AclObject::Role(role) => (role.name.as_str(), &role.grants),
        AclObject::Policy(_)
        | AclObject::AuthMethod(_)
        | AclObject::BindingRule(_)
        | AclObject::Admission(_)
        | AclObject::Invitation(_) => return,
    };
    if grants.templated_policies.iter().any(|policy| policy.template == PolicyTemplate::Metrics) {
        report.note("Grants of builtin/metrics", Skipped, "Consul has no such template", name);
    }
}

pub(super) fn note_config_entry(report: &mut ConversionReport, entry: &ConfigEntry) {
    let (kind, reason) = match entry.content {
        ConfigContent::ServiceTraffic(_) => {
            ("Traffic rules", "Consul has none, and answers with all healthy instances, also standbys")
        }
        ConfigContent::SamenessGroup(_) => {
            ("Sameness groups", "Consul fails over to other datacenters only in prepared queries that list them")
        }
        ConfigContent::ExportedServices(_) => ("Exported services", "Consul exports only to peers"),
    };
    report.note(kind, Skipped, reason, &entry.name);
}

pub(super) fn note_key_replication(report: &mut ConversionReport, record: &KvReplicationRecord) {
    match record {
        KvReplicationRecord::Grant(grant) => {
            let reason = "their copies keep the old keys, because Consul does not replicate";
            report.note("Shared prefixes", Skipped, reason, &format!("{} (to {})", grant.prefix, grant.to));
        }
        KvReplicationRecord::Copy(copy) if copy.session_keys.is_empty() => {
            let reason = "Consul does not update their keys, and accepts writes to them";
            let name = format!("{} (from {})", copy.subscription.prefix, copy.subscription.source);
            report.note("Replicated prefixes", Skipped, reason, &name);
        }
        // These are further parts of a grant or a copy.
        KvReplicationRecord::Origin(_) | KvReplicationRecord::Copy(_) | KvReplicationRecord::Staged(..) => {}
    }
}

pub(super) fn note_datacenter(report: &mut ConversionReport, entry: &DatacenterEntry) {
    if entry.is_removed {
        let reason = "Consul lets any datacenter join that has its keys and certificates";
        report.note("Removals of datacenters", Skipped, reason, entry.name.as_str());
    } else if entry.drain.is_drained() {
        report.note("Drains", Skipped, "Consul sends clients to a drained datacenter", entry.name.as_str());
    }
}

pub(super) fn note_restrictions(report: &mut ConversionReport, restrictions: &Restrictions) {
    for pattern in restrictions.patterns() {
        report.note("Restrictions", Skipped, "Consul trusts all datacenters of its federation", pattern);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tribune_core::acl::CredentialOrigin;
    use tribune_core::federation::DrainStatement;
    use tribune_core::kv_replication::{KvGrant, KvOrigin, KvReplicationChange, KvSubscription};
    use tribune_core::state::SnapshotRecord;
    use tribune_core::{Command, DatacenterName, Index, KvKey, Timestamp};

    use super::*;
    use crate::consul::tests::{ARCHIVE, from_json, import};
    use crate::consul::{ForeignRecords, export_archive};
    use crate::read_archive;

    fn losses(state: &State) -> Vec<String> {
        let report = export_archive(state, "dc1", &ForeignRecords::default(), Timestamp(0)).unwrap().report;
        report.losses().map(|row| format!("{}: {}", row.kind, row.examples.join(", "))).collect()
    }

    fn losses_of_catalog(registrations: &[Value]) -> Vec<String> {
        let records: Vec<_> = registrations.iter().map(|registration| (0, registration.clone())).collect();
        losses(&import(&from_json(&records)).unwrap().0)
    }

    #[test]
    fn an_export_names_the_instances_and_checks_that_consul_treats_differently() {
        let external = json!({
            "Node": "db", "NodeMeta": {"external-node": "true"},
            "Check": {"CheckID": "tcp", "Definition": {"TCP": "192.0.2.1:5432"}},
        });
        let with_meta =
            |key: &str, value| json!({"Node": "n", "Service": {"ID": "a", "Service": "a", "Meta": {key: value}}});
        let esm = json!({"Node": "n", "Service": {"ID": "esm", "Service": "consul-esm"}});
        for (registrations, expected) in [
            (vec![external.clone()], "Probes of external services: tcp on db"),
            (vec![external, esm], ""),
            (vec![json!({"Node": "n", "Check": {"CheckID": "disk", "Type": "host"}})], "Host checks: disk on n"),
            (vec![with_meta("nacos-ephemeral", "true")], "Ephemeral instances: a on n"),
            (vec![with_meta("tribune-priority", "2")], "Priorities of instances: a on n"),
            (vec![with_meta("tribune-priority", "1")], ""),
        ] {
            assert_eq!(losses_of_catalog(&registrations).concat(), expected);
        }
    }

    #[test]
    fn an_export_names_replicated_prefixes_drains_and_restrictions() {
        let other = DatacenterName::new("dc2").unwrap();
        let prefix = KvKey::new("theirs/").unwrap();
        let subscription = KvSubscription { prefix, source: other.clone(), origin: KvOrigin(1), bytes_max: 1024 };
        let grant = KvGrant { prefix: KvKey::new("ours/").unwrap(), to: other.clone() };
        let mut state = State::default();
        let add = KvReplicationChange::Add { subscription, may_replace: false };
        state.apply(Index(1), &Command::KvReplication(Box::new(add)));
        state.apply(Index(2), &Command::KvReplication(Box::new(KvReplicationChange::Allow(grant, KvOrigin(2)))));

        let drain: DrainStatement = serde_json::from_value(json!(1)).unwrap();
        let drained = SnapshotRecord::Datacenter(Box::new(DatacenterEntry { drain, ..DatacenterEntry::new(other) }));
        let mut restrictions = Restrictions::default();
        restrictions.set(&"edge-*".into(), true);
        let state = State::from_records(state.records().chain([drained, SnapshotRecord::Restrictions(restrictions)]));
        let expected = [
            "Shared prefixes: ours/ (to dc2)",
            "Replicated prefixes: theirs/ (from dc2)",
            "Drains: dc2",
            "Restrictions: edge-*",
        ];
        assert_eq!(losses(&state.unwrap()), expected);
    }

    #[test]
    fn oidc_methods_metrics_grants_and_origins_outlast_a_stay_in_consul() {
        let mut records = read_archive(ARCHIVE).unwrap().records;
        for record in &mut records {
            let SnapshotRecord::Acl(object) = record else { continue };
            object.value.replace_origin(CredentialOrigin::root("a person"));
            match &mut object.value {
                AclObject::AuthMethod(method) => method.kind = "oidc".into(),
                AclObject::Token(token) => token.auth_method = None,
                AclObject::Role(role) => role.grants.templated_policies.push(tribune_core::acl::TemplatedPolicy {
                    template: PolicyTemplate::Metrics,
                    name: Default::default(),
                    datacenters: Vec::new(),
                }),
                _ => {}
            }
        }
        let before = State::from_records(records).unwrap();
        assert!(losses(&before).iter().any(|loss| loss.starts_with("Grants of builtin/metrics")));

        let export = export_archive(&before, "dc1", &ForeignRecords::default(), Timestamp(0)).unwrap();
        let mut records = read_archive(export.archive.as_slice()).unwrap().records;
        before.complete_import(&mut records);
        let objects = |state: &State| state.acl().objects().map(|it| it.value.clone()).collect::<Vec<_>>();
        assert_eq!(objects(&State::from_records(records).unwrap()), objects(&before));
    }
}
