//! What clients get for a service with a traffic rule, over many queries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::dns::{
    AnswerDraft, AnswerLayout, DnsClientLimits, DnsQuestion, DnsResolution, DnsTransport, DomainName, RecordData,
    RecordType, SelectedRecords, Zone, draft_from_records, draft_from_slice, resolve_question,
};
use crate::federation::FederatedRecords;
use crate::instance_rank::ZonePreference;
use crate::prepared_query::{PreparedQueryDefinition, QueryOrigin, ServiceQuery};
use crate::traffic::tests::catalog;
use crate::{Authority, DatacenterName, FoundRecords, Index, Node, NodeName, Registration, State};

const QUERIES: u64 = 2000;
const CANARY: &str = "blue=90 green=10";

/// Returns the settings of an agent that prefers its zone `a`.
fn zone() -> Zone {
    let preference = Some(ZonePreference { zone: "a".into(), instances_min: 1 });
    Zone { preference, ..Zone::new(DomainName::parse("consul").unwrap(), DatacenterName::new("dc1").unwrap()) }
}

fn question(name: &str, record_type: RecordType) -> DnsQuestion {
    DnsQuestion { name: DomainName::parse(name).unwrap(), record_type }
}

/// Takes the rule and the instances of dc1, dc2 and so on. The ports of dc2 start at 101.
fn draft(name: &str, record_type: RecordType, datacenters: &[(&str, &str)]) -> AnswerDraft {
    let mut records = FederatedRecords::default();
    for (at, (shares, instances)) in (0..).zip(datacenters) {
        let datacenter = DatacenterName::new(format!("dc{}", at + 1)).unwrap();
        let state = Arc::new(catalog(shares, at * 100, instances));
        records.parts.push(FoundRecords::new(datacenter, state, Authority::Unrestricted));
    }
    draft_from_records(&question(name, record_type), &records, &zone(), false, [127, 0, 0, 1].into()).unwrap()
}

/// Returns the answer sections for many clients, into whose messages `room` records fit.
fn answers(draft: &AnswerDraft, room: usize) -> Vec<Vec<RecordData>> {
    let (layout, table) = AnswerLayout::of(draft);
    let client = DnsClientLimits { transport: DnsTransport::Tcp, offered_bytes: 0, is_trusted: true };
    let count_fitting = |selected: &SelectedRecords| selected.positions.len().min(room);
    let answer = |salt| {
        let selected = layout.select(client, &zone(), salt, &count_fitting);
        let mut records: Vec<_> =
            selected.positions[..selected.answer_end].iter().map(|at| table[*at].data.clone()).collect();
        for (record, replacement) in records.iter_mut().zip(selected.srv_weights) {
            let RecordData::Srv { weight, .. } = record else { panic!("{record:?} has no weight") };
            *weight = replacement;
        }
        records
    };
    (0..QUERIES).map(answer).collect()
}

/// Takes each answer that occurs, as its sorted addresses without `10.0.0.`, and its percentage.
#[track_caller]
fn check_answers(draft: &AnswerDraft, expected: &[(&str, u64)]) {
    let describe = |data: &RecordData| match data {
        RecordData::A(ip) => ip.to_string().replace("10.0.0.", ""),
        RecordData::Aaaa(ip) => ip.to_string(),
        RecordData::Cname(host) => host.to_string(),
        RecordData::Srv { .. } | RecordData::Ns(_) | RecordData::Ptr(_) | RecordData::Txt(_) | RecordData::Soa(_) => {
            unreachable!()
        }
    };
    let mut counts = BTreeMap::<String, u64>::new();
    for answer in answers(draft, usize::MAX) {
        let mut records: Vec<_> = answer.iter().map(describe).collect();
        records.sort();
        *counts.entry(records.join(" ")).or_default() += 1;
    }
    assert_eq!(counts.len(), expected.len(), "{counts:?}");
    for (answer, percent) in expected {
        assert!(counts.get(*answer).is_some_and(|it| (it * 100 / QUERIES).abs_diff(*percent) <= 3), "{counts:?}");
    }
}

#[track_caller]
fn check(shares: &str, instances: &str, record_type: RecordType, expected: &[(&str, u64)]) {
    check_answers(&draft("web.service.dc1.consul", record_type, &[(shares, instances)]), expected);
}

