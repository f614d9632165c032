//! The codes, marks and aliases of remote drafts. The tests of `ranking` cover the order of their records.

use std::sync::Arc;
use std::time::Duration;

use super::draft_from_records;
use crate::dns::{AnswerDraft, DnsQuestion, DomainName, ExtendedDnsError, RecordType, ResponseCode, Zone};
use crate::federation::FederatedRecords;
use crate::{
    Authority, DatacenterName, FoundRecords, Index, InstanceId, Node, NodeName, Registration, ServiceInstance,
    ServiceName, State,
};

const INCOMPLETE: Option<ExtendedDnsError> = Some(ExtendedDnsError::NoReachableAuthority);
const STALE: Option<ExtendedDnsError> = Some(ExtendedDnsError::StaleAnswer);

/// Returns the records of a datacenter that has one instance of `web` at `address`, or none.
fn part(datacenter: &str, address: Option<&str>) -> FoundRecords {
    let mut state = State::default();
    if let Some(address) = address {
        let node = Node::new(NodeName::new("n1").unwrap(), address);
        let service = ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap());
        state.apply(Index(1), &Registration { service: Some(service), ..Registration::new(node) }.into());
    }
    FoundRecords::new(DatacenterName::new(datacenter).unwrap(), Arc::new(state), Authority::Unrestricted)
}

fn stale(part: FoundRecords) -> FoundRecords {
    FoundRecords { age: Some(Duration::from_secs(60)), ..part }
}

fn complete(parts: Vec<FoundRecords>) -> FederatedRecords {
    FederatedRecords { parts, ..FederatedRecords::default() }
}

fn partitioned(parts: Vec<FoundRecords>) -> FederatedRecords {
    FederatedRecords { unreachable: vec![DatacenterName::new("dc3").unwrap()], ..complete(parts) }
}

fn draft(name: &str, record_type: RecordType, records: &FederatedRecords) -> Option<AnswerDraft> {
    let question = DnsQuestion { name: DomainName::parse(name).unwrap(), record_type };
    let zone = Zone::new(DomainName::parse("consul").unwrap(), DatacenterName::new("dc1").unwrap());
    draft_from_records(&question, records, &zone, false, [127, 0, 0, 1].into())
}

#[track_caller]
fn check(name: &str, records: FederatedRecords, code: ResponseCode, error: Option<ExtendedDnsError>) {
    let draft = draft(name, RecordType::A, &records).unwrap();
    assert_eq!((draft.code, draft.extended_error), (code, error));
}

#[test]
fn an_answer_is_marked_as_stale_or_else_as_incomplete() {
    let name = "web.service._all.consul";
    let found = || part("dc2", Some("2.0.0.1"));
    check(name, complete(vec![found()]), ResponseCode::NoError, None);
    check(name, partitioned(vec![found()]), ResponseCode::NoError, INCOMPLETE);
    check(name, complete(vec![stale(found())]), ResponseCode::NoError, STALE);
    check(name, partitioned(vec![stale(found())]), ResponseCode::NoError, STALE);
}

#[test]
fn only_current_records_deny_a_name_with_a_location() {
    for name in ["web.service.dc2.consul", "web.service._all.consul"] {
        check(name, complete(Vec::new()), ResponseCode::NxDomain, None);
        check(name, complete(vec![part("dc2", None)]), ResponseCode::NxDomain, None);
        check(name, partitioned(vec![part("dc2", None)]), ResponseCode::ServFail, INCOMPLETE);
        check(name, complete(vec![stale(part("dc2", None))]), ResponseCode::ServFail, INCOMPLETE);
    }
}

#[test]
fn a_name_without_a_location_is_denied_if_it_was_unused_when_last_seen() {
    let name = "web.service.consul";
    check(name, partitioned(vec![part("dc1", None)]), ResponseCode::NxDomain, INCOMPLETE);
    check(name, complete(vec![stale(part("dc1", None))]), ResponseCode::NxDomain, STALE);
    check(name, partitioned(Vec::new()), ResponseCode::ServFail, INCOMPLETE);
}

#[test]
fn a_name_without_a_subject_needs_no_records() {
    check("dc2.consul", partitioned(Vec::new()), ResponseCode::NoError, None);
    assert_eq!(draft("web.example", RecordType::A, &complete(Vec::new())), None);
}

#[test]
fn an_alias_does_not_hide_the_ipv4_address_of_another_datacenter() {
    let cases = [
        ("2.0.0.1", RecordType::A, Some(RecordType::A)),
        ("2.0.0.1", RecordType::AAAA, None),
        ("other.example", RecordType::AAAA, Some(RecordType::CNAME)),
    ];
    for (address, record_type, expected) in cases {
        let records = complete(vec![part("dc1", Some("db.example")), part("dc2", Some(address))]);
        let draft = draft("web.service._all.consul", record_type, &records).unwrap();
        let first = draft.sets.iter().flatten().next().map(|bundle| bundle.answer.data.record_type());
        assert_eq!((draft.code, first), (ResponseCode::NoError, expected), "{address}, {record_type:?}");
    }
}
