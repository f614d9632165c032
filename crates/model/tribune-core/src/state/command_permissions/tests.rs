//! Tests that write access to one service cannot affect another through any ID or command.

use std::sync::Arc;

use super::*;
use crate::acl::{AccessLevel, DefaultPolicy, Rights, Rule, TokenSecret};
use crate::authority::TokenAuthority;
use crate::command::CommandOutcome;
use crate::ids::{CheckId, Index, InstanceId, ServiceName};
use crate::kv::KvValue;
use crate::model::{HealthStatus, MeshRole};
use crate::state::Topic;

/// A caller with these rules: `service:web w, node_prefix: r`.
fn caller(rules: &str) -> Authority {
    let rules = rules.split(", ").filter(|rule| !rule.is_empty()).map(|rule| {
        let (subject, level) = rule.rsplit_once(' ').unwrap();
        let (kind, name) = subject.split_once(':').unwrap();
        let level =
            [("r", AccessLevel::Read), ("w", AccessLevel::Write)].into_iter().find(|it| it.0 == level).unwrap().1;
        match kind.strip_suffix("_prefix") {
            Some(kind) => Rule::prefix(Resource::parse(kind).unwrap(), name, level),
            None => Rule::exact(Resource::parse(kind).unwrap(), name, level),
        }
    });
    let rights = Arc::new(Rights::new(DefaultPolicy::Deny, &rules.collect::<Vec<_>>()));
    let secret = TokenSecret::new("s");
    Authority::Token(Arc::new(TokenAuthority::configured(secret, rights)))
}

fn node(name: &str) -> Node {
    Node::new(NodeName::new(name).unwrap(), "10.0.0.1")
}

fn service(id: &str, name: &str) -> ServiceInstance {
    ServiceInstance::new(InstanceId::new(id).unwrap(), ServiceName::new(name).unwrap())
}

fn check(id: &str, owner: Option<&str>) -> Check {
    let service_id = owner.map(|id| InstanceId::new(id).unwrap());
    Check { service_id, ..Check::new(CheckId::new(id).unwrap(), "", HealthStatus::Passing) }
}

fn register(on: &str, service: Option<ServiceInstance>, checks: Vec<Check>) -> Command {
    Registration { service, checks, ..Registration::new(node(on)) }.into()
}

fn deregister(on: &str, target: DeregistrationTarget) -> Command {
    Command::Deregister(Deregistration { node: NodeName::new(on).unwrap(), target })
}

/// A node `n` with an instance `x` of `db`, its check and one of the node.
fn datacenter() -> State {
    let mut state = State::default();
    let checks = vec![check("db-check", Some("x")), check("node-check", None)];
    assert_eq!(
        state.apply(Index(1), &register("n", Some(service("x", "db")), checks)).outcome,
        CommandOutcome::Applied
    );
    state
}

fn check_command(rules: &str, command: &Command, expected: &str) {
    let result = datacenter().permit(&caller(rules), command);
    let shown = result.err().map_or("allowed".to_owned(), |refused| refused.permission.to_string());
    assert_eq!(shown, expected, "{rules}: {command:?}");
}

const WEB: &str = "service:web w";

#[test]
fn replacing_an_instance_requires_write_on_both_services() {
    let replaces = register("n", Some(service("x", "web")), Vec::new());
    check_command(WEB, &replaces, "'node:write' on \"n\"");
    check_command("service:web w, service:db r", &replaces, "'service:write' on \"db\"");
    // A lookup of `db` also finds `DB`.
    check_command("service:DB w", &register("n", Some(service("z", "DB")), Vec::new()), "'service:write' on \"db\"");
    check_command("service:web w, service:db w", &replaces, "allowed");
    check_command(WEB, &register("n", Some(service("y", "web")), Vec::new()), "allowed");
    check_command(WEB, &register("m", Some(service("y", "web")), Vec::new()), "'node:write' on \"m\"");
    let proxy = MeshRole { kind: CONNECT_PROXY.into(), destination: "db".into(), ..MeshRole::default() };
    let proxy = ServiceInstance { mesh: Some(Arc::new(proxy)), ..service("p", "web") };
    check_command(WEB, &register("n", Some(proxy), Vec::new()), "'service:write' on \"db\"");
}

#[test]
fn check_update_requires_write_on_old_and_new_service() {
    let on_new = vec![check("db-check", Some("y"))];
    check_command(WEB, &register("n", Some(service("y", "web")), on_new), "'node:write' on \"n\"");
    check_command(WEB, &register("n", None, vec![check("c", Some("x"))]), "'node:write' on \"n\"");
    check_command(WEB, &register("n", None, vec![check("c", None)]), "'node:write' on \"n\"");
    check_command(WEB, &register("n", None, vec![check("c", Some("unknown"))]), "'node:write' on \"n\"");
    check_command("service:db w", &register("n", None, vec![check("db-check", Some("x"))]), "allowed");
}

