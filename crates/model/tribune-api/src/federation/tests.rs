//! Tests of the rows and problems that a federation's status produces.

use std::time::Duration;

use serde_json::json;
use tribune_core::federation::{CacheProblem, ClusterId, FederationChange, NameConflict, WanServer};
use tribune_core::{Command, Index, State};

use super::*;
use crate::diagnosis::{ProblemKind, ProblemSeverity};

const DAY: u64 = 24 * 3600;
/// 2027-01-15T08:00:00Z, in seconds.
const NOW: u64 = 1_800_000_000;

fn name(text: &str) -> DatacenterName {
    DatacenterName::new(text).unwrap()
}

/// A datacenter with one server, which follows the primary `dc1`.
fn datacenter(text: &str, state: LinkState, reason: &str) -> DatacenterStatus {
    let tags = [(VERSION_TAG, "0.1.0".to_owned()), (CERTIFICATE_END_TAG, (NOW + 14 * DAY).to_string())];
    let server = WanServer {
        version: 1,
        status: WanServerStatus::Alive,
        address: ([10, 0, 0, 1], 8302).into(),
        tags: tags.map(|(key, value)| (key.to_owned(), value)).into(),
        via: Vec::new(),
        primary: Some(name("dc1")),
        is_primary_by_default: false,
        log_id: None,
    };

    let mut entry = DatacenterEntry::new(name(text));
    entry.cluster = Some(ClusterId(format!("id-{text}").into()));
    entry.servers.insert("s1".into(), server);

    let since = Timestamp(NOW * 1000);
    DatacenterStatus {
        entry,
        state,
        trust: DatacenterTrust::Trusted,
        since,
        reason: reason.to_owned(),
        conflict: None,
        round_trip: None,
        cache_age: None,
    }
}

fn with_server(mut datacenter: DatacenterStatus, change: impl FnMut(&mut WanServer)) -> DatacenterStatus {
    datacenter.entry.servers.values_mut().for_each(change);
    datacenter
}

/// The status of `dc1` with these other datacenters.
fn federation(others: impl IntoIterator<Item = DatacenterStatus>) -> FederationStatus {
    let datacenters = std::iter::once(datacenter("dc1", LinkState::Local, "")).chain(others).collect();
    FederationStatus { datacenters, ..FederationStatus::default() }
}

fn conflict() -> NameConflict {
    NameConflict {
        datacenter: name("twin"),
        owner: ClusterId("id-old".into()),
        owner_addresses: vec![([10, 0, 0, 1], 8302).into()],
        claimant: ClusterId("id-new".into()),
        claimant_addresses: vec![([10, 0, 0, 2], 8302).into()],
    }
}

fn describe(status: &FederationStatus, disclosure: FederationDisclosure) -> FederationBody {
    FederationBody::new(status, Timestamp(NOW * 1000), Some(&name("dc1")), disclosure)
}

/// Asserts that there is one problem for each expected text, and that it contains the text.
#[track_caller]
fn check(status: &FederationStatus, expected: &[&str]) {
    let problems = describe(status, FederationDisclosure::Full).problems;
    assert_eq!(problems.len(), expected.len(), "{problems:#?}");
    assert!(problems.iter().zip(expected).all(|(problem, part)| problem.to_string().contains(part)), "{problems:#?}");
}

#[test]
fn a_row_has_all_fields_and_can_be_read_back() {
    let mut edge = datacenter("edge", LinkState::Relayed(name("hub")), "connection\u{1b}refused");
    edge.round_trip = Some(Duration::from_millis(250));
    edge.cache_age = Some(Duration::from_secs(2));
    let status = federation([edge]);
    let expected = json!({"Name": "edge", "State": "relayed via hub", "Since": "2027-01-15T08:00:00Z",
        "Relay": "hub", "Trust": "trusted", "Drained": false,
        "Reason": "connection refused", "Servers": 1, "ServersAlive": 1, "RoundTrip": 0.25, "Primary": "dc1",
        "Version": "0.1.0", "CertificateExpires": "2027-01-29T08:00:00Z", "CacheAge": 2.0, "ClusterID": "id-edge"});
    assert_eq!(json!(describe(&status, FederationDisclosure::Full))["Datacenters"][1], expected);
    for disclosure in [FederationDisclosure::Full, FederationDisclosure::Summary] {
        let body = describe(&status, disclosure);
        assert_eq!(serde_json::from_str::<FederationBody>(&json!(body).to_string()).unwrap(), body);
    }
}

