//! Tests with the archives that `testdata/README.md` describes, and with handwritten records.

use serde_json::{Value, json};
use tribune_api::config_entry::ConfigEntryDocument;
use tribune_api::conversion_report::ConversionReport;
use tribune_core::acl::{
    AclChange, AclId, AclObject, EnrolledHost, HostChange, HostCredential, Invitation, InvitedRole, SecretHash,
    TokenSecret,
};
use tribune_core::config_entry::ConfigChange;
use tribune_core::state::SnapshotRecord;
use tribune_core::{
    Authority, Command, DatacenterName, Index, KvChange, KvEntry, KvKey, Session, SessionChange, SessionId, State,
    Timestamp,
};

use super::value::{ConsulValue, record};
use super::*;
use crate::tests::{packed, summed, unpacked};
use crate::{ArchiveError, read_archive};

pub(super) const ARCHIVE: &[u8] = include_bytes!("../../testdata/consul-1.21.4/full.snap");
const OLDER_ARCHIVE: &[u8] = include_bytes!("../../testdata/consul-1.16.4/full.snap");

/// Returns an archive with this `state.bin`.
pub(super) fn with_state(state: &[u8]) -> Vec<u8> {
    let meta = ("meta.json".to_owned(), br#"{"Version":1,"Index":1000}"#.to_vec());
    packed(&summed(vec![meta, ("state.bin".to_owned(), state.to_vec())]))
}

fn encode<'a>(records: impl IntoIterator<Item = (u8, ConsulValue<'a>)>) -> Vec<u8> {
    let mut state = [STATE_PREFIX, &[1]].concat();
    for (record_type, value) in records {
        state.push(record_type);
        msgpack::encode(&value, &mut state);
    }
    state
}

pub(super) fn from_json(records: &[(u8, Value)]) -> Vec<u8> {
    with_state(&encode(records.iter().map(|(record_type, json)| (*record_type, json.clone().into()))))
}

pub(super) fn import(archive: &[u8]) -> Result<(State, ConversionReport), ArchiveError> {
    let contents = read_archive(archive)?;
    let report = contents.consul.map(|origin| origin.report).unwrap_or_default();
    Ok((State::from_records(contents.records).unwrap(), report))
}

fn summary(report: &ConversionReport) -> Vec<String> {
    report.rows.iter().map(|row| format!("{} {} {:?}", row.count, row.kind, row.outcome)).collect()
}

fn entry(state: &State, key: &str) -> KvEntry {
    state.view(&Authority::unrestricted()).kv_entry(&KvKey::new(key).unwrap()).unwrap().value.clone()
}

/// The record type that has the key of Consul's own CA.
const CA_PROVIDER_STATE: u8 = 14;

#[test]
fn every_record_of_consul_is_imported_or_reported() {
    for (archive, checks, tokens, rules) in [(OLDER_ARCHIVE, 14, 10, 3), (ARCHIVE, 15, 12, 4)] {
        let (state, report) = import(archive).unwrap();
        let expected = format!(
            "2 Nodes, 5 Service instances, {checks} Checks, 10 Keys, 4 Sessions, 4 Locks, 2 Prepared queries, \
             1 Coordinates, 1 Autopilot settings, 6 ACL policies, 1 ACL roles, {tokens} ACL tokens, 2 Auth methods, \
             {rules} Binding rules, 1 Prepared queries"
        );
        let rows = summary(&report);
        let converted: Vec<_> = rows.iter().filter_map(|row| row.strip_suffix(" Converted")).collect();
        assert_eq!(converted.join(", "), expected);
        assert_eq!(report.rejected().count(), 0);
        for kind in ["Peerings", "Imported services", "Exported services"] {
            assert!(report.losses().any(|row| row.kind == kind), "{kind}: {rows:?}");
        }
        assert!(!format!("{report:?}").contains("00000000-aaaa"), "a report has no secrets");
        assert!(state.acl().bootstrapped() > Index(0));
    }
}

#[test]
fn a_consul_with_default_settings_loses_nothing() {
    let older: &[u8] = include_bytes!("../../testdata/consul-1.16.4/fresh.snap");
    let newer: &[u8] = include_bytes!("../../testdata/consul-1.21.4/fresh.snap");
    for archive in [older, newer] {
        let (_, report) = import(archive).unwrap();
        assert_eq!(report.losses().count(), 0, "{report:?}");
    }
}

