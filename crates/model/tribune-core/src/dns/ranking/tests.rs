//! Answers for ranked instances, from one datacenter and from several.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::dns::{
    AnswerDraft, AnswerLayout, DnsClientLimits, DnsQuestion, DnsTransport, DomainName, RecordData, RecordType, Zone,
    draft_from_records,
};
use crate::federation::FederatedRecords;
use crate::instance_rank::{PRIORITY_KEY, ZonePreference};
use crate::state::LIVENESS_CHECK;
use crate::{
    Authority, Check, CheckId, DatacenterName, FoundRecords, HealthStatus, Index, InstanceId, Node, NodeName,
    Registration, ServiceInstance, ServiceName, ServiceWeights, State,
};

/// Takes `address [zone=z] [priority=p] [weight=w] [unknown] [critical]` for each instance, separated by commas. The
/// port of an instance is its position, from 1, plus `first_port`.
fn datacenter(name: &str, first_port: u16, instances: &str) -> FoundRecords {
    let mut state = State::default();
    for (port, text) in (first_port + 1..).zip(instances.split(", ").filter(|text| !text.is_empty())) {
        let words: Vec<&str> = text.split(' ').collect();
        let value = |key: &str| words.iter().find_map(|word| word.strip_prefix(key));
        let mut node = Node::new(NodeName::new(format!("n{port}")).unwrap(), words[0]);
        node.meta = value("zone=").map(|zone| ("zone".into(), zone.into())).into_iter().collect();
        let mut service = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
        service.port = port;
        service.meta = value("priority=").map(|it| (PRIORITY_KEY.into(), it.into())).into_iter().collect();
        let weight = value("weight=").map_or(1, |weight| weight.parse().unwrap());
        service.weights = ServiceWeights { passing: weight, warning: weight };

        let status = if words.contains(&"critical") { HealthStatus::Critical } else { HealthStatus::Passing };
        let kind = if words.contains(&"unknown") { "unreachable" } else { "" };
        let check = Check { kind: kind.into(), ..Check::new(CheckId::new(LIVENESS_CHECK).unwrap(), "alive", status) };
        let registration = Registration { service: Some(service), checks: vec![check], ..Registration::new(node) };
        state.apply(Index(state.index().0 + 1), &registration.into());
    }
    FoundRecords::new(DatacenterName::new(name).unwrap(), Arc::new(state), Authority::Unrestricted)
}

/// Returns the settings of an agent in zone `a` of dc1, which prefers it unless `instances_min` is 0.
fn zone(instances_min: usize) -> Zone {
    let preference = (instances_min > 0).then(|| ZonePreference { zone: "a".into(), instances_min });
    Zone { preference, ..Zone::new(DomainName::parse("consul").unwrap(), DatacenterName::new("dc1").unwrap()) }
}

/// Takes the instances of dc1, dc2 and so on, separated by ` | `. Several are looked up with `_all`.
fn draft(instances_min: usize, instances: &str, record_type: RecordType) -> AnswerDraft {
    let numbered = (0..).zip(instances.split(" | "));
    let parts: Vec<_> = numbered.map(|(at, text)| datacenter(&format!("dc{}", at + 1), at * 10, text)).collect();
    let name = if parts.len() > 1 { "web.service._all.consul" } else { "web.service.dc1.consul" };
    let question = DnsQuestion { name: DomainName::parse(name).unwrap(), record_type };
    let records = FederatedRecords { parts, ..FederatedRecords::default() };
    draft_from_records(&question, &records, &zone(instances_min), false, [127, 0, 0, 1].into()).unwrap()
}

/// Shows an SRV record as `priority:port`.
fn describe(data: &RecordData) -> String {
    match data {
        RecordData::A(ip) => ip.to_string(),
        RecordData::Aaaa(ip) => ip.to_string(),
        RecordData::Cname(host) => host.to_string(),
        RecordData::Srv { priority, port, .. } => format!("{priority}:{port}"),
        RecordData::Ns(_) | RecordData::Ptr(_) | RecordData::Txt(_) | RecordData::Soa(_) => unreachable!(),
    }
}

#[track_caller]
fn check(instances_min: usize, instances: &str, record_type: RecordType, expected: &str) {
    let draft = draft(instances_min, instances, record_type);
    let records: Vec<_> = draft.sets.iter().flatten().map(|bundle| describe(&bundle.answer.data)).collect();
    assert_eq!(records.join(" "), expected);
}

const A: RecordType = RecordType::A;
const AAAA: RecordType = RecordType::AAAA;
const SRV: RecordType = RecordType::SRV;

