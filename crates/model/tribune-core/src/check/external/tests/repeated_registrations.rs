//! Registrations that repeat the definition of a check.

use super::*;
use crate::txn::{CatalogOp, TxnOp};

#[test]
fn a_repeated_definition_changes_nothing() {
    let mut world = MonitoredWorld::new(RULES, "dead-1");
    world.set("dead-1", FakeTarget::Refusing);
    world.apply(registration("live-1", Critical, definition("live-1")));
    world.run(10);
    for _ in 0..2 {
        for (name, status) in [("live-1", Critical), ("live-1", Passing), ("dead-1", Critical), ("dead-1", Passing)] {
            let repeated = registration(name, status, definition(name));
            let set = TxnOp::Check(repeated.node.name.clone(), CatalogOp::Set(Box::new(repeated.checks[0].clone())));
            assert!(!world.propose(monitored::transaction(vec![set])), "{name} in a transaction");
            assert!(!world.propose(repeated), "{name}");
        }
        world.elect();
    }

    let mut described = registration("live-1", Critical, definition("live-1"));
    described.checks[0].notes = "new".into();
    assert!(world.propose(described));
    assert_eq!(world.passing(), "live-1");
}

#[test]
fn a_repeated_definition_does_not_undo_a_write_that_is_ahead_of_it() {
    let mut world = MonitoredWorld::new(RULES, "a-1");
    world.set("a-1", FakeTarget::Refusing);
    let failure = world.next_commands().remove(0);
    let repeated = world.monitor.keep_results(&world.state, &registration("a-1", Passing, definition("a-1")).into());
    world.apply(failure);
    assert!(!world.apply(repeated));
}

#[test]
fn a_registration_sets_the_status_of_a_check_that_the_leader_does_not_run() {
    let failing = || registration("a-1", Critical, definition("a-1"));
    assert!(MonitoredWorld::new(ExternalCheckRules::default(), "a-1").propose(failing()));

    let mut world = MonitoredWorld::new(RULES, "a-1");
    world.apply(with_agent("consul-esm-1"));
    assert!(world.propose(failing()));

    let mut world = MonitoredWorld::new(RULES, "a-1");
    world.set("a-1", FakeTarget::Forbidden);
    world.run(6);
    assert!(world.propose(failing()));

    let mut unmarked = failing();
    unmarked.node = Node::new(unmarked.node.name, "10.0.0.1");
    for changed in [unmarked, registration("a-1", Critical, definition("other"))] {
        let mut world = MonitoredWorld::new(RULES, "a-1");
        world.propose(changed);
        assert_eq!(world.passing(), "");
    }
}
