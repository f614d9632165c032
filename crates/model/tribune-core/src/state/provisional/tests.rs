//! Tests of the provisional catalog and of the index shift that ends it.

use super::*;
use crate::dns::DraftDependencies;
use crate::membership::{Liveness, UnknownNodes, reconcile_members};
use crate::{
    CheckId, Deregistration, DeregistrationTarget, HealthStatus, InstanceId, Node, NodeName, Registration,
    ServiceInstance, ServiceName, Session, SessionChange, SessionId,
};

const ALL: &Authority = &Authority::Unrestricted;
const ID: u64 = 0x5eed_0000_0000;

fn node(name: &str) -> Node {
    let meta = [(crate::membership::AGENT_META_KEY.into(), "".into())].into_iter().collect();
    Node { id: format!("id-of-{name}").into(), meta, ..Node::new(NodeName::new(name).unwrap(), "10.0.0.1") }
}

/// Returns the members a, b and c, of which the listed ones have failed.
fn members(failed: &str) -> Vec<Member> {
    let liveness = |name| if failed.contains(name) { Liveness::Failed } else { Liveness::Alive };
    ["a", "b", "c"].map(|name| Member { node: node(name), liveness: liveness(name), server: None }).into()
}

fn register(on: &str, service: &str, status: HealthStatus) -> Command {
    let id = InstanceId::new(service).unwrap();
    let check = Check { service_id: Some(id.clone()), ..Check::new(CheckId::new(service).unwrap(), "alive", status) };
    let service = Some(ServiceInstance::new(id, ServiceName::new(service).unwrap()));
    Registration { service, checks: vec![check], ..Registration::new(node(on)) }.into()
}

fn deregister(on: &str, service: &str) -> Command {
    let target = DeregistrationTarget::Instance(InstanceId::new(service).unwrap());
    Command::Deregister(Deregistration { node: node(on).name, target })
}

fn commit(log: &mut State, command: &Command) -> CommandOutcome {
    log.apply(Index(log.index().0 + 1), command).outcome
}

fn commit_members(log: &mut State, failed: &str) {
    for command in reconcile_members(&members(failed), UnknownNodes::Keep, log.view(ALL)).unwrap() {
        commit(log, &command);
    }
}

fn datacenter() -> State {
    let mut log = State::default();
    for (on, service) in [("a", "web"), ("b", "web"), ("b", "db"), ("c", "db")] {
        commit(&mut log, &register(on, service, HealthStatus::Passing));
    }
    commit_members(&mut log, "");
    log
}

fn passing(catalog: &ProvisionalCatalog) -> String {
    let instances = ["db", "web"].into_iter().flat_map(|service| catalog.state().view(ALL).instances(service));
    let passing = instances.filter(|instance| instance.status() == HealthStatus::Passing);
    passing.map(|it| format!("{}@{}", it.service.value.name, it.node.value.name)).collect::<Vec<_>>().join(" ")
}

fn service(name: &str) -> Topic {
    Topic::Service(FoldedName::new(name))
}

#[test]
fn a_host_that_gossip_does_not_list_is_unreachable() {
    let mut catalog = ProvisionalCatalog::new(&datacenter(), ID);
    catalog.observe_members(&members("")[..1]);
    assert_eq!(passing(&catalog), "db@b db@c web@a");
    let mut checks = catalog.state().view(ALL).checks();
    assert!(checks.all(|it| it.check.value.kind != crate::membership::KEPT_KIND), "status would blame the guard");
}

#[test]
fn only_changes_use_provisional_indexes() {
    let log = datacenter();
    let mut catalog = ProvisionalCatalog::new(&log, ID);
    assert_eq!(catalog.apply(&register("a", "web", HealthStatus::Passing)), (CommandOutcome::Unchanged, vec![]));
    assert_eq!(catalog.observe_members(&members("")), []);
    assert_eq!((catalog.state().index(), catalog.state().provisional_origin()), (log.index(), None));

    catalog.apply(&register("c", "web", HealthStatus::Passing));
    let state = catalog.state();
    assert_eq!(state.index_of(&service("web")), Index(log.index().0 + 1));
    assert_eq!(state.index_of(&service("db")), log.index_of(&service("db")));
    assert!(state.provisional_origin().is_some());
}