#[test]
fn nothing_is_ranked_without_a_preference() {
    let instances = "1.0.0.1 zone=a weight=0, 1.0.0.2 zone=b unknown, 1.0.0.3 priority=1, 1.0.0.4 priority=x";
    check(0, instances, A, "1.0.0.1 1.0.0.2 1.0.0.3 1.0.0.4");
    check(0, instances, SRV, "1:1 1:2 1:3 1:4");
    check(0, "1.0.0.1 | 2.0.0.1 | 3.0.0.1", SRV, "1:1 2:11 2:21");
    check(0, " | 2.0.0.1 | 3.0.0.1", SRV, "2:11 2:21");
}

#[test]
fn the_priority_counts_before_the_zone() {
    let standby = "1.0.0.1 zone=a priority=7";
    check(1, &format!("{standby}, 1.0.0.2 zone=b, 1.0.0.3 zone=a"), A, "1.0.0.3");
    check(1, &format!("{standby}, 1.0.0.2 zone=b, 1.0.0.3 zone=a"), SRV, "1:3 2:2 3:1");
    check(0, &format!("{standby}, 1.0.0.2 zone=b, 1.0.0.3 zone=a"), A, "1.0.0.2 1.0.0.3");
    check(1, &format!("{standby}, 1.0.0.2 zone=b, 1.0.0.3 zone=a critical"), A, "1.0.0.2");
    check(1, &format!("{standby}, 1.0.0.2 zone=b critical, 1.0.0.3 zone=a critical"), A, "1.0.0.1");
    check(0, "1.0.0.1, 1.0.0.2 priority=0", A, "1.0.0.2");
}

#[test]
fn known_health_and_a_weight_outrank_both_preferences() {
    check(1, "1.0.0.1 zone=a unknown, 1.0.0.2 zone=b priority=2", A, "1.0.0.2");
    check(1, "1.0.0.1 zone=a unknown, 1.0.0.2 zone=b priority=2 unknown", A, "1.0.0.1");
    check(1, "1.0.0.1 zone=a weight=0, 1.0.0.2 zone=b priority=2", A, "1.0.0.2");
    check(1, "1.0.0.1 zone=a weight=0, 1.0.0.2 zone=b priority=2 critical", A, "1.0.0.1");
    // Without a zone that is left to prefer, the preference must still not send traffic to the instance.
    check(1, "1.0.0.1 zone=a unknown, 1.0.0.2 zone=b", A, "1.0.0.2");
}

#[test]
fn a_zone_with_too_few_instances_shares_its_load() {
    check(2, "1.0.0.1 zone=a, 1.0.0.2 zone=a, 1.0.0.3 zone=b", A, "1.0.0.1 1.0.0.2");
    for second in ["1.0.0.2 zone=a critical", "1.0.0.2 zone=a priority=2", "::2 zone=a", "1.0.0.2 zone=a unknown"] {
        check(2, &format!("1.0.0.1 zone=a, {second}, 1.0.0.3 zone=b"), A, "1.0.0.1 1.0.0.3");
    }
}

#[test]
fn each_address_family_has_its_own_best_rank() {
    let instances = "1.0.0.1, ::2 priority=2, 1.0.0.3 priority=2, ::4 priority=3";
    check(0, instances, A, "1.0.0.1");
    check(0, instances, AAAA, "::2");
    check(0, instances, RecordType::ANY, "1.0.0.1 ::2");
}

#[test]
fn a_shared_address_has_the_rank_and_the_weight_of_its_best_instance() {
    let draft = draft(0, "1.0.0.1 priority=2 weight=9, 1.0.0.1 weight=3, 1.0.0.2 priority=2", A);
    let [bundle] = &draft.sets[0][..] else { panic!("{draft:?}") };
    assert_eq!((describe(&bundle.answer.data), bundle.weight), ("1.0.0.1".to_owned(), 3));
    check(0, "1.0.0.1 priority=2 | 1.0.0.1, 2.0.0.2", A, "1.0.0.1 2.0.0.2");
}

#[test]
fn a_host_name_is_served_only_if_it_outranks_every_address() {
    for separator in [", ", " | "] {
        let join = |instances: &[&str]| instances.join(separator);
        check(0, &join(&["1.0.0.1 priority=2", "db.example"]), A, "db.example.");
        check(0, &join(&["1.0.0.1 priority=2", "db.example"]), AAAA, "db.example.");
        check(0, &join(&["db.example priority=2", "1.0.0.1 priority=2"]), A, "1.0.0.1");
        check(0, &join(&["db.example priority=2", "1.0.0.1"]), AAAA, "");
        check(0, &join(&["a.example priority=2", "b.example"]), A, "b.example.");
        // The alias would hide the IPv4 address, so the last rank has to answer.
        check(0, &join(&["1.0.0.1", "db.example priority=2", "::3 priority=3"]), AAAA, "::3");
    }
}

