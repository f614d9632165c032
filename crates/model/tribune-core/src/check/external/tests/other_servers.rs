//! Failures on the leader that the other servers confirm or contradict.

use super::*;

fn answered(status: HealthStatus) -> SecondOpinion {
    SecondOpinion::Answered { status, output: "seen elsewhere".to_owned() }
}

#[test]
fn a_target_that_admits_only_another_server_stays_in_service() {
    for rules in [RULES, THREE_FAILURES, ExternalCheckRules { success_before_passing: 3, ..RULES }] {
        for firewall in [FakeTarget::Dropping, FakeTarget::Refusing] {
            let mut world = MonitoredWorld::new(rules, "db-1 web-1");
            world.other_servers = vec![answered(Critical), answered(Passing)];
            world.set("db-1", firewall);
            world.elect();
            world.run(60);
            assert_eq!((world.writes, world.unchecked()), (0, vec![(UncheckedReason::Blocked, 1)]));

            world.other_servers = vec![SecondOpinion::Abstained, answered(Critical)];
            world.run(25);
            assert_eq!((world.passing().as_str(), world.unchecked()), ("web-1", vec![]));
            world.other_servers = vec![SecondOpinion::Abstained, answered(Passing)];
            world.run(25);
            assert_eq!(world.passing(), "db-1 web-1");

            world.set("db-1", FakeTarget::Up);
            world.run(10);
            assert_eq!(world.unchecked(), []);
        }
    }
}

#[test]
fn a_failure_waits_for_an_absent_server_only_if_the_leader_has_not_reached_the_target() {
    let mut world = MonitoredWorld::new(RULES, "db-1");
    world.other_servers = vec![SecondOpinion::Abstained, SecondOpinion::Absent];
    world.set("db-1", FakeTarget::Refusing);
    world.run(6);
    assert_eq!(world.passing(), "");

    world.set("db-1", FakeTarget::Up);
    world.run(6);
    world.set("db-1", FakeTarget::Refusing);
    world.elect();
    world.run(29);
    assert_eq!(world.passing(), "db-1");
    world.run(10);
    assert_eq!(world.passing(), "");
}

#[test]
fn another_server_probes_by_its_own_state_and_settings() {
    let mut world = MonitoredWorld::new(RULES, "");
    let behind = world.state.clone();
    world.apply(registration("db-1", Passing, definition("db-1")));
    let request = world.monitor.plan(&world.state, world.now).probes[0].second_opinion_request();
    let target = |state: &State, rules| request.probe(state, rules).map(|probe| probe.spec.definition.tcp.to_string());
    assert_eq!(target(&world.state, RULES), Ok("db-1".to_owned()));
    assert_eq!(target(&world.state, ExternalCheckRules::default()), Err(SecondOpinion::Abstained));
    assert_eq!(target(&behind, RULES), Err(SecondOpinion::Absent));

    let unanswered_datagram = ProbeObservation { status: Passing, output: "sent".into(), took: Duration::ZERO };
    assert_eq!(SecondOpinion::of_probe(&unanswered_datagram, ProbeContact::Inconclusive), SecondOpinion::Abstained);
}