/// Returns the port of each SRV record with the weight that HAProxy gives it.
fn haproxy_weights(answer: &[RecordData]) -> BTreeMap<u16, u32> {
    let weigh = |data: &RecordData| {
        let RecordData::Srv { port, weight, .. } = data else { panic!("{data:?} is not an SRV record") };
        (*port, u32::from(*weight).div_ceil(256))
    };
    answer.iter().map(weigh).collect()
}

#[test]
fn an_answer_has_the_addresses_of_one_tag() {
    check(CANARY, "blue, blue, green, other", RecordType::A, &[("1 2", 90), ("3", 10)]);
    check(CANARY, "blue critical, green, other", RecordType::A, &[("2", 100)]);
    check("blue=0 green=1", "blue, green", RecordType::A, &[("2", 100)]);
    check("blue=0 green=1", "blue, green critical", RecordType::A, &[("1", 100)]);
    check(CANARY, "other, more", RecordType::A, &[("1 2", 100)]);
}

#[test]
fn an_address_with_instances_of_two_tags_is_in_the_answers_of_both() {
    let instances = "blue, green at=10.0.0.1, blue, blue at=10.0.0.3";
    check(CANARY, instances, RecordType::A, &[("1 3", 90), ("1", 10)]);
    let all = draft("web.service._all.consul", RecordType::A, &[(CANARY, instances), ("", "x at=10.0.0.1")]);
    check_answers(&all, &[("1 3", 90), ("1", 10)]);
}

#[test]
fn the_zone_chooses_only_within_a_tag() {
    check(CANARY, "blue zone=a, blue zone=b, green zone=b", RecordType::A, &[("1", 90), ("3", 10)]);
    check(CANARY, "blue zone=b, green zone=a, green zone=b", RecordType::A, &[("1", 90), ("2", 10)]);
}

#[test]
fn each_address_family_has_its_own_division() {
    let instances = "blue, blue at=::1, green at=::2";
    check(CANARY, instances, RecordType::A, &[("1", 100)]);
    check(CANARY, instances, RecordType::AAAA, &[("::1", 90), ("::2", 10)]);
}

#[test]
fn host_names_follow_the_shares_but_hide_no_address_of_their_tag() {
    let hosts = "blue at=a.example, green at=b.example, green at=c.example";
    check(CANARY, hosts, RecordType::A, &[("a.example.", 90), ("b.example.", 5), ("c.example.", 5)]);
    check("blue=0 green=1", "blue, green at=b.example", RecordType::A, &[("b.example.", 100)]);
    check(CANARY, "blue, green at=b.example", RecordType::A, &[("1", 90), ("b.example.", 10)]);
    check(CANARY, "blue at=a.example, green, green at=b.example", RecordType::A, &[("a.example.", 90), ("2", 10)]);
    check(CANARY, "blue at=a.example, green at=::2", RecordType::AAAA, &[("a.example.", 90), ("::2", 10)]);
    check("a=5 b=3 c=2", "a, b at=b.example, c", RecordType::A, &[("1", 50), ("b.example.", 30), ("3", 20)]);

    let mixed = (CANARY, "blue at=a.example, green");
    check_answers(&draft("web.service._all.consul", RecordType::A, &[mixed]), &[("a.example.", 90), ("2", 10)]);
    check_answers(&draft("web.service._all.consul", RecordType::A, &[mixed, ("", "x")]), &[("101 2", 100)]);
    for shares in [CANARY, "blue=1 green=0"] {
        check(shares, "blue priority=2, green at=b.example", RecordType::AAAA, &[("", 100)]);
    }
}