#[test]
fn working_links_and_removals_are_not_problems() {
    let mut removed = datacenter("old", LinkState::Rejected, "removed by an operator");
    removed.entry.remove();
    let relayed = datacenter("a", LinkState::Relayed(name("b")), "timed out");
    let status = federation([relayed, datacenter("b", LinkState::InboundOnly, "timed out"), removed]);
    check(&status, &[]);
    assert!(!describe(&status, FederationDisclosure::Summary).datacenters.iter().any(DatacenterBody::is_cut_off));
}

#[test]
fn a_rejected_link_is_shown_as_unreachable_unless_the_datacenter_was_removed() {
    let mut removed = datacenter("old", LinkState::Rejected, "removed by an operator");
    removed.entry.remove();
    let status = federation([datacenter("edge", LinkState::Rejected, "unknown CA"), removed]);
    let body = describe(&status, FederationDisclosure::Summary);
    let states: Vec<_> = body.datacenters.iter().map(|it| (it.state.clone(), it.is_cut_off())).collect();
    assert_eq!(
        states,
        [(DatacenterState::Local, false), (DatacenterState::Unreachable, true), (DatacenterState::Removed, false)]
    );
    assert!(json!(body.datacenters[2]).get("Since").is_none());
    check(&status, &["unknown CA. Fix the cause"]);
}

#[test]
fn a_restricted_secondary_is_not_reported_as_not_added() {
    let mut status = federation(["office", "shop"].map(|name| datacenter(name, LinkState::Direct, "")));
    let mut state = State::default();
    state.apply(Index(10), &Command::from(FederationChange::Restrict { pattern: "shop".into(), is_restricted: true }));
    status.compare_with(&state, &name("dc1"), true);
    assert_eq!(status.not_added, [name("office")]);
}

#[test]
fn losing_all_other_datacenters_is_one_problem() {
    let lost = |text| datacenter(text, LinkState::Unreachable, "timed out");
    let one = "Datacenter a has been unreachable for 0 s (since 2027-01-15 08:00 UTC): timed out. Check";
    check(&federation([lost("a")]), &[one]);
    check(&federation([lost("a"), lost("b")]), &["All 2 other datacenters have been unreachable for 0 s"]);
    check(&federation([lost("a"), lost("b"), datacenter("c", LinkState::Direct, "")]), &[one, "Datacenter b"]);
    check(&federation([lost("a"), datacenter("b", LinkState::Rejected, "unknown CA")]), &[one, "unknown CA"]);
}

#[test]
fn the_remedy_for_a_cut_link_has_the_advertised_ports() {
    let lost = |text, port| {
        let lost =
            DatacenterStatus { since: Timestamp((NOW - 200) * 1000), ..datacenter(text, LinkState::Unreachable, "") };
        with_server(lost, |server| server.address.set_port(port))
    };
    let one = "for 3 min (since 2027-01-15 07:56 UTC). Check its servers and the network to their port 18302;";
    check(&federation([lost("a", 18302)]), &[one]);
    check(&federation([lost("a", 443), lost("b", 443)]), &["the network to their port 443, and"]);
    check(&federation([lost("a", 9302), lost("b", 443)]), &["the network to their ports 443, 9302, and"]);

    let mut without_servers = lost("a", 443);
    without_servers.entry.servers.clear();
    check(&federation([without_servers]), &["the network to their WAN port;"]);
}

#[test]
fn a_conflict_is_reported_once() {
    let with_conflict = |hub| FederationStatus { conflicts: vec![conflict()], ..federation([hub]) };
    check(&with_conflict(datacenter("hub", LinkState::Direct, "")), &["id-new (10.0.0.2:8302)"]);

    let rejected = datacenter("hub", LinkState::Rejected, "any wording");
    check(&with_conflict(rejected.clone()), &["any wording", "id-new"]);
    check(&with_conflict(DatacenterStatus { conflict: Some(conflict()), ..rejected }), &["any wording"]);
}

