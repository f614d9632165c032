//! Reads through the indexes of the catalog return what a scan does, with the same omissions, in every kind of state.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use tribune_core::acl::{Access, AccessLevel, DefaultPolicy, Permission, Resource, Rights, Rule, TokenSecret};
use tribune_core::membership::{AGENT_META_KEY, KEPT_KIND};
use tribune_core::node_lease::LEASE_TTL_KEY;
use tribune_core::state::{
    CheckClass, CheckView, InstanceView, LIVENESS_CHECK, NodeClass, NodeView, ProvisionalCatalog, SnapshotRecord, View,
};
use tribune_core::{
    AccessObserver, Authority, CONNECT_PROXY, CatalogOp, Check, CheckDefinition, CheckId, Command, Deregistration,
    DeregistrationTarget, FoldedName, HealthStatus, Index, InstanceId, MeshRole, Node, NodeName, Registration,
    ServiceInstance, ServiceName, State, TokenAuthority, Topic, Transaction, TxnOp,
};

use crate::laws::replay;

const NODES: [&str; 5] = ["a", "A", "b.x.y", "B.X.y", "c.y"];
const SERVICES: [&str; 4] = ["web", "Web", "api", "apiΣ"];
const META: [(&str, &str); 5] =
    [("rack", "r1"), ("rack", "r2"), ("env", "r1"), (AGENT_META_KEY, ""), (LEASE_TTL_KEY, "1m")];
