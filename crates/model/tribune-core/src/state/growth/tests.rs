//! Tests of the size of the state, and of what commands add to it.

use super::*;
use crate::acl::{AccessLevel, AclId, AclKey, AclPolicy, Resource, Rule};
use crate::quota::ServerQuota;
use crate::state::NamedSize;
use crate::{
    Authority, CheckId, CommandOutcome, Deregistration, DeregistrationTarget, HealthStatus, Index, InstanceId, KvKey,
    KvPut, KvPutMode, KvValue, Node, NodeName, ServiceInstance, ServiceName, Session, SessionId, Transaction,
};

const SESSION: &str = "00000000-0000-0000-0000-000000000001";

fn node() -> Node {
    Node::new(NodeName::new("n1").unwrap(), "10.0.0.1")
}

fn check(id: &str, status: HealthStatus, output_bytes: usize) -> Check {
    let check = Check::new(CheckId::new(id).unwrap(), "alive", status);
    Check { service_id: Some(InstanceId::new("web").unwrap()), output: "é".repeat(output_bytes / 2).into(), ..check }
}

fn registration(service: &str, tags: usize, checks: Vec<Check>) -> Registration {
    let mut service = ServiceInstance::new(InstanceId::new(service).unwrap(), ServiceName::new(service).unwrap());
    service.tags = (0..tags).map(|number| number.to_string().into()).collect();
    Registration { service: Some(service), checks, ..Registration::new(node()) }
}

fn report(check: Check) -> Command {
    Registration { skip_node_update: true, checks: vec![check], ..Registration::new(node()) }.into()
}

fn put(key: &str, bytes: usize, mode: KvPutMode) -> KvChange {
    KvChange::Put(KvPut { key: KvKey::new(key).unwrap(), value: KvValue::from(vec![0; bytes]), flags: 0, mode })
}

fn set(key: &str, bytes: usize) -> Command {
    Command::Kv(put(key, bytes, KvPutMode::Always).into())
}

fn put_policy(rules: usize, is_new: bool) -> Command {
    let rule = |number| Rule::prefix(Resource::Key, format!("secret/{number}"), AccessLevel::Deny);
    let policy = AclPolicy {
        id: AclId::from_bytes([7; 16]),
        name: "team".into(),
        description: String::new(),
        text: String::new(),
        rules: (0..rules).map(rule).collect(),
        datacenters: Vec::new(),
    };
    Command::Acl(AclChange::Put { object: AclObject::Policy(policy), is_new }.into())
}

fn commit(state: &mut State, command: &Command) {
    let outcome = state.apply(Index(state.index().0 + 1), command).outcome;
    assert!(!matches!(outcome, CommandOutcome::Refused(_)), "{outcome:?}");
}

fn datacenter() -> State {
    let mut state = State::default();
    let session = Session::new(SessionId::new(SESSION).unwrap(), node().name);
    commit(&mut state, &registration("web", 1, vec![check("alive", HealthStatus::Passing, 0)]).into());
    commit(&mut state, &Command::Session(SessionChange::Create(session).into()));
    commit(&mut state, &set("a", 1000));
    commit(&mut state, &put_policy(1, true));
    state
}

#[test]
fn removing_everything_leaves_no_size() {
    let mut state = datacenter();
    commit(&mut state, &registration("web", 9, vec![check("alive", HealthStatus::Critical, 4000)]).into());
    assert_eq!(State::from_records(state.records()).unwrap().size(), state.size());

    commit(&mut state, &Command::Deregister(Deregistration { node: node().name, target: DeregistrationTarget::Node }));
    commit(&mut state, &Command::Kv(KvChange::DeleteTree("".into()).into()));
    commit(&mut state, &Command::Acl(AclChange::Remove(vec![AclKey::Policy(AclId::from_bytes([7; 16]))]).into()));
    assert_eq!(state.size(), StateSize::default());
}