#[test]
fn a_full_cache_is_a_warning_but_a_failing_one_is_not() {
    let mut status = federation([datacenter("a", LinkState::Direct, "")]);
    for (problem, is_warning) in
        [(CacheProblem::TooLarge, true), (CacheProblem::Stalled, false), (CacheProblem::Unsaved, false)]
    {
        status.cache_problems = vec![(name("a"), problem)];
        assert_eq!(!describe(&status, FederationDisclosure::Full).problems[0].is_critical(), is_warning, "{problem:?}");
    }
}

#[test]
fn certificates_are_reported_within_two_weeks_of_expiry() {
    let ending = |end: u64| {
        let set_end = |server: &mut WanServer| drop(server.tags.insert(CERTIFICATE_END_TAG.into(), end.to_string()));
        federation([with_server(datacenter("a", LinkState::Direct, ""), set_end)])
    };
    check(&ending(NOW + 13 * DAY), &["datacenter a expires soon: that of s1, at 2027-01-28 08:00 UTC"]);
    check(&ending(NOW - 1), &["datacenter a has expired"]);
    check(&ending(u64::MAX), &[]);
    let problems = describe(&ending(NOW), FederationDisclosure::Summary).problems;
    assert_eq!((problems[0].kind, problems[0].subject.as_str()), (ProblemKind::CertificateExpiring, "a"));
}

#[test]
fn only_reachable_datacenters_can_disagree_about_the_primary() {
    let dissenting = |state, is_by_default| {
        let change = |it: &mut WanServer| (it.primary, it.is_primary_by_default) = (Some(name("a")), is_by_default);
        federation([with_server(datacenter("a", state, ""), change), datacenter("b", LinkState::Direct, "")])
    };
    check(&dissenting(LinkState::Direct, false), &["disagree about the primary: it is a for a; dc1 for b, dc1."]);
    check(&dissenting(LinkState::Direct, true), &["primary_datacenter is not set in a,"]);
    assert_eq!(primary_disagreement(&dissenting(LinkState::Unreachable, false)), None);
}

#[test]
fn a_usurper_is_never_recommended_and_is_no_fault_of_a_working_secondary() {
    for (primary_state, secondary_state, trust, is_warning) in [
        (LinkState::Local, LinkState::Direct, DatacenterTrust::Trusted, false),
        (LinkState::Local, LinkState::Direct, DatacenterTrust::Restricted, true),
        (LinkState::Direct, LinkState::Local, DatacenterTrust::Trusted, true),
        (LinkState::Unreachable, LinkState::Local, DatacenterTrust::Trusted, false),
    ] {
        let usurper = DatacenterStatus { trust, ..datacenter("usurper", LinkState::Direct, "") };
        let usurper = with_server(usurper, |server| server.primary = Some(name("usurper")));
        let datacenters = vec![datacenter("dc1", primary_state, ""), datacenter("dc2", secondary_state, ""), usurper];
        let status = FederationStatus { datacenters, ..FederationStatus::default() };
        let problem = describe(&status, FederationDisclosure::Full).problems.pop().unwrap();
        assert!(
            problem.to_string().contains("disagree") && !problem.to_string().contains("primary usurper"),
            "{problem:?}"
        );
        assert_eq!(!problem.is_critical(), is_warning, "{problem:?}");
    }
}

#[test]
fn a_summary_has_the_same_problems_without_addresses_ids_or_versions() {
    let status = FederationStatus {
        conflicts: vec![conflict()],
        join_failure: Some("10.0.0.9 refused".to_owned()),
        ..federation([datacenter("a", LinkState::Unreachable, "10.0.0.1 timed out")])
    };
    check(&status, &["10.0.0.1 timed out", "id-new", "retry_join_wan has not joined any other datacenter: 10.0.0.9"]);
    let summary = describe(&status, FederationDisclosure::Summary);
    assert_eq!(summary.problems.len(), 3);
    let text = json!(summary).to_string();
    assert!(["10.0.0", "id-", "0.1.0", "Reason"].iter().all(|secret| !text.contains(secret)), "{text}");
}