/// Returns a log and two provisional catalogs that have each given the same check another status at the same index.
fn diverged_states() -> [State; 3] {
    let mut log = datacenter();
    let [one, other] = [(ID, HealthStatus::Warning), (2 * ID, HealthStatus::Critical)].map(|(id, status)| {
        let mut catalog = ProvisionalCatalog::new(&log, id);
        catalog.apply(&register("c", "web", status));
        catalog.state().clone()
    });
    commit(&mut log, &register("c", "web", HealthStatus::Passing));
    assert_eq!([one.index(), other.index()], [log.index(); 2]);
    [log, one, other]
}

#[test]
fn one_index_with_several_meanings_has_several_cache_versions() {
    let states = diverged_states();
    for (name, expected) in [("web", 3), ("db", 1)] {
        let versions: BTreeSet<u64> = states.iter().map(|it| it.cache_version(it.index_of(&service(name)))).collect();
        assert_eq!(versions.len(), expected, "{name}");
    }
}

#[test]
fn a_dns_draft_of_the_log_does_not_hold_in_a_provisional_catalog() {
    let states = diverged_states();
    let draft = DraftDependencies::Topics(vec![(service("web"), states[0].cache_version(states[0].index()))]);
    assert_eq!(states.map(|state| draft.holds_in(&state)), [true, false, false]);
}

#[test]
fn a_provisional_record_has_an_index_that_no_check_and_set_matches() {
    let [log, provisional, _] = diverged_states();
    let instance = provisional.view(ALL).instances("web").last().unwrap();
    for modified in [instance.service.modified, instance.own_checks().next().unwrap().modified] {
        assert!(modified.0 > log.index().0 + Index::RESTORE_MARGIN && modified.0 < 1 << 31, "{modified}");
    }
    assert_eq!(provisional.index_of(&Topic::Node(FoldedName::new("c"))), log.index());
}

#[test]
fn unreachable_instances_serve_only_while_no_other_passes() {
    let log = datacenter();
    let mut catalog = ProvisionalCatalog::new(&log, ID);
    for (failed, expected) in [
        ("b", "db@c web@a"),
        ("b c", "db@b db@c web@a"),
        ("a b c", "db@b db@c web@a web@b"),
        ("a c", "db@b web@b"),
        ("", "db@b db@c web@a web@b"),
        ("b", "db@c web@a"),
    ] {
        catalog.observe_members(&members(failed));
        assert_eq!(passing(&catalog), expected, "{failed} failed");
        assert_eq!(catalog.observe_members(&members(failed)), []);
    }

    // No state in between is without an instance.
    for (command, expected) in [
        (register("a", "web", HealthStatus::Critical), "db@c web@b"),
        (register("c", "web", HealthStatus::Passing), "db@c web@c"),
        (deregister("c", "web"), "db@c web@b"),
    ] {
        catalog.apply(&command);
        assert_eq!(passing(&catalog), expected);
    }
}

#[test]
fn a_host_that_failed_before_the_outage_can_return() {
    let mut log = datacenter();
    commit_members(&mut log, "b");
    let mut catalog = ProvisionalCatalog::new(&log, ID);
    assert_eq!(catalog.observe_members(&members("b")), []);
    let mut impostors = members("");
    impostors[1].node.address = "10.6.6.6".into();
    catalog.observe_members(&impostors);
    assert_eq!(passing(&catalog), "db@c web@a");
    catalog.observe_members(&members(""));
    assert_eq!(passing(&catalog), "db@b db@c web@a web@b");
}

#[test]
fn the_log_matches_once_it_has_the_changes_and_agrees_with_gossip() {
    let mut log = datacenter();
    let mut catalog = ProvisionalCatalog::new(&log, ID);
    let changes = [
        register("a", "web", HealthStatus::Warning),
        register("a", "db", HealthStatus::Passing),
        deregister("c", "db"),
    ];
    changes.iter().for_each(|command| drop(catalog.apply(command)));
    catalog.observe_members(&members("b"));
    commit(&mut log, &register("b", "other", HealthStatus::Passing));

    for (command, differing) in changes.iter().zip([2, 2, 1]) {
        assert_eq!(catalog.differing_nodes(&log), differing);
        assert!(!catalog.is_matched_by(&log, &members("")));
        commit(&mut log, command);
    }
    assert!(!catalog.is_matched_by(&log, &members("b")));

    commit_members(&mut log, "b");
    assert!(catalog.is_matched_by(&log, &members("b")) && !catalog.is_matched_by(&log, &members("")));
}