#[test]
fn reserved_check_ids_require_node_write() {
    const DENIED: &str = "'node:write' on \"n\"";
    let both = "service:db w, node:n w";
    let writes = |id: &str, owner: Option<&str>| {
        let operation = TxnOp::Check(NodeName::new("n").unwrap(), CatalogOp::Set(check(id, owner).into()));
        [register("n", None, vec![check(id, owner)]), Command::Transaction(Box::new(Transaction(vec![operation])))]
    };
    for (rules, id, owner, expected) in [
        ("service:db w", "serfHealth", Some("x"), DENIED),
        ("service:db w", "SERFHEALTH", Some("x"), DENIED),
        ("service:db w", "_Node_Maintenance", Some("x"), DENIED),
        ("service:db w", "tribune-unreachable:x", Some("x"), DENIED),
        ("service:db w", "_service_maintenance:other", Some("x"), DENIED),
        ("service:db w", "_service_maintenance:X", Some("x"), "allowed"),
        (both, "serfHealth", Some("x"), DENIED),
        (both, "serfHealth", None, "allowed"),
    ] {
        writes(id, owner).iter().for_each(|command| check_command(rules, command, expected));
    }

    let mut state = datacenter();
    let mark = check("tribune-unreachable:x", Some("x"));
    state.apply(Index(2), &register("n", None, vec![mark.clone()]));
    assert!(state.permit(&caller("service:db w"), &deregister("n", DeregistrationTarget::Check(mark.id))).is_err());
}

#[test]
fn node_write_is_required_only_if_the_node_changes() {
    let moved: Command = Registration::new(Node { address: "10.0.0.2".into(), ..node("n") }).into();
    check_command(WEB, &moved, "'node:write' on \"n\"");
    check_command("", &register("n", None, Vec::new()), "allowed");
    let mut state = State::default();
    let victim = Node { id: "6ba7b810-9dad-11d1-80b4-00c04fd430c8".into(), ..node("victim") };
    state.apply(Index(1), &Registration::new(victim.clone()).into());
    let renamed = Registration::new(Node { name: NodeName::new("mine").unwrap(), ..victim }).into();
    let refused = state.permit(&caller("node:mine w"), &renamed).unwrap_err();
    assert_eq!(refused.permission.name, "victim");
}

#[test]
fn deregistration_requires_service_or_node_write() {
    let instance = |id: &str| deregister("n", DeregistrationTarget::Instance(InstanceId::new(id).unwrap()));
    let check = |id: &str| deregister("n", DeregistrationTarget::Check(CheckId::new(id).unwrap()));
    check_command(WEB, &instance("x"), "'node:write' on \"n\"");
    check_command("service:db w", &instance("x"), "allowed");
    check_command("node:n w", &instance("x"), "allowed");
    check_command(WEB, &instance("unknown"), "'node:write' on \"n\"");
    check_command("service:db w", &check("db-check"), "allowed");
    check_command("service:db w", &check("node-check"), "'node:write' on \"n\"");
    check_command("service:db w", &deregister("n", DeregistrationTarget::Node), "'node:write' on \"n\"");
    check_command(WEB, &deregister("gone", DeregistrationTarget::Node), "'node:write' on \"gone\"");
}

#[test]
fn all_denied_transaction_operations_are_reported() {
    let on = NodeName::new("n").unwrap();
    let key = |key: &str| KvKey::new(key).unwrap();
    let put = |at: &str| {
        TxnOp::Kv(KvChange::Put(crate::kv::KvPut {
            key: key(at),
            value: KvValue::default(),
            flags: 0,
            mode: crate::kv::KvPutMode::Always,
        }))
    };

    let transaction = Transaction(vec![
        put("a/1"),
        put("b"),
        TxnOp::Service(on.clone(), CatalogOp::Set(Box::new(service("x", "web")))),
        TxnOp::Service(on.clone(), CatalogOp::Delete(InstanceId::new("x").unwrap())),
        TxnOp::Check(on, CatalogOp::Set(Box::new(check("db-check", None)))),
        TxnOp::KvRead(KvRead::Get(key("b"))),
        TxnOp::Kv(KvChange::DeleteTree("a".into())),
    ]);

    let caller = caller("key_prefix:a/ w, service:web w");
    let refused = datacenter().refused_operations(&caller, &transaction);
    assert_eq!(refused.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [1, 2, 3, 4, 6]);

    let (readable, positions) = transaction.readable_part(&caller);
    assert_eq!((readable.0.len(), positions), (6, vec![0, 1, 2, 3, 4, 6]));
}

#[test]
fn slices_are_filtered_by_acl() {
    let mut state = datacenter();
    state.apply(Index(2), &register("n", Some(service("y", "web")), vec![check("web-check", Some("y"))]));
    let shown = |rules: &str| {
        let caller = caller(rules);
        let records = state.view(&caller).slice(&Topic::Node(FoldedName::new("n")));
        let state = State::from_records(records).unwrap();
        let view = state.view(&Authority::Unrestricted);
        let names: Vec<_> = view.checks().map(|check| check.check.value.id.to_string()).collect();
        (view.nodes().count(), view.services().count(), names.join(" "))
    };
    assert_eq!(shown("node:n r, service:web r"), (1, 1, "node-check web-check".to_owned()));
    assert_eq!(shown("service:web r"), (0, 0, String::new()));
    assert_eq!(shown("node:n r"), (1, 0, "node-check".to_owned()));
}

#[test]
fn service_name_case_does_not_bypass_acl() {
    let mut state = datacenter();
    state.apply(Index(2), &register("a", Some(service("evil", "DB")), Vec::new()));
    let seen = |rules: &str| {
        let caller = caller(rules);
        let view = state.view(&caller);
        view.instances("db").map(|it| it.service.value.id.to_string()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(seen("node_prefix: r, service:DB r"), "evil");
    assert_eq!(seen("node_prefix: r, service:db r"), "x");

    let session = |node: &str| {
        let id = crate::session::SessionId::new("6ba7b810-9dad-11d1-80b4-00c04fd430c8").unwrap();
        let session = crate::session::Session::new(id, NodeName::new(node).unwrap());
        Command::Session(Box::new(SessionChange::Create(session)))
    };
    check_command("session:N w", &session("N"), "'session:write' on \"n\"");
}