#[test]
fn a_name_or_a_query_with_a_tag_is_not_steered() {
    let datacenter = ("blue=1 green=0", "blue+eu, green+eu");
    check_answers(&draft("green.web.service.dc1.consul", RecordType::A, &[datacenter]), &[("2", 100)]);
    check_answers(&draft("eu.web.service.dc1.consul", RecordType::A, &[datacenter]), &[("1 2", 100)]);
    check_answers(&draft("_web._tcp.service.dc1.consul", RecordType::A, &[datacenter]), &[("1", 100)]);

    let state = catalog(datacenter.0, 0, datacenter.1);
    let view = state.view(&Authority::Unrestricted);
    for (tags, expected) in [(Vec::new(), "1"), (vec!["eu".to_owned()], "1 2")] {
        let plain = ServiceQuery { service: "web".into(), ..ServiceQuery::default() };
        let criteria = ServiceQuery { tags, ..plain.clone() };
        // A client agent that may not read the query gets its result without its criteria.
        let slice = State::from_records(view.prepared_query_slice(&criteria, &QueryOrigin::default())).unwrap();
        for (service, view) in [(criteria, view), (plain, slice.view(&Authority::Unrestricted))] {
            let query = PreparedQueryDefinition { service, ..PreparedQueryDefinition::default() };
            let question = question("q.query.consul", RecordType::A);
            let draft = draft_from_slice(&question, Some(&query), view, &zone(), [127, 0, 0, 1].into()).unwrap();
            check_answers(&draft, &[(expected, 100)]);
        }
    }
}

#[test]
fn each_datacenter_steers_its_own_part() {
    let datacenters = [(CANARY, "blue, green"), ("", "blue, green"), ("blue=0 green=1", "blue, green")];
    let all = |record_type| draft("web.service._all.consul", record_type, &datacenters);
    check_answers(&all(RecordType::A), &[("1 101 102 202", 90), ("101 102 2 202", 10)]);
    let weights = haproxy_weights(&answers(&all(RecordType::SRV), usize::MAX)[0]);
    assert_eq!(weights, [(1, 256), (2, 28), (101, 142), (102, 142), (201, 0), (202, 142)].into());
}

#[test]
fn haproxy_keeps_the_ratio_in_whole_and_in_incomplete_answers() {
    for (blue, green) in [(1, 1), (9, 1), (50, 1), (1, 50), (40, 40)] {
        let instances = ["blue, ".repeat(blue), "green, ".repeat(green), "other".to_owned()].concat();
        let draft = draft("web.service.dc1.consul", RecordType::SRV, &[(CANARY, &instances)]);
        for room in [usize::MAX, 26, 3] {
            for weights in answers(&draft, room).iter().take(50).map(|answer| haproxy_weights(answer)) {
                let canary: u32 = weights.range(blue as u16 + 1..).map(|(_, weight)| weight).sum();
                let per_mille = canary * 1000 / weights.values().sum::<u32>();
                assert!((95..=105).contains(&per_mille), "{blue}+{green} with room for {room}: {weights:?}");
            }
        }
    }
}

#[test]
fn a_standby_has_no_srv_weight_and_a_tiny_share_has_some() {
    let draft = draft("web.service.dc1.consul", RecordType::SRV, &[("a=9999 b=1 c=0", "a, b, c, other")]);
    let describe = |data: &RecordData| {
        let RecordData::Srv { priority, weight, port, .. } = data else { unreachable!() };
        (*port, *priority, *weight)
    };
    let records: BTreeSet<_> = answers(&draft, usize::MAX)[0].iter().map(describe).collect();
    assert_eq!(records, [(1, 1, 65_535), (2, 1, 256), (3, 2, 0), (4, 3, 0)].into());
}

#[test]
fn an_alias_for_a_steered_service_is_resolved_for_each_client() {
    let mut state = catalog(CANARY, 0, "blue, green");
    let alias = Node::new(NodeName::new("front").unwrap(), "web.service.consul");
    state.apply(Index(9), &Registration::new(alias).into());
    let resolve =
        |name| match resolve_question(&question(name, RecordType::A), state.view(&Authority::Unrestricted), &zone()) {
            DnsResolution::Answer(draft) => draft,
            other @ (DnsResolution::AskRemote { .. }
            | DnsResolution::UnknownAddress(_)
            | DnsResolution::OutsideZone
            | DnsResolution::NotImplemented) => panic!("{other:?}"),
        };
    let target = DomainName::parse("web.service.consul").unwrap();
    assert_eq!(resolve("front.node.consul").external_names(), std::slice::from_ref(&target));

    let is_canary = |random: &u64| {
        let mut draft = resolve("web.service.consul");
        draft.choose_for_alias(*random);
        let [record] = &draft.into_alias_records(&target, 0)[..] else { panic!("not one address") };
        record.data == RecordData::A([10, 0, 0, 2].into())
    };
    assert!((70..=130).contains(&(0..1000).filter(is_canary).count()));
}
