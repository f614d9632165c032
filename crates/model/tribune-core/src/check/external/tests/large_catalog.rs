//! A round about silent targets costs the same in a catalog of any size.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::acl::{Access, DefaultPolicy, Permission, Resource, Rights, TokenSecret};
use crate::authority::{AccessObserver, TokenAuthority};

/// Counts the nodes and instances that a view shows, each of which is checked against its rules.
#[derive(Debug, Default)]
struct VisitCounter(AtomicUsize);

impl AccessObserver for VisitCounter {
    fn note_allowed(&self, _: Resource, _: &str, _: Access) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn note_refused(&self, _: &Permission) {}
}

/// Returns the records that are visited while a target is silent, among `others` instances each with and without
/// probes.
fn visits_during_silence(others: usize) -> usize {
    let names: Vec<_> = (0..others).map(|number| format!("web-{number}")).collect();
    let mut world = MonitoredWorld::new(RULES, &format!("db-1 db-2 {}", names.join(" ")));
    for number in 0..others {
        world.apply(with_agent(&format!("api-{number}")));
    }
    world.set("db-1", FakeTarget::Dropping);
    while world.monitor.checks.values().all(|check| check.silence.is_none()) {
        world.round();
    }

    let counter = Arc::new(VisitCounter::default());
    let token = TokenAuthority::configured(TokenSecret::ANONYMOUS, Arc::new(Rights::new(DefaultPolicy::Allow, &[])));
    let counting = Authority::Token(Arc::new(TokenAuthority { observer: Some(counter.clone()), ..token }));
    world.monitor.judge_silence(world.state.view(&counting), world.now);
    counter.0.load(Ordering::Relaxed)
}

#[test]
fn a_silent_target_does_not_cost_a_walk_of_all_instances() {
    let visits = visits_during_silence(200);
    assert!((1..20).contains(&visits), "{visits}");
}