#[test]
fn only_commands_that_add_data_count_as_growth() {
    let state = datacenter();
    let acquire = KvPutMode::Acquire(SessionId::new(SESSION).unwrap());
    let rename = [KvChange::DeleteTree("a".into()), put("b", 1000, KvPutMode::Always)].map(TxnOp::Kv);
    let cases = [
        ("a new key", set("b", 0), true),
        ("a longer value", set("a", 1001), true),
        ("a shorter value", set("a", 999), false),
        ("a lock on a key", Command::Kv(put("a", 1000, acquire).into()), false),
        ("a renamed key", Command::Transaction(Transaction(rename.into()).into()), false),
        ("a new instance", registration("db", 0, Vec::new()).into(), true),
        ("another tag", registration("web", 2, Vec::new()).into(), true),
        ("a tag fewer", registration("web", 0, Vec::new()).into(), false),
        ("a failure", report(check("alive", HealthStatus::Critical, 128)), false),
        ("a long output", report(check("alive", HealthStatus::Critical, 4000)), true),
        ("a new check", report(check("other", HealthStatus::Critical, 0)), true),
        ("maintenance", report(check("_service_maintenance:web", HealthStatus::Critical, 0)), false),
        ("a failed host", report(check("tribune-unreachable:web", HealthStatus::Critical, 0)), false),
        ("a check named like that", report(check("tribune-unreachable:2", HealthStatus::Critical, 0)), true),
        ("a rule that denies", put_policy(2, false), false),
        ("thousands of rules", put_policy(4000, false), true),
    ];
    for (name, command, is_growth) in cases {
        let growth = state.growth(&command);
        assert_eq!(growth.total() > 0, is_growth, "{name}");
        assert_eq!(growth.saturating_sub(state.growth_max(&command)), StateSize::default(), "{name}");
    }
}

#[test]
fn a_shortened_output_is_marked_and_is_no_growth() {
    let state = datacenter();
    let shortened = report(check("alive", HealthStatus::Critical, 4000)).with_short_outputs().unwrap();
    assert_eq!(state.growth(&shortened), StateSize::default());
    let Command::Register(registration) = &shortened else { panic!("{shortened:?}") };
    assert!(registration.checks[0].output.ends_with("é [cut: quota reached]"));
    assert_eq!(shortened.with_short_outputs(), None);
}

#[test]
fn known_checks_can_be_updated_without_their_service() {
    let state = datacenter();
    let known = check("alive", HealthStatus::Critical, 0);
    let grown = registration("web", 2, vec![known.clone(), check("new", HealthStatus::Passing, 0)]);
    let updates = state.check_updates_of(&grown).unwrap();
    assert_eq!(state.check_updates_of(&updates), None);
    assert_eq!(Command::from(updates), report(known));
}

#[test]
fn the_largest_prefixes_are_as_long_as_is_useful() {
    let mut state = datacenter();
    for (key, bytes) in [("app/config", 0), ("app/logs/1/a", 50_000), ("app/logs/2/a", 50_000), ("b", 0), ("c/d", 0)] {
        commit(&mut state, &set(key, bytes));
    }
    commit(&mut state, &registration("db", 100, Vec::new()).into());

    let names = |sizes: Vec<NamedSize<'_>>| sizes.iter().map(|size| size.name.to_owned()).collect::<Vec<_>>();
    let view = state.view(&Authority::Unrestricted);
    assert_eq!(names(view.largest_prefixes(2)), ["app/logs/", ""]);
    assert_eq!(names(view.largest_services(5)), ["db", "web"]);
}

/// The manual suggests 8 GB of memory and a disk of 20 GB, of which the system takes some.
#[test]
fn a_million_instances_fit_the_suggested_server_without_a_warning() {
    let mut state = State::default();
    for number in 0..100 {
        let id = InstanceId::new(format!("payments-api-{number:06}")).unwrap();
        let mut service = ServiceInstance::new(id.clone(), ServiceName::new("payments-api").unwrap());
        service.tags = ["primary".into(), "v2".into()].into();
        service.meta = [("version".into(), "2.14.1".into())].into_iter().collect();
        let check =
            Check { service_id: Some(id.clone()), ..check(&format!("service:{id}"), HealthStatus::Passing, 60) };
        let registration = Registration { service: Some(service), checks: vec![check], ..Registration::new(node()) };
        commit(&mut state, &registration.into());
    }
    let quota = ServerQuota::derive(Some(8_000_000_000), Some(17_000_000_000));
    let bytes = state.size().total() * 10_000;
    assert!(bytes < quota.bytes / 100 * 80, "{bytes} of {quota:?}");
}