const NODE_CLASSES: [&[NodeClass<'_>]; 10] = [
    &[],
    &[NodeClass::Meta("rack", "r1")],
    &[NodeClass::Meta("rack", "r2"), NodeClass::Meta("env", "r1")],
    &[NodeClass::Meta("rack", "r1"), NodeClass::Meta("rack", "r2")],
    &[NodeClass::Below("y")],
    &[NodeClass::Below("x.y"), NodeClass::Meta(AGENT_META_KEY, "")],
    &[NodeClass::Below("b.x.y")],
    &[NodeClass::Leased],
    &[NodeClass::Unmonitored],
    &[NodeClass::Foldable],
];

fn name() -> impl Strategy<Value = NodeName> {
    select(&NODES[..]).prop_map(|name| NodeName::new(name).expect("a valid name"))
}

fn instance_id() -> impl Strategy<Value = InstanceId> {
    select(&["i", "I", "j"][..]).prop_map(|id| InstanceId::new(id).expect("a valid id"))
}

fn check_id() -> impl Strategy<Value = CheckId> {
    select(&["c", "C", "d", LIVENESS_CHECK][..]).prop_map(|id| CheckId::new(id).expect("a valid id"))
}

fn node() -> impl Strategy<Value = Node> {
    (name(), select(&["", "id-1", "id-2"][..]), vec(select(&META[..]), 0..4)).prop_map(|(name, id, meta)| {
        let meta = meta.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
        Node { id: id.into(), meta, ..Node::new(name, "1.1.1.1") }
    })
}

fn service() -> impl Strategy<Value = ServiceInstance> {
    let parts = (instance_id(), select(&SERVICES[..]), any::<bool>(), option::of(select(&SERVICES[..])));
    parts.prop_map(|(id, name, connect_native, destination)| {
        let proxy = |to: &str| MeshRole {
            kind: CONNECT_PROXY.into(),
            destination: to.into(),
            proxy: "".into(),
            is_sidecar: false,
        };
        let service = ServiceInstance::new(id, ServiceName::new(name).expect("a valid name"));
        ServiceInstance { connect_native, mesh: destination.map(proxy).map(Arc::new), ..service }
    })
}

fn check() -> impl Strategy<Value = Check> {
    let status = select(&[HealthStatus::Passing, HealthStatus::Warning, HealthStatus::Critical][..]);
    let parts = (check_id(), status, option::of(instance_id()), select(&["", KEPT_KIND, "unreachable"][..]));
    (parts, any::<bool>()).prop_map(|((id, status, service_id, kind), is_defined)| {
        let definition = is_defined.then(|| Arc::new(CheckDefinition::default()));
        Check { service_id, kind: kind.into(), definition, ..Check::new(id, "check", status) }
    })
}

fn command() -> impl Strategy<Value = Command> {
    let registration = (node(), any::<bool>(), option::of(service()), vec(check(), 0..3)).prop_map(
        |(node, skip_node_update, service, checks)| Registration { node, skip_node_update, service, checks }.into(),
    );
    let target = prop_oneof![
        Just(DeregistrationTarget::Node),
        instance_id().prop_map(DeregistrationTarget::Instance),
        check_id().prop_map(DeregistrationTarget::Check)
    ];
    let removal = (name(), target).prop_map(|(node, target)| Command::Deregister(Deregistration { node, target }));
    // An operation on an absent node or instance rolls back those before it.
    let operation = prop_oneof![
        node().prop_map(|node| TxnOp::Node(CatalogOp::Set(Box::new(node)))),
        (name(), service()).prop_map(|(node, service)| TxnOp::Service(node, CatalogOp::Set(Box::new(service)))),
        (name(), check()).prop_map(|(node, check)| TxnOp::Check(node, CatalogOp::Set(Box::new(check)))),
        (name(), check_id()).prop_map(|(node, id)| TxnOp::Check(node, CatalogOp::Delete(id))),
    ];
    let transaction = vec(operation, 1..4).prop_map(|all| Command::Transaction(Box::new(Transaction(all))));
    prop_oneof![4 => registration, 1 => removal, 2 => transaction]
}

fn caller() -> impl Strategy<Value = Authority> {
    let resource = select(&[Resource::Node, Resource::Service][..]);
    let name = select(&["", "", "a", "A", "b", "B.X.y", "c.y", "w", "W", "web", "Web", "api", "apiΣ"][..]);
    let level = select(&[AccessLevel::Read, AccessLevel::Deny][..]);
    let rule = (resource, name, any::<bool>(), level).prop_map(|(resource, name, is_prefix, level)| Rule {
        resource,
        name: name.into(),
        is_prefix,
        level,
    });
    (select(&[DefaultPolicy::Allow, DefaultPolicy::Deny][..]), vec(rule, 0..4)).prop_map(|(default, rules)| {
        let rights = Arc::new(Rights::new(default, &rules));
        Authority::Token(Arc::new(TokenAuthority::configured(TokenSecret::ANONYMOUS, rights)))
    })
}

fn is_in(node: &NodeView<'_>, class: NodeClass<'_>) -> bool {
    let meta = &node.node().value.meta;
    match class {
        NodeClass::Meta(key, value) => meta.get(key).is_some_and(|held| held == value),
        NodeClass::Below(domain) => node.name().as_str().to_lowercase().ends_with(&format!(".{domain}")),
        NodeClass::Leased => meta.get(LEASE_TTL_KEY).is_some(),
        NodeClass::Foldable => node.name().as_str().chars().any(char::is_uppercase),
        NodeClass::Unmonitored => {
            meta.get(AGENT_META_KEY).is_some() && node.check(LIVENESS_CHECK).is_none_or(|it| it.service.is_some())
        }
    }
}

/// Returns the result of a read as text, followed by whether it has recorded an omission.
fn outcome<T: Debug>(state: &State, caller: &Authority, read: impl FnOnce(View<'_>) -> T) -> String {
    let omission = AtomicBool::new(false);
    let result = read(state.view(caller).tracking_omissions(&omission));
    format!("{result:?} {omission:?}")
}

fn check_names<'a>(checks: impl IntoIterator<Item = CheckView<'a>>) -> Vec<String> {
    checks.into_iter().map(|it| format!("{} {}", it.node.value.name, it.check.value.id)).collect()
}

fn instance_names<'a>(instances: impl IntoIterator<Item = InstanceView<'a>>) -> Vec<(FoldedName, FoldedName)> {
    instances.into_iter().map(|it| (it.node.value.name.folded(), it.service.value.id.folded())).collect()
}