#[test]
fn a_drain_is_planned() {
    let mut state = State::default();
    state.apply(Index(1), &Command::from(FederationChange::Drain { datacenter: name("dc1"), is_drained: true }));
    let mut status = federation([]);
    status.compare_with(&state, &name("dc1"), false);
    check(&status, &["tribune federation undrain dc1"]);
    let body = describe(&status, FederationDisclosure::Summary);
    assert!(body.datacenters[0].drained && body.problems[0].severity == ProblemSeverity::Planned);
}

#[test]
fn the_problems_are_sorted_by_severity() {
    let mut state = State::default();
    state.apply(Index(1), &Command::from(FederationChange::Drain { datacenter: name("dc1"), is_drained: true }));
    let mut status = federation([]);
    status.compare_with(&state, &name("dc1"), false);

    let mut removed = DatacenterStatus { state: LinkState::Unreachable, ..status.datacenters[0].clone() };
    removed.entry.name = name("removed");
    removed.entry.is_removed = true;
    let faulty = with_server(datacenter("faulty", LinkState::Direct, ""), |server| {
        server.primary = Some(name("faulty"));
        server.tags.insert(CERTIFICATE_END_TAG.to_owned(), NOW.to_string());
    });
    status.datacenters.extend([removed, faulty, datacenter("lost", LinkState::Unreachable, "")]);
    status.cache_problems.extend([(name("faulty"), CacheProblem::TooLarge)]);
    check(&status, &["lost has been unreachable", "disagree", "has expired", "do not all fit", "undrain dc1"]);
}

fn awaited(text: &str) -> DatacenterStatus {
    let entry = DatacenterEntry { is_awaited: true, ..DatacenterEntry::new(name(text)) };
    DatacenterStatus { entry, ..datacenter(text, LinkState::Unreachable, "") }
}

/// The status of `own`, which has the built-in CA.
fn invited(own: &str, others: impl IntoIterator<Item = DatacenterStatus>) -> FederationStatus {
    let datacenters = std::iter::once(datacenter(own, LinkState::Local, "")).chain(others).collect();
    FederationStatus { datacenters, has_builtin_ca: true, ..FederationStatus::default() }
}

#[test]
fn the_primary_invites_the_secondary_whichever_reports_the_problem() {
    let invite = "`sudo tribune invite -datacenter=dc2` on a server of dc1";
    let rejected = |text| datacenter(text, LinkState::Rejected, "unknown CA");
    check(&invited("dc1", [awaited("dc2")]), &[invite]);
    check(&invited("dc2", [awaited("a"), awaited("dc1")]), &[invite]);
    check(&invited("dc1", [rejected("dc2")]), &[invite]);
    check(&invited("dc2", [rejected("a"), rejected("dc1")]), &[invite]);
    check(&FederationStatus { not_added: vec![name("dc2")], ..invited("dc1", []) }, &[invite]);
    check(&federation([awaited("dc2")]), &["retry_join_wan"]);
}

#[test]
fn an_awaited_datacenter_does_not_hide_an_isolation() {
    let lost = |text| datacenter(text, LinkState::Unreachable, "timed out");
    check(&federation([lost("a"), lost("b"), awaited("c")]), &["All 2 other", "from a snapshot: c."]);
}

#[test]
fn a_lost_primary_is_replaced_once_and_by_a_trusted_datacenter() {
    let lost = |text| datacenter(text, LinkState::Unreachable, "timed out");
    check(&invited("dc2", [lost("dc1")]), &["federation primary dc2` on a server of dc2"]);
    check(&invited("dc2", [lost("a"), lost("dc1")]), &["only if dc1 is gone for good, promote"]);
    check(&invited("dc2", [lost("a")]), &["federation remove a` on a server of dc1"]);
    check(&invited("dc1", [lost("a")]), &["restore its backup; only if it is retired, run"]);

    let promoted = with_server(datacenter("a", LinkState::Direct, ""), |server| server.primary = Some(name("a")));
    check(&invited("dc2", [promoted, lost("dc1")]), &["federation primary NAME", "disagree"]);
    let mut restricted = invited("shop", [lost("dc1")]);
    restricted.datacenters[0].trust = DatacenterTrust::Restricted;
    check(&restricted, &["federation primary NAME"]);
}