#[test]
fn all_datacenters_are_ranked_together_and_only_the_local_one_has_the_zone() {
    check(0, "1.0.0.1 priority=2 | 2.0.0.1", A, "2.0.0.1");
    check(1, "1.0.0.1 zone=b | 2.0.0.1 zone=a, 2.0.0.2 zone=b", A, "1.0.0.1 2.0.0.1 2.0.0.2");
    check(1, "1.0.0.1 zone=a, 1.0.0.2 zone=b | 2.0.0.1 zone=a", A, "1.0.0.1");
    let instances = "1.0.0.1 priority=2, 1.0.0.2 zone=b, 1.0.0.3 zone=a | 2.0.0.1 priority=2, 2.0.0.2 zone=a | 3.0.0.1";
    check(1, instances, SRV, "1:3 2:2 3:12 3:21 4:1 5:11");
}

#[test]
fn a_preference_in_one_datacenter_makes_health_and_weight_count_in_all() {
    for flaw in ["weight=0", "unknown"] {
        for separator in [", ", " | "] {
            let join = |instances: &[&str]| instances.join(separator);
            let flawed = &format!("2.0.0.1 {flaw}");
            check(0, &join(&["1.0.0.1 priority=2", flawed]), A, "1.0.0.1");
            check(0, &join(&[flawed, "1.0.0.1 priority=2"]), A, "1.0.0.1");
            check(0, &join(&["1.0.0.1 priority=2", &format!("db.example {flaw}")]), A, "1.0.0.1");
            // The preference counts even if it has no record in the answer, or if its zone has too few instances.
            check(0, &join(&["::1 priority=2", flawed, "3.0.0.1"]), A, "3.0.0.1");
            check(2, &join(&["1.0.0.1 zone=a", flawed]), A, "1.0.0.1");
            // Without a preference, or with one only on an instance that is not selected, nothing is ranked.
            check(0, &join(&["1.0.0.1", flawed]), A, "1.0.0.1 2.0.0.1");
            check(0, &join(&["1.0.0.1 priority=2 critical", flawed, "3.0.0.1"]), A, "2.0.0.1 3.0.0.1");
        }
        check(0, &format!("1.0.0.1 priority=2 | 2.0.0.1 {flaw}, 2.0.0.2"), SRV, "2:12 3:1 4:11");
        check(0, &format!("1.0.0.1 | 2.0.0.1 {flaw}, 2.0.0.2"), SRV, "1:1 2:11 2:12");
    }
}

#[test]
fn truncation_drops_the_worst_rank_first() {
    let instances = "1.0.0.1 priority=3, 1.0.0.2 priority=2, 1.0.0.3 priority=2, 1.0.0.4, 1.0.0.5";
    let draft = draft(0, instances, SRV);
    let (layout, records) = AnswerLayout::of(&draft);
    let client = DnsClientLimits { transport: DnsTransport::Udp, offered_bytes: 0, is_trusted: true };
    let zone = Zone { udp_answer_limit: Some(3), ..zone(0) };
    let mut answers = BTreeSet::new();
    for salt in 0..100 {
        let selected = layout.select(client, &zone, salt, &|_| usize::MAX);
        let answer = selected.positions[..selected.answer_end].iter().map(|at| describe(&records[*at].data));
        answers.insert(answer.collect::<Vec<_>>().join(" "));
    }
    assert_eq!(Vec::from_iter(answers), ["1:4 1:5 2:2", "1:4 1:5 2:3", "1:5 1:4 2:2", "1:5 1:4 2:3"]);
}

#[test]
fn an_omitted_instance_is_reported_with_the_reason() {
    let instances = "1.0.0.1 zone=a, 1.0.0.2 zone=b, 1.0.0.3 unknown, 1.0.0.4 weight=0 | db.example priority=2";
    let draft = draft(1, instances, A);
    let best = draft.best_rank().unwrap();
    let reasons: Vec<_> =
        draft.outranked.iter().map(|it| format!("{}: {}", it.node, it.rank.reason_behind(best))).collect();
    let expected = [
        "n2: it is not in this agent's zone",
        "n4: its weight is 0",
        "n3: its health is unknown",
        "n11: another instance has a lower tribune-priority",
    ];
    assert_eq!(reasons, expected);
}