#[test]
fn committed_changes_appear_beside_provisional_ones() {
    let mut log = datacenter();
    let mut catalog = ProvisionalCatalog::new(&log, ID);
    catalog.apply(&register("a", "db", HealthStatus::Passing));
    catalog.apply(&register("a", "web", HealthStatus::Warning));
    let remove_node = Command::Deregister(Deregistration { node: node("b").name, target: DeregistrationTarget::Node });
    for (command, name, expected) in [
        (register("d", "web", HealthStatus::Passing), "web", "db@a db@b db@c web@b web@d"),
        (register("c", "db", HealthStatus::Critical), "db", "db@a db@b web@b web@d"),
        (remove_node, "db", "db@a web@d"),
        (deregister("a", "web"), "web", "db@a web@d"),
        (register("a", "db", HealthStatus::Critical), "db", "web@d"),
        (Command::ShiftIndex(Index(100)), "never", "web@d"),
    ] {
        let issued = catalog.state().index();
        commit(&mut log, &command);
        let touched = catalog.follow_log(&log, &members(""));
        assert_eq!(passing(&catalog), expected);
        let index = catalog.state().index_of(&service(name));
        assert!(index > issued && index >= log.index_of(&service(name)), "{command:?}");
        assert_eq!(touched.contains(&service(name)), name != "never");
    }
    assert_eq!(catalog.differing_nodes(&log), 0);
}

#[test]
fn an_unchanged_catalog_keeps_the_indexes_of_the_log() {
    let mut log = datacenter();
    let mut catalog = ProvisionalCatalog::new(&log, ID);
    commit(&mut log, &deregister("a", "web"));
    let touched = catalog.follow_log(&log, &members(""));
    assert!(touched.contains(&service("web")) && !touched.contains(&service("db")));
    assert_eq!(passing(&catalog), "db@b db@c web@b");
    assert_eq!((catalog.state().index(), catalog.state().provisional_origin()), (log.index(), None));
}

#[test]
fn a_delayed_write_does_not_revert_a_later_provisional_one() {
    let mut log = datacenter();
    let mut catalog = ProvisionalCatalog::new(&log, ID);
    let changes = [HealthStatus::Critical, HealthStatus::Passing].map(|status| register("a", "db", status));
    changes.iter().for_each(|command| drop(catalog.apply(command)));
    for (command, is_passing) in [(&changes[0], true), (&changes[1], true), (&changes[0], false)] {
        commit(&mut log, command);
        catalog.follow_log(&log, &members(""));
        assert_eq!(passing(&catalog).contains("db@a"), is_passing);
    }
}

#[test]
fn a_host_that_the_leader_lost_serves_until_this_server_loses_it_too() {
    let mut log = datacenter();
    let Command::Register(mut ephemeral) = register("a", "web", HealthStatus::Passing) else { unreachable!() };
    ephemeral.service.as_mut().unwrap().meta =
        [(crate::ephemeral::EPHEMERAL_KEY.into(), "true".into())].into_iter().collect();
    commit(&mut log, &Command::Register(ephemeral));
    let mut catalog = ProvisionalCatalog::new(&log, ID);
    catalog.apply(&register("a", "db", HealthStatus::Passing));
    commit_members(&mut log, "a");
    commit(&mut log, &deregister("a", "web"));
    catalog.follow_log(&log, &members(""));
    assert_eq!(passing(&catalog), "db@a db@b db@c web@a web@b");
    catalog.observe_members(&members("a"));
    assert_eq!(passing(&catalog), "db@b db@c web@b");
    assert!(catalog.is_matched_by(&log, &members("a")));
}

#[test]
fn a_discarded_log_entry_hides_nothing() {
    let mut log = datacenter();
    let mut catalog = ProvisionalCatalog::new(&log, ID);
    catalog.apply(&deregister("a", "web"));
    catalog.assume_logged();
    commit(&mut log, &deregister("b", "db"));
    catalog.follow_log(&log, &members(""));
    assert_eq!(passing(&catalog), "db@c web@a web@b");
}