fn all_instances(view: View<'_>) -> impl Iterator<Item = InstanceView<'_>> {
    view.services().flat_map(move |service| view.instances(service.name().as_str()))
}

fn compare_with_scan(state: &State, caller: &Authority) -> Result<(), TestCaseError> {
    let everything = state.view(&Authority::Unrestricted);
    for classes in NODE_CLASSES {
        let is_selected = |name: &NodeName| {
            everything.node(name.as_str()).is_some_and(|node| classes.iter().all(|class| is_in(&node, *class)))
        };
        let indexed = |view: View<'_>| view.nodes_in(classes).iter().map(|it| it.name().clone()).collect::<Vec<_>>();
        let scanned = |view: View<'_>| view.nodes().map(|it| it.name().clone()).filter(is_selected).collect::<Vec<_>>();
        prop_assert_eq!(outcome(state, caller, indexed), outcome(state, caller, scanned), "{:?}", classes);

        let indexed = |view: View<'_>| check_names(view.checks_on(classes));
        let scanned = |view: View<'_>| check_names(view.checks().filter(|it| is_selected(&it.node.value.name)));
        prop_assert_eq!(outcome(state, caller, indexed), outcome(state, caller, scanned), "{:?}", classes);

        let indexed = |view: View<'_>| instance_names(view.instances_on(classes));
        let scanned = |view: View<'_>| {
            BTreeSet::from_iter(instance_names(all_instances(view).filter(|it| is_selected(&it.node.value.name))))
        };
        let scanned = |view: View<'_>| Vec::from_iter(scanned(view));
        prop_assert_eq!(outcome(state, caller, indexed), outcome(state, caller, scanned), "{:?}", classes);
    }

    for class in CheckClass::ALL {
        let indexed = |view: View<'_>| check_names(view.checks_in(class));
        let scanned = |view: View<'_>| check_names(view.checks().filter(|it| class.includes(&it.check.value)));
        prop_assert_eq!(outcome(state, caller, indexed), outcome(state, caller, scanned), "{:?}", class);
    }

    for destination in SERVICES.map(FoldedName::new) {
        let serves = |it: &InstanceView<'_>| it.service.value.mesh_destination().as_ref() == Some(&destination);
        let indexed = |view: View<'_>| instance_names(view.mesh_instances(&destination));
        let scanned = |view: View<'_>| instance_names(all_instances(view).filter(serves));
        prop_assert_eq!(outcome(state, caller, indexed), outcome(state, caller, scanned), "{}", destination);
    }

    let is_restricted = |name: &FoldedName| {
        state.view(caller).instances(name.as_str()).count() < everything.instances(name.as_str()).count()
    };
    let restricted: BTreeSet<_> = everything.services().map(|it| it.name().folded()).filter(is_restricted).collect();
    prop_assert!(state.view(caller).restricted_services().is_none_or(|found| found == restricted), "{:?}", restricted);

    let failing = all_instances(everything).filter(|it| it.status() != HealthStatus::Passing);
    let failing: BTreeSet<_> = failing.map(|it| it.service.value.name.folded()).collect();
    prop_assert_eq!(state.failing_services(), failing);
    prop_assert_eq!(state.catalog_counts().instances, all_instances(everything).count());
    Ok(())
}

fn load(records: impl IntoIterator<Item = SnapshotRecord>) -> State {
    State::from_records(records).expect("records that make a state")
}

proptest! {
    #[test]
    fn indexed_reads_equal_scans(log in vec(command(), 1..40), caller in caller()) {
        let mut state = State::default();
        for (at, command) in log.iter().enumerate() {
            state.apply(Index(at as u64 + 1), command);
            // This compares the entries, so it also finds one that is left over.
            prop_assert_eq!(&load(state.records()), &state, "after {:?}", command);
        }
        compare_with_scan(&state, &caller)?;
        compare_with_scan(&load(state.records().map(|record| record.rebased_to(Index(100)))), &caller)?;
    }

    #[test]
    fn a_slice_is_scanned_until_its_first_command(
        log in vec(command(), 1..30), rest in vec(command(), 1..10), caller in caller(),
    ) {
        let mut state = State::default();
        replay::commands(&mut state, 1, &log);
        let mut slice = load(state.view(&Authority::Unrestricted).slice(&Topic::Checks));
        compare_with_scan(&slice, &caller)?;
        replay::commands(&mut slice, 100, &rest);
        compare_with_scan(&slice, &caller)?;
    }

    #[test]
    fn a_provisional_catalog_keeps_its_indexes(logs in vec(vec(command(), 1..15), 3), caller in caller()) {
        let mut log = State::default();
        replay::commands(&mut log, 1, &logs[0]);
        let mut provisional = ProvisionalCatalog::new(&log, 1);
        let mut other = ProvisionalCatalog::new(&log, 2);
        for command in logs[1].iter().filter(|command| !matches!(command, Command::Transaction(_))) {
            provisional.apply(command);
        }
        other.adopt(provisional.changes()).expect("valid changes");
        compare_with_scan(other.state(), &caller)?;
        replay::commands(&mut log, 100, &logs[2]);
        provisional.follow_log(&log, &[]);
        compare_with_scan(provisional.state(), &caller)?;
    }
}