#[test]
fn export_round_trips_and_keeps_consul_only_records() {
    let proxy = json!({"ID": "p", "Service": "p", "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "a"}});
    let unusual = with_state(&encode([
        (0, ConsulValue::from(json!({"Node": "n", "Service": proxy}))),
        (2, record! {"Key": "a", "Flags": u64::MAX}),
        (2, record! {"Key": ConsulValue::Bytes(b"a\xffb".to_vec().into())}),
    ]));
    let (state, report) = import(&unusual).unwrap();
    assert_eq!(entry(&state, "a").flags, u64::MAX);
    assert_eq!(report.rejected().next().unwrap().examples, ["a\\xffb (not valid UTF-8)"]);
    for archive in [OLDER_ARCHIVE, ARCHIVE, unusual.as_slice()] {
        check_round_trip(archive);
    }
}

fn check_round_trip(archive: &[u8]) {
    let (state, report) = import(archive).unwrap();
    let foreign = ForeignRecords::read(archive, &state).unwrap();
    let export = export_archive(&state, "dc1", &foreign, Timestamp(0)).unwrap();
    let (again, second_report) = import(&export.archive).unwrap();

    // An export has a higher index, which is all that the leasing record holds.
    let records = |state: &State| {
        let data = state.records().filter(|record| !matches!(record, SnapshotRecord::Leasing { .. }));
        data.map(|record| record.rebased_to(Index(500))).collect::<Vec<_>>()
    };
    assert_eq!(records(&again), records(&state));
    let ca_keys = |archive: &[u8]| {
        let mut encoded = Vec::new();
        crate::read::read_files(archive, &mut |records| {
            stream::read_records(records, &mut |record| {
                if record.record_type == CA_PROVIDER_STATE {
                    encoded.push(record.encoded.to_vec());
                }
                Ok(())
            })
        })
        .unwrap();
        encoded
    };
    assert_eq!(ca_keys(&export.archive), ca_keys(archive));

    let mut expected = summary(&report);
    expected.retain(|row| !row.contains("Consul servers"));
    let sorted = |mut rows: Vec<String>| {
        rows.sort();
        rows
    };
    assert_eq!(sorted(summary(&second_report)), sorted(expected));

    // Consul rejects any padding after the two empty blocks.
    let mut tar = Vec::new();
    std::io::copy(&mut flate2::read::GzDecoder::new(export.archive.as_slice()), &mut tar).unwrap();
    assert!(tar.ends_with(&[0; 1024]) && tar[tar.len() - 1536] != 0);
}

#[test]
fn keys_and_values_of_any_bytes_and_size_are_kept_or_rejected() {
    let all: Vec<u8> = (0..=255).collect();
    let large = vec![7; 512 * 1024];
    let key = |key: &[u8], value: &[u8]| {
        let bytes = |bytes: &[u8]| ConsulValue::Bytes(bytes.to_vec().into());
        (record_type::KEY, record! {"Key": bytes(key), "Value": bytes(value)})
    };
    let records = (0..=255).map(|byte| key(&[b'k', byte], &all)).chain([key(b"large", &large), key(&large, b"")]);
    let (state, report) = import(&with_state(&encode(records))).unwrap();
    assert_eq!(summary(&report), ["129 Keys Converted", "129 Keys Rejected"]);
    assert_eq!(
        (entry(&state, "k\0").value.as_bytes(), entry(&state, "large").value.as_bytes()),
        (&all[..], &large[..])
    );
}

#[test]
fn a_truncated_or_corrupt_archive_is_rejected_with_a_position() {
    let archive = from_json(&[(2, json!({"Key": "a", "Value": "b"}))]);
    for length in 10..archive.len() {
        let text = import(&archive[..length]).unwrap_err().0;
        assert!(text.contains(&format!("after reading {length} bytes")), "{length}: {text}");
    }

    // The first ten bytes are gzip's header, part of which is unused.
    let whole = import(&archive).unwrap();
    for at in 10..archive.len() {
        let mut corrupt = archive.clone();
        corrupt[at] ^= 0x10;
        match import(&corrupt) {
            Ok(imported) => assert_eq!(imported, whole, "byte {at}"),
            Err(ArchiveError(text)) => assert!(text.contains("after reading"), "byte {at}: {text}"),
        }
    }

    for length in (10..ARCHIVE.len()).step_by(211) {
        assert!(import(&ARCHIVE[..length]).is_err(), "{length}");
    }
    let mut files = unpacked(ARCHIVE);
    let at = files[1].1.windows(6).position(|bytes| bytes == b"hidden").unwrap();
    files[1].1[at] ^= 1;
    assert!(import(&packed(&files)).unwrap_err().0.contains("hash check failed"));
}

#[test]
fn an_invalid_record_is_rejected_with_its_position() {
    let state = encode([(2, json!({"Key": "a"}).into()), (2, json!({"Key": "b", "Value": "c"}).into())]);
    for length in 21..state.len() {
        let text = import(&with_state(&state[..length])).unwrap_err().0;
        assert!(text.contains("invalid record at byte 20 of state.bin: unexpected EOF"), "{text}");
    }

    let raw = |record: &[u8]| with_state(&[&encode([])[..], record].concat());
    for (archive, expected) in [
        (from_json(&[(2, json!({"Key": {"a": 1}}))]), "at byte 12 of state.bin: Key is not a string"),
        (from_json(&[(3, json!([1]))]), "the record is not a map"),
        (from_json(&[(2, json!({"Key": "a", "Namespace": "team"}))]), "Namespace \"team\" of Consul Enterprise"),
        (raw(&[0x91; 100]), "nested too deeply"),
        (raw(&[2, 0xdd, 0xff, 0xff, 0xff, 0xff]), "too many values"),
        (raw(&[2, 0xc1]), "not valid MessagePack"),
    ] {
        let text = import(&archive).unwrap_err().0;
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn records_of_later_versions_are_imported_in_any_order() {
    let id = |n: u8| format!("00000000-0000-4000-8000-00000000000{n}");
    let ports = json!([{"Name": "a", "Port": 1}, {"Name": "b", "Port": 2, "Default": true}]);
    let templated = json!([{"TemplateName": "builtin/service", "TemplateVariables": {"Name": "web"}}]);
    let (state, report) = import(&from_json(&[
        (32, json!({"Service": "web"})),
        (0, json!({"Node": "n", "Locality": {"Zone": "a"}, "Check": {"CheckID": "c", "ServiceID": "web", "Interval": "5s"}})),
        (0, json!({"Node": "n", "Partition": "default", "Service": {"ID": "web", "Service": "web", "Ports": ports, "New": [1]}})),
        (0, json!({"Node": "other", "PeerName": "peer"})),
        (2, json!({"Key": "lock", "Session": id(1)})),
        (17, json!({"AccessorID": id(2), "SecretID": id(3), "TemplatedPolicies": templated})),
        (35, json!("protobuf")),
        (99, json!({"Any": [true]})),
    ]))
    .unwrap();

    let expected = "1 Nodes Converted, 1 Service instances Converted, 1 Checks Converted, 1 Keys Converted, \
        1 ACL tokens Converted, 1 Peerings Skipped, \
        1 Other records Skipped, 1 Locks Skipped";
    assert_eq!(summary(&report).join(", "), expected);

    let everything = Authority::unrestricted();
    let instance = state.view(&everything).instances("web").next().unwrap();
    assert_eq!((instance.service.value.port, instance.own_checks().next().unwrap().value.interval.as_str()), (2, "5s"));
    assert_eq!(entry(&state, "lock").session, None);
}

#[test]
fn a_remote_session_keeps_its_lock_through_export_and_import() {
    let id = SessionId::new("00000000-0000-4000-8000-00000000000a").unwrap();
    let held_from = |node: &str, ttl: &str| {
        let session = json!({"ID": id.as_str(), "Node": node, "TTL": ttl});
        from_json(&[(record_type::SESSION, session), (record_type::KEY, json!({"Key": "k", "Session": id.as_str()}))])
    };
    let archive = held_from("dc2/n", "15s");
    let (state, _) = import(&archive).unwrap();
    let foreign = ForeignRecords::read(archive.as_slice(), &state).unwrap();
    let (state, _) = import(&export_archive(&state, "dc1", &foreign, Timestamp(0)).unwrap().archive).unwrap();
    assert!(state.view(&Authority::unrestricted()).session(&id).unwrap().value.is_remote);
    assert_eq!(entry(&state, "k").session, Some(id.clone()));

    for orphan in [held_from("n", "15s"), held_from("dc2/n", "")] {
        let (state, _) = import(&orphan).unwrap();
        assert_eq!(entry(&state, "k").session, None);
    }
}

#[test]
fn localities_and_session_checks_survive_import_and_export() {
    let service = json!({"ID": "web", "Service": "web", "Locality": {"Region": "r", "Zone": "b"}});
    let check = json!({"CheckID": "c", "Type": "session", "Interval": "5s", "Definition": {"SessionName": "s"}});
    let archive = from_json(&[
        (0, json!({"Node": "n", "Locality": {"Zone": "a"}, "Service": service})),
        (0, json!({"Node": "n", "Locality": {"Zone": "a"}, "Check": check})),
    ]);
    let (state, _) = import(&archive).unwrap();
    let foreign = ForeignRecords::read(archive.as_slice(), &state).unwrap();
    let (state, _) = import(&export_archive(&state, "dc1", &foreign, Timestamp(0)).unwrap().archive).unwrap();

    let everything = Authority::unrestricted();
    let instance = state.view(&everything).instances("web").next().unwrap();
    assert_eq!(json!(instance.node.value.locality), json!({"Zone": "a"}));
    assert_eq!(json!(service_definition(&instance.service.value))["Locality"], service["Locality"]);
    let check = &instance.node_checks().next().unwrap().value;
    assert_eq!((check.definition.as_ref().unwrap().session_name.as_str(), check.interval.as_str()), ("s", "5s"));
}

#[test]
fn an_export_names_the_traffic_rules_that_it_drops() {
    let rule = json!({"Kind": "service-traffic", "Name": "web", "Shares": [{"Tag": "blue", "Share": 1}]});
    let entry = ConfigEntryDocument::from_body(rule.to_string().as_bytes()).unwrap().into_entry().unwrap();
    let mut state = State::default();
    state.apply(Index(1), &Command::Config(Box::new(ConfigChange::Put { entry, expected: None })));
    let report = export_archive(&state, "dc1", &ForeignRecords::default(), Timestamp(0)).unwrap().report;
    assert_eq!(summary(&report), ["1 Traffic rules Skipped"]);
    assert_eq!(report.losses().next().unwrap().examples, ["web"]);
}

#[test]
fn a_token_is_not_imported_without_a_policy_that_may_deny() {
    let id = |n: u8| format!("00000000-0000-4000-8000-00000000000{n}");
    let (state, report) = import(&from_json(&[
        (17, json!({"AccessorID": id(1), "SecretID": "a", "Roles": [{"ID": id(3)}]})),
        (19, json!({"ID": id(2), "Name": "broken", "Rules": "key {{"})),
        (23, json!({"ID": id(3), "Name": "role", "Policies": [{"ID": id(2)}]})),
    ]))
    .unwrap();
    assert_eq!(summary(&report), ["1 ACL policies Rejected", "1 ACL roles Rejected", "1 ACL tokens Rejected"]);
    assert_eq!(state.acl().objects().count(), 0);
}

#[test]
fn tokens_of_an_unsupported_auth_method_are_skipped_and_those_of_a_missing_one_rejected() {
    let id = |n: u8| format!("00000000-0000-4000-8000-00000000000{n}");
    let (_, report) = import(&from_json(&[
        (17, json!({"AccessorID": id(1), "SecretID": "a", "AuthMethod": "pods"})),
        (17, json!({"AccessorID": id(2), "SecretID": "b", "AuthMethod": "lost", "Local": true})),
        (27, json!({"Name": "pods", "Type": "aws-iam"})),
    ]))
    .unwrap();
    assert_eq!(summary(&report), ["1 Auth methods Skipped", "1 ACL tokens Skipped", "1 ACL tokens Rejected"]);
    assert_eq!(report.losses().count(), 3);
}

#[test]
fn a_patch_has_the_changes_that_the_api_can_express() {
    let (old, _) = import(ARCHIVE).unwrap();
    let holder = entry(&old, "app/lock/plain").session.unwrap();
    let patch = |command: Command| {
        let mut new = old.clone();
        new.apply(Index(old.index().0 + 1), &command);
        ConsulPatch::between(&old, &new, "dc1")
    };
    assert_eq!(ConsulPatch::between(&old, &old, "dc1"), Ok(ConsulPatch::default()));

    let deleted = patch(Command::Kv(Box::new(KvChange::DeleteTree("app/l".into())))).unwrap();
    let keys: Vec<_> = deleted.keys.iter().map(|key| key.operation["KV"]["Key"].clone()).collect();
    assert_eq!(keys, ["app/limit", "app/lock/checked", "app/lock/external", "app/lock/leased", "app/lock/plain"]);
    let node = old.view(&Authority::unrestricted()).session(&holder).unwrap().value.node.clone();
    let session = Session::new(SessionId::new("00000000-0000-4000-8000-000000000001").unwrap(), node);
    assert_eq!(patch(Command::Session(Box::new(SessionChange::Create(session)))), Err("a session has been created"));
}

#[test]
fn a_patch_keeps_a_key_that_was_released_before_its_deleting_session_ended() {
    let id = "00000000-0000-4000-8000-000000000001";
    let node = (0, json!({"Node": "n"}));
    let key =
        |session: &str, index: u64| (2, json!({"Key": "k", "Session": session, "LockIndex": 1, "ModifyIndex": index}));
    let (new, _) = import(&from_json(&[node.clone(), key("", 6)])).unwrap();
    for (behavior, writes) in [("release", 0), ("delete", 1)] {
        let session = (3, json!({"ID": id, "Node": "n", "Behavior": behavior}));
        let (old, _) = import(&from_json(&[node.clone(), session, key(id, 5)])).unwrap();
        assert_eq!(ConsulPatch::between(&old, &new, "dc1").unwrap().keys.len(), writes, "{behavior}");
    }
}

#[test]
fn a_token_that_was_created_again_replaces_the_rejected_one_in_an_export() {
    let token = |n: u8, rules: &str| {
        (17, json!({"AccessorID": format!("00000000-0000-4000-8000-00000000000{n}"), "SecretID": "s", "Rules": rules}))
    };
    let legacy = from_json(&[token(1, "old rules")]);
    let foreign = ForeignRecords::read(legacy.as_slice(), &import(&legacy).unwrap().0).unwrap();
    let (state, _) = import(&from_json(&[token(3, "")])).unwrap();
    let exported = unpacked(&export_archive(&state, "dc1", &foreign, Timestamp(0)).unwrap().archive).remove(1).1;
    let position = |text: &[u8]| exported.windows(text.len()).position(|bytes| bytes == text).unwrap();
    // Consul keeps the last token with a secret.
    assert!(position(b"old rules") < position(b"000000000003"));
}

#[test]
fn skipped_records_are_losses_unless_servers_write_them_for_themselves() {
    let (_, report) = import(&from_json(&[30, 35, 12, 99].map(|record_type| (record_type, json!({}))))).unwrap();
    let kinds: Vec<_> = report.losses().map(|row| row.kind.as_str()).collect();
    assert_eq!(kinds, ["Peerings", "Intentions", "Other records"]);
}

#[test]
fn mesh_and_peering_records_are_losses_only_if_they_are_in_use() {
    let config_entry = |kind: &str, entry: Value| {
        let mut bytes = Vec::new();
        msgpack::encode(&kind.into(), &mut bytes);
        msgpack::encode(&json!({"Entry": entry}).into(), &mut bytes);
        (22, ConsulValue::Bytes(bytes.into()))
    };
    let losses = |more: Vec<(u8, Value)>| {
        let mut records = vec![
            (13, ConsulValue::Nil),
            config_entry("service-defaults", json!({"Name": "web"})),
            config_entry("exported-services", json!({"Services": [{"Name": "web", "Consumers": [{"Peer": "dc2"}]}]})),
        ];
        records.extend(more.into_iter().map(|(record_type, fields)| (record_type, ConsulValue::from(fields))));
        let (_, report) = import(&with_state(&encode(records))).unwrap();
        report.losses().map(|row| format!("{}: {}", row.kind, row.examples.join(", "))).collect::<Vec<_>>()
    };
    assert_eq!(losses(Vec::new()), [""; 0]);

    let native = json!({"Node": "n", "Service": {"ID": "a", "Service": "a", "Connect": {"Native": true}}});
    assert_eq!(losses(vec![(0, native)]), ["Connect CA records: ", "Configuration entries: service-defaults web"]);

    let imported = |node: &str| (0, json!({"Node": node, "PeerName": "dc2", "Service": {"Service": "db"}}));
    let peered = losses(vec![imported("a"), imported("b"), (35, json!("\x0a\x02id\x12\x03dc2\x30\x01"))]);
    assert_eq!(peered, ["Exported services: web to dc2", "Imported services: db from dc2", "Peerings: dc2"]);
}

#[test]
fn an_export_can_omit_the_marker() {
    let name = tribune_core::takeover::MARKER_QUERY;
    let archive = from_json(&[(record_type::QUERY, json!({"Name": name}))]);
    let foreign = ForeignRecords::read(archive.as_slice(), &State::default()).unwrap();
    for (foreign, expected) in [(foreign.clone(), true), (foreign.without_marker(), false)] {
        let export = export_archive(&State::default(), "dc1", &foreign, Timestamp(0)).unwrap();
        assert_eq!(String::from_utf8_lossy(&unpacked(&export.archive)[1].1).contains(name), expected);
    }
}

#[test]
fn an_export_loses_hashed_tokens_but_no_host_or_invitation() {
    let secret = SecretHash::of(&TokenSecret::new("s3cret"));
    let node = tribune_core::NodeName::new("web-1").unwrap();
    let key = tribune_core::acl::HostPublicKey(vec![1]);
    let host = EnrolledHost {
        id: AclId::from_bytes([9; 16]),
        node,
        key,
        is_server: false,
        invitation: None,
        absent_since: None,
    };
    let token = host.token(&DatacenterName::new("dc1").unwrap(), secret, Timestamp(0));
    let invitation = Invitation {
        id: AclId::from_bytes([1; 16]),
        secret,
        role: InvitedRole::Client,
        uses_max: 1,
        uses: 0,
        last_user: "".into(),
        created: Timestamp(0),
        expires: Timestamp(1),
        is_revoked: false,
        replaces: Default::default(),
        origin: Default::default(),
    };
    let mut state = State::default();
    for (index, object) in [(1, AclObject::Token(token)), (2, AclObject::Invitation(invitation))] {
        state.apply(Index(index), &Command::Acl(Box::new(AclChange::Put { object, is_new: true })));
    }

    let credential = HostCredential { key: host.key, token: SecretHash::of(&TokenSecret::new("host")) };
    let datacenter = DatacenterName::new("dc1").unwrap();
    let enrollment = HostChange::AddFirstServer { node: host.node, datacenter, credential, now: Timestamp(0) };
    state.apply(Index(3), &enrollment.into());

    let report = export_archive(&state, "dc1", &ForeignRecords::default(), Timestamp(0)).unwrap().report;
    let losses: Vec<_> = report.losses().map(|row| (row.kind.as_str(), row.count)).collect();
    assert_eq!(losses, [("ACL tokens", 1)]);
}

#[test]
fn an_oidc_method_stays_out_of_archives_in_both_directions() {
    let mut state = State::default();
    let (imported, _) = import(ARCHIVE).unwrap();
    let objects = imported.acl().auth_methods().chain(imported.acl().binding_rules());
    for (index, stored) in (1..).zip(objects) {
        let mut object = stored.value.clone();
        if let AclObject::AuthMethod(method) = &mut object {
            method.kind = "oidc".into();
        }
        state.apply(Index(index), &Command::Acl(Box::new(AclChange::Put { object, is_new: true })));
    }
    let export = export_archive(&state, "dc1", &ForeignRecords::default(), Timestamp(0)).unwrap();
    let losses: Vec<_> = export.report.losses().map(|row| row.kind.as_str()).collect();
    assert_eq!(losses, ["Auth methods", "Binding rules"]);
    assert_eq!(import(&export.archive).unwrap().0.acl().auth_methods().count(), 0);

    let (_, report) = import(&from_json(&[(27, json!({"Name": "company", "Type": "oidc"}))])).unwrap();
    assert_eq!(summary(&report), ["1 Auth methods Skipped"]);
}

#[test]
fn an_export_raises_the_indexes_of_newer_versions_but_no_counter() {
    let known = ["peer.~:service.gone", "peer.~:nodes", "service_kind.typical", "a-future-table"];
    let counters = [BOOTSTRAP_INDEX, "connect-ca-builtin-serial"];
    let records = known.iter().chain(&counters).map(|name| (record_type::INDEX, json!({"Key": name, "Value": 7})));
    let archive = from_json(&records.collect::<Vec<_>>());
    let foreign = ForeignRecords::read(archive.as_slice(), &State::default()).unwrap();
    let (state, _) =
        import(&from_json(&[(0, json!({"Node": "n", "Service": {"ID": "a", "Service": "new"}}))])).unwrap();
    let export = export_archive(&state, "dc1", &foreign, Timestamp(0)).unwrap();

    let mut indexes = std::collections::BTreeMap::<String, u64>::new();
    let exported = unpacked(&export.archive).remove(1).1;
    stream::read_records(&mut exported.as_slice(), &mut |record| {
        if record.record_type == record_type::INDEX {
            let fields = record.value.fields("an index")?;
            indexes.insert(fields.string("Key")?, fields.number("Value")?);
        }
        Ok(())
    })
    .unwrap();
    for name in known.into_iter().chain(["service.new", "peer.~:service.new", "peer.~:node.n", "peer.~:checks"]) {
        assert_eq!(indexes[name], export.index, "{name}");
    }
    assert_eq!(counters.map(|name| indexes[name]), [7, 7]);
}