#[test]
fn outdated_gossip_does_not_hide_a_committed_instance() {
    let mut log = datacenter();
    let mut catalog = ProvisionalCatalog::new(&log, ID);
    catalog.observe_members(&members("c"));
    commit(&mut log, &register("c", "web", HealthStatus::Passing));
    catalog.follow_log(&log, &members("c"));
    assert_eq!(passing(&catalog), "db@b db@c web@a web@b web@c");
}

#[test]
fn adopted_changes_replace_nothing_that_was_committed_since() {
    let mut log = datacenter();
    let mut survivor = ProvisionalCatalog::new(&log, ID);
    for on in ["a", "d"] {
        survivor.apply(&register(on, "db", HealthStatus::Passing));
    }
    survivor.apply(&deregister("b", "web"));
    commit(&mut log, &register("a", "db", HealthStatus::Critical));
    let mut started = ProvisionalCatalog::new(&log, 2 * ID);
    started.adopt(survivor.changes()).unwrap();
    assert_eq!(passing(&started), "db@b db@c db@d web@a");
    assert!(started.state().index_of(&service("web")) > survivor.state().index());
    assert_eq!(started.differing_nodes(&log), 2);
}

#[test]
fn a_provisional_check_invalidates_no_session() {
    let mut log = datacenter();
    let id = SessionId::new("00000000-0000-0000-0000-000000000001").unwrap();
    let session =
        Session { node_checks: Some([CheckId::new("web").unwrap()].into()), ..Session::new(id, node("a").name) };
    assert!(commit(&mut log, &Command::Session(Box::new(SessionChange::Create(session)))).is_change());
    let failure = register("a", "web", HealthStatus::Critical);
    let (_, touched) = ProvisionalCatalog::new(&log, ID).apply(&failure);
    assert!(!touched.is_empty() && touched.iter().all(Topic::is_of_catalog), "{touched:?}");
    assert!(log.apply(Index(log.index().0 + 1), &failure).touched.contains(&Topic::Sessions));
}

#[test]
fn a_shift_raises_every_catalog_index() {
    let mut log = datacenter();
    commit(&mut log, &deregister("b", "db"));
    commit(&mut log, &deregister("c", "db"));
    log.acl.secrets_hashed = Index(2);
    let target = Index(100);
    let position = log.index().0 + 1;
    let [known, unknown] = ["a", "nobody"].map(|name| Topic::Node(FoldedName::new(name)));
    let lists = [Topic::Catalog, Topic::Nodes, Topic::Services, Topic::Checks];
    let topics: Vec<_> =
        [service("web"), service("db"), service("never"), known, unknown].into_iter().chain(lists).collect();

    assert_eq!(commit(&mut log, &Command::ShiftIndex(target)), CommandOutcome::Applied);
    assert!(topics.iter().all(|topic| log.index_of(topic) == target));
    assert_eq!(log.index_at(position + 1), Index(target.0 + 1));
    assert_eq!(log.acl.secrets_hashed.0 - log.restored().index_shift, 2);
    assert_eq!(State::from_records(log.records()).as_ref(), Ok(&log));

    // A log that is already ahead has used the same indexes, so its watchers must wake too.
    commit(&mut log, &Command::ShiftIndex(target));
    assert!(topics.iter().all(|topic| log.index_of(topic) == Index(101)));
    assert_eq!(log.renumbered_at(), Index(101));
}

#[test]
fn a_shift_cannot_use_up_the_indexes() {
    let limit = Index::JUMP_TARGET_MAX.0;
    for (at, expected) in [(7, 7 + (1 << 24)), (limit - 1, limit), (limit + 1, limit + 1)] {
        let mut log = State::default();
        log.apply(Index(at), &Command::ShiftIndex(Index(u64::MAX)));
        assert_eq!(log.index(), Index(expected));
    }
}

#[test]
fn status_round_trips_through_text() {
    let status = ProvisionalStatus { id: u64::MAX, since: 1_800_000_000, differing_nodes: 3 };
    assert_eq!(format!("{status}:later").parse(), Ok(status));
    assert!(["", "1:2", "1:2:x", "-1:2:3"].iter().all(|text| text.parse::<ProvisionalStatus>().is_err()));
}