/// Counts the nodes and instances that a view shows, each of which is checked against its rules.
#[derive(Debug, Default)]
struct AccessCounter(AtomicUsize);

impl AccessObserver for AccessCounter {
    fn note_allowed(&self, _: Resource, _: &str, _: Access) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn note_refused(&self, _: &Permission) {}
}

#[test]
fn the_search_for_hidden_instances_skips_readable_names() {
    let mut state = State::default();
    let names = (0..1000).map(|number| format!("web-{number}")).chain(["consul", "WEB-5", "web-77x"].map(String::from));
    for (at, name) in names.enumerate() {
        let node = Node::new(NodeName::new(format!("n{at}")).unwrap(), "1.1.1.1");
        let service = ServiceInstance::new(InstanceId::new(&name).unwrap(), ServiceName::new(&name).unwrap());
        state.apply(Index(at as u64 + 1), &Registration { service: Some(service), ..Registration::new(node) }.into());
    }
    let restricted = |rules: &[Rule]| {
        let rights = Arc::new(Rights::new(DefaultPolicy::Deny, rules));
        let caller = Authority::Token(Arc::new(TokenAuthority::configured(TokenSecret::ANONYMOUS, rights)));
        state.view(&caller).restricted_services().map(|names| names.iter().map(ToString::to_string).collect::<Vec<_>>())
    };

    // The search gives up long before it has visited a thousand rows.
    let rules = [
        Rule::prefix(Resource::Service, "web-", AccessLevel::Read),
        Rule::prefix(Resource::Service, "Web-77X", AccessLevel::Deny),
        Rule::prefix(Resource::Node, "n", AccessLevel::Read),
        Rule::exact(Resource::Node, "n300", AccessLevel::Deny),
    ];
    assert_eq!(restricted(&rules).unwrap(), ["consul", "web-300", "web-5", "web-77x"]);
    assert_eq!(restricted(&rules[1..]), None);
}

#[test]
fn a_small_answer_visits_few_records() {
    let mut state = State::default();
    for number in 0..1000 {
        let name = format!("n{number}");
        let meta = [("env".into(), "prod".into()), ("rack".into(), format!("r{}", number % 200).into())];
        let node = Node { meta: meta.into_iter().collect(), ..Node::new(NodeName::new(&name).unwrap(), "1.1.1.1") };
        let service = ServiceInstance::new(InstanceId::new(&name).unwrap(), ServiceName::new(&name).unwrap());
        let status = if number % 200 == 0 { HealthStatus::Critical } else { HealthStatus::Passing };
        let checks = vec![Check::new(CheckId::new("disk").unwrap(), "disk", status)];
        state.apply(
            Index(number + 1),
            &Registration { service: Some(service), checks, ..Registration::new(node) }.into(),
        );
    }

    let counter = Arc::new(AccessCounter::default());
    let token = TokenAuthority::configured(TokenSecret::ANONYMOUS, Arc::new(Rights::new(DefaultPolicy::Allow, &[])));
    let counting = Authority::Token(Arc::new(TokenAuthority { observer: Some(counter.clone()), ..token }));
    let view = state.view(&counting);
    let rack = [NodeClass::Meta("env", "prod"), NodeClass::Meta("rack", "r7")];
    assert_eq!(view.checks_in(CheckClass::Critical).len(), 5);
    assert_eq!(view.instances_on(&rack).count(), 5);
    assert_eq!(counter.0.load(Ordering::Relaxed), 17);
}
