//! Runs a monitor against a state and a scripted network, in rounds of simulated time.

mod large_catalog;
mod other_servers;
mod repeated_registrations;

use super::*;
use crate::command::{Deregistration, DeregistrationTarget, Registration};
use crate::ids::{CheckId, InstanceId, ServiceName};
use crate::model::HealthStatus::{Critical, Passing};
use crate::model::{Check, CheckDefinition, ServiceInstance};

const RULES: ExternalCheckRules = ExternalCheckRules {
    is_enabled: true,
    failures_before_critical: 1,
    success_before_passing: 1,
    discard_output: false,
};
const THREE_FAILURES: ExternalCheckRules = ExternalCheckRules { failures_before_critical: 3, ..RULES };

const ROUND_MS: u64 = 250;
const TIMEOUT_MS: u64 = 2000;

#[derive(Debug, Clone, Copy, PartialEq)]
enum FakeTarget {
    Up,
    Refusing,
    Dropping,
    Forbidden,
}

/// An instance `db-1` belongs to the service `db`, and its name is also that of its node, its check and its target.
struct MonitoredWorld {
    state: State,
    monitor: ExternalMonitor,
    now: Timestamp,
    targets: BTreeMap<String, FakeTarget>,
    has_route: bool,
    /// What each other server says about any target.
    other_servers: Vec<SecondOpinion>,
    running: Vec<(Timestamp, ExternalProbe, FakeTarget)>,
    probes: usize,
    writes: usize,
}

fn definition(target: &str) -> CheckDefinition {
    CheckDefinition { tcp: target.into(), interval: Some(Duration::from_secs(5)), ..CheckDefinition::default() }
}

fn registration(name: &str, status: HealthStatus, definition: CheckDefinition) -> Registration {
    let meta = [(EXTERNAL_NODE_KEY.into(), "true".into())].into_iter().collect();
    let node = Node { meta, ..Node::new(NodeName::new(name).unwrap(), "10.0.0.1") };
    let service = ServiceName::new(name.rsplit_once('-').unwrap().0).unwrap();
    let service = ServiceInstance::new(InstanceId::new(name).unwrap(), service);
    let check = Check::new(CheckId::new(name).unwrap(), name, status);
    let check = Check { service_id: Some(service.id.clone()), definition: Some(Arc::new(definition)), ..check };
    Registration { service: Some(service), checks: vec![check], ..Registration::new(node) }
}

fn removable(name: &str) -> Registration {
    let deregister_critical_service_after = Some(Duration::from_secs(60));
    registration(name, Passing, CheckDefinition { deregister_critical_service_after, ..definition(name) })
}

fn with_agent(name: &str) -> Registration {
    let mut registration = registration(name, Passing, CheckDefinition::default());
    registration.checks[0].definition = None;
    registration
}

impl MonitoredWorld {
    fn new(rules: ExternalCheckRules, instances: &str) -> Self {
        let mut world = Self {
            state: State::default(),
            monitor: ExternalMonitor::new(rules),
            now: Timestamp(1_000_000),
            targets: BTreeMap::new(),
            has_route: true,
            other_servers: Vec::new(),
            running: Vec::new(),
            probes: 0,
            writes: 0,
        };
        for name in instances.split_whitespace() {
            world.apply(registration(name, Passing, definition(name)));
        }
        world.run(6);
        world
    }

    fn apply(&mut self, command: impl Into<Command>) -> bool {
        self.state.apply(Index(self.state.index().0 + 1), &command.into()).outcome.is_change()
    }

    /// Applies a client's command as the leader would, and returns whether it has changed anything.
    fn propose(&mut self, command: impl Into<Command>) -> bool {
        let command = command.into();
        assert!(writes_check_definition(&command));
        self.apply(self.monitor.keep_results(&self.state, &command))
    }

    fn set(&mut self, names: &str, target: FakeTarget) {
        self.targets.extend(names.split(' ').map(|name| (name.to_owned(), target)));
    }

    fn elect(&mut self) {
        self.monitor = ExternalMonitor::new(self.monitor.rules);
        self.running.clear();
    }

    /// Plays one round, and returns its commands without applying them.
    fn round(&mut self) -> Vec<Command> {
        self.now.0 += ROUND_MS;
        let now = self.now;
        for (_, probe, target) in self.running.extract_if(.., |(end, ..)| *end <= now) {
            let (status, contact) = match target {
                FakeTarget::Up => (Passing, ProbeContact::Answered),
                FakeTarget::Refusing => (Critical, ProbeContact::Answered),
                FakeTarget::Dropping => (Critical, ProbeContact::Silent),
                FakeTarget::Forbidden => (Critical, ProbeContact::Forbidden),
            };
            let output = format!("{target:?} at {now:?}").into();
            let took = Duration::from_millis(if target == FakeTarget::Dropping { TIMEOUT_MS } else { 0 });
            let has_asked = probe.needs_opinions || self.other_servers.is_empty();
            let opinions = has_asked.then_some(self.other_servers.as_slice());
            self.monitor.record(&probe, ProbeObservation { status, output, took }, contact, opinions, now);
        }
        let round = self.monitor.plan(&self.state, now);
        for probe in round.probes {
            let target = self.targets.get(probe.spec.definition.tcp.as_str()).copied().unwrap_or(FakeTarget::Up);
            let target = if self.has_route { target } else { FakeTarget::Dropping };
            let end = Timestamp(now.0 + if target == FakeTarget::Dropping { TIMEOUT_MS } else { 0 });
            self.running.push((end, probe, target));
            self.probes += 1;
        }
        round.commands
    }

    fn run(&mut self, seconds: u64) {
        self.run_checking(seconds, |_| {});
    }

    fn run_checking(&mut self, seconds: u64, mut check: impl FnMut(&Self)) {
        for _ in 0..seconds * 1000 / ROUND_MS {
            for command in self.round() {
                self.writes += 1;
                assert!(self.apply(command), "a write without effect");
            }
            check(self);
        }
    }

    fn next_commands(&mut self) -> Vec<Command> {
        (0..1000).map(|_| self.round()).find(|commands| !commands.is_empty()).expect("a write")
    }

    fn names(&self, wanted: impl Fn(&InstanceView<'_>) -> bool) -> String {
        let instances = self.state.view(&Authority::Unrestricted).nodes().flat_map(|node| node.instances());
        instances.filter(wanted).map(|it| it.service.value.id.as_str()).collect::<Vec<_>>().join(" ")
    }

    fn passing(&self) -> String {
        self.names(|it| it.status() == Passing)
    }

    fn unknown(&self) -> String {
        self.names(|it| it.has_unknown_health(&[]))
    }

    fn unchecked(&self) -> Vec<(UncheckedReason, usize)> {
        self.monitor.summary().unchecked.into_iter().map(|(reason, (count, _))| (reason, count)).collect()
    }
}

#[test]
fn only_a_change_of_status_is_written() {
    let mut world = MonitoredWorld::new(RULES, "a-1 b-1");
    world.run(60);
    assert_eq!(world.writes, 0);
    world.set("a-1", FakeTarget::Refusing);
    world.run(60);
    assert_eq!((world.passing().as_str(), world.writes), ("b-1", 1));
    world.set("a-1", FakeTarget::Up);
    world.run(60);
    assert_eq!((world.passing().as_str(), world.writes), ("a-1 b-1", 2));
}

#[test]
fn a_check_that_never_passes_stores_its_reason_once() {
    for (discard_output, writes) in [(false, 1), (true, 0)] {
        let mut world = MonitoredWorld::new(ExternalCheckRules { discard_output, ..RULES }, "");
        world.set("a-1", FakeTarget::Refusing);
        world.apply(registration("a-1", Critical, definition("a-1")));
        world.run(60);
        assert_eq!(world.writes, writes);
    }
}

#[test]
fn the_third_failure_in_a_row_counts() {
    let mut world = MonitoredWorld::new(THREE_FAILURES, "a-1");
    world.set("a-1", FakeTarget::Refusing);
    let before = world.probes;
    world.next_commands();
    assert_eq!(world.probes - before, 3);
}

#[test]
fn an_election_writes_nothing() {
    let mut world = MonitoredWorld::new(THREE_FAILURES, "a-1 b-1 c-1 d-1");
    world.set("a-1", FakeTarget::Refusing);
    world.set("b-1", FakeTarget::Dropping);
    world.run(60);
    assert_eq!((world.passing().as_str(), world.writes), ("c-1 d-1", 2));
    world.elect();
    world.run(60);
    assert_eq!(world.writes, 2);
}

#[test]
fn a_late_write_neither_revives_a_check_nor_replaces_a_definition() {
    let node = NodeName::new("a-1").unwrap();
    let target = DeregistrationTarget::Check(CheckId::new("a-1").unwrap());
    let replacement = registration("a-1", Passing, definition("other"));
    for change in [Command::Deregister(Deregistration { node, target }), replacement.into()] {
        let mut world = MonitoredWorld::new(RULES, "a-1");
        world.set("a-1", FakeTarget::Refusing);
        let late = world.next_commands().remove(0);
        world.apply(change);
        assert!(!world.apply(late));
        world.run(30);
        assert_eq!(world.passing(), "a-1");
    }
}

#[test]
fn the_result_of_a_replaced_definition_is_dropped() {
    let mut world = MonitoredWorld::new(RULES, "");
    world.set("a-1", FakeTarget::Dropping);
    world.apply(registration("a-1", Passing, definition("a-1")));
    world.run(1);
    world.apply(registration("a-1", Passing, definition("other")));
    world.run(30);
    assert_eq!(world.writes, 0);
}

#[test]
fn registering_again_does_not_bring_a_dead_instance_back() {
    let longer = CheckDefinition { timeout: Some(Duration::from_secs(3)), ..definition("a-1") };
    for (is_new_leader, definition) in [(false, definition("a-1")), (true, definition("a-1")), (false, longer)] {
        let mut world = MonitoredWorld::new(THREE_FAILURES, "a-1 b-1");
        world.set("a-1", FakeTarget::Refusing);
        world.run(30);
        if is_new_leader {
            world.elect();
            world.run(1);
        }
        world.apply(registration("a-1", Passing, definition));
        world.run(1);
        assert_eq!(world.passing(), "b-1");
    }
}

#[test]
fn a_leader_without_a_route_empties_no_service_and_deregisters_nothing() {
    for rules in [RULES, THREE_FAILURES] {
        for outage_seconds in [3, 7, 14, 300] {
            let mut world = MonitoredWorld::new(rules, "");
            for name in ["a-1", "b-1", "c-1", "d-1", "e-1", "f-1"] {
                world.apply(removable(name));
                world.run(1);
            }
            let all_pass = |world: &MonitoredWorld| assert_eq!(world.passing(), "a-1 b-1 c-1 d-1 e-1 f-1");
            world.has_route = false;
            world.run_checking(outage_seconds, all_pass);
            world.has_route = true;
            world.run_checking(60, all_pass);
            assert_eq!((world.unknown().as_str(), world.unchecked()), ("", vec![]));
        }
    }
}

#[test]
fn kept_instances_are_marked_until_a_leader_has_evidence() {
    let mut world = MonitoredWorld::new(RULES, "a-1 b-1");
    world.has_route = false;
    world.run(30);
    assert_eq!((world.unknown().as_str(), world.unchecked()), ("a-1 b-1", vec![(UncheckedReason::Unanswered, 2)]));
    world.elect();
    world.run(60);
    assert_eq!(world.writes, 2);

    world.monitor = ExternalMonitor::new(ExternalCheckRules::default());
    world.run(1);
    assert_eq!(world.unknown(), "");
}

#[test]
fn unknown_instances_leave_service_unless_they_are_the_last() {
    let mut world = MonitoredWorld::new(RULES, "b-1");
    world.apply(removable("a-1"));
    world.apply(with_agent("a-2"));
    world.run(1);
    world.has_route = false;
    world.run(300);
    assert_eq!(world.passing(), "a-2 b-1");

    let node = NodeName::new("a-2").unwrap();
    world.apply(Command::Deregister(Deregistration { node, target: DeregistrationTarget::Node }));
    world.run(1);
    assert_eq!(world.passing(), "a-1 b-1");
}

#[test]
fn a_silent_host_fails_while_others_answer() {
    for (instances, silent, passing) in
        [("a-1", "a-1", ""), ("a-1 b-1", "a-1", "b-1"), ("a-1 a-2 a-3 a-4 a-5", "a-1 a-2 a-3 a-4", "a-5")]
    {
        let mut world = MonitoredWorld::new(RULES, instances);
        world.set(silent, FakeTarget::Dropping);
        world.run(16);
        assert_eq!(world.passing(), passing);
        assert_eq!(world.writes, silent.split(' ').count());
    }
}

/// A round that pairs each of these checks with each instance makes this test a hundred times slower.
#[test]
fn the_checks_of_a_whole_node_keep_all_of_its_instances() {
    const COUNT: usize = 300;
    let mut world = MonitoredWorld::new(RULES, "");
    let node = registration("shared-1", Passing, definition("shared")).node;
    for number in 0..COUNT {
        let mut added = registration(&format!("service{number}-1"), Passing, definition("shared"));
        added.checks[0].service_id = None;
        world.apply(Registration { node: node.clone(), ..added });
    }
    world.run(1);
    world.has_route = false;
    let marks = world.next_commands();
    assert_eq!((marks.len(), world.unchecked()), (COUNT, vec![(UncheckedReason::Unanswered, COUNT)]));
    for mark in marks {
        world.apply(mark);
    }
    assert_eq!(world.passing().split(' ').count(), COUNT);
}

#[test]
fn checks_with_a_long_interval_are_probed_for_evidence() {
    let mut world = MonitoredWorld::new(RULES, "a-1");
    world.apply(registration(
        "b-1",
        Passing,
        CheckDefinition { interval: Some(Duration::from_secs(3600)), ..definition("b") },
    ));
    world.run(60);
    world.set("a-1", FakeTarget::Dropping);
    world.run(12);
    assert_eq!(world.passing(), "b-1");
}

#[test]
fn a_critical_instance_is_deregistered_after_its_period() {
    for target in [FakeTarget::Refusing, FakeTarget::Dropping] {
        let mut world = MonitoredWorld::new(RULES, "b-1");
        world.apply(removable("a-1"));
        world.set("a-1", target);
        world.run(59);
        assert_eq!(world.names(|_| true), "a-1 b-1");
        world.run(45);
        assert_eq!(world.names(|_| true), "b-1");
    }
}

#[test]
fn a_forbidden_target_keeps_its_status_and_its_registration() {
    let mut world = MonitoredWorld::new(RULES, "");
    world.set("a-1 b-1", FakeTarget::Forbidden);
    let mut critical = removable("b-1");
    critical.checks[0].status = Critical;
    world.apply(removable("a-1"));
    world.apply(critical);
    world.run(300);
    assert_eq!((world.writes, world.unchecked()), (0, vec![(UncheckedReason::Forbidden, 2)]));
    // A name may resolve to another address later.
    world.set("b-1", FakeTarget::Up);
    world.run(6);
    assert_eq!(world.passing(), "a-1 b-1");
}

#[test]
fn definitions_that_are_not_run_are_counted() {
    let mut world = MonitoredWorld::new(RULES, "");
    let script = CheckDefinition { script_args: ["true".into()].into(), ..CheckDefinition::default() };
    let ttl = CheckDefinition { ttl: Some(Duration::from_secs(1)), ..CheckDefinition::default() };
    world.apply(registration("script-1", Passing, script));
    world.apply(registration("socket-1", Passing, definition("unix:///run/docker.sock")));
    world.apply(registration("ttl-1", Passing, ttl));
    let mut unmarked = registration("a-1", Passing, definition("a-1"));
    unmarked.node = Node::new(unmarked.node.name, "10.0.0.1");
    world.apply(unmarked);
    world.run(60);
    assert_eq!(world.unchecked(), [(UncheckedReason::NotExternal, 1), (UncheckedReason::Unsupported, 2)]);
    assert_eq!(world.probes, 0);

    let disabled = MonitoredWorld::new(ExternalCheckRules::default(), "a-1");
    assert_eq!((disabled.probes, disabled.unchecked()), (0, vec![(UncheckedReason::Disabled, 1)]));
}

#[test]
fn a_running_consul_esm_is_left_alone() {
    let mut world = MonitoredWorld::new(RULES, "a-1");
    let mut esm = with_agent("consul-esm-1");
    world.apply(esm.clone());
    world.set("a-1", FakeTarget::Refusing);
    world.run(60);
    assert_eq!((world.writes, world.unchecked()), (0, vec![(UncheckedReason::ConsulEsm, 1)]));

    esm.checks[0].status = Critical;
    world.apply(esm);
    world.run(1);
    assert_eq!((world.passing().as_str(), world.unchecked()), ("", vec![]));
}

#[test]
fn metadata_of_consul_esm_ends_the_warning_but_not_the_probes() {
    for rules in [RULES, ExternalCheckRules::default()] {
        let mut world = MonitoredWorld::new(rules, "a-1");
        let mut renamed = with_agent("monitor-1");
        renamed.service.as_mut().unwrap().meta = [("external-source".into(), CONSUL_ESM.into())].into_iter().collect();
        world.apply(renamed);
        world.run(1);
        assert_eq!((world.monitor.summary().running, world.unchecked()), (usize::from(rules.is_enabled), vec![]));
    }
}

#[test]
fn the_first_probe_of_a_new_target_decides() {
    let mut world = MonitoredWorld::new(THREE_FAILURES, "a-1 b-1");
    world.set("dead", FakeTarget::Refusing);
    world.apply(registration("a-1", Passing, definition("dead")));
    world.run(2);
    assert_eq!(world.passing(), "b-1");
}

#[test]
fn an_answer_from_anywhere_proves_the_route() {
    let mut world = MonitoredWorld::new(RULES, "a-1 b-1 c-1 d-1 e-1 f-1 db-1 x-1 y-1");
    world.set("a-1 b-1 c-1 d-1 e-1 f-1", FakeTarget::Dropping);
    world.run(20);
    assert_eq!((world.passing().as_str(), world.unchecked()), ("db-1 x-1 y-1", vec![]));

    // A refusal is an answer too.
    world.set("x-1", FakeTarget::Refusing);
    world.set("db-1 y-1", FakeTarget::Dropping);
    world.run(20);
    assert_eq!((world.passing().as_str(), world.unchecked()), ("", vec![]));
}

#[test]
fn targets_that_have_never_answered_cast_no_doubt_on_the_route() {
    let mut world = MonitoredWorld::new(RULES, "db-1");
    world.set("db-1 a-1 b-1 c-1", FakeTarget::Dropping);
    for name in ["a-1", "b-1", "c-1"] {
        world.apply(registration(name, Passing, definition(name)));
    }
    world.run(10);
    assert_eq!(world.passing(), "");
}

#[test]
fn a_kept_instance_needs_no_successes_to_stay() {
    let mut world = MonitoredWorld::new(ExternalCheckRules { success_before_passing: 3, ..RULES }, "a-1 b-1");
    world.has_route = false;
    world.run(30);
    world.has_route = true;
    world.run_checking(30, |world| assert_eq!(world.passing(), "a-1 b-1"));
}

#[test]
fn a_check_that_has_just_failed_does_not_queue_with_those_that_always_hang() {
    let mut world = MonitoredWorld::new(RULES, "db-1");
    world.set("db-1 hanging-1", FakeTarget::Dropping);
    world.apply(registration("hanging-1", Passing, definition("hanging-1")));
    world.run(10);
    let mut lanes = BTreeMap::new();
    while lanes.len() < 2 {
        world.round();
        lanes.extend(world.running.iter().map(|(_, probe, _)| (probe.node().as_str().to_owned(), probe.lane)));
    }
    assert_eq!([lanes["db-1"], lanes["hanging-1"]], [ProbeLane::Slowed, ProbeLane::Unproven]);
}

#[test]
fn a_node_that_relies_on_a_ping_is_reported_until_it_has_a_check() {
    let pinged = |mut registration: Registration| {
        let meta = [EXTERNAL_NODE_KEY, "external-probe"].map(|key| (key.into(), "true".into()));
        registration.node.meta = meta.into_iter().collect();
        registration
    };
    let checked = || pinged(registration("a-1", Passing, definition("a-1")));
    let reported = vec![(UncheckedReason::Ping, 1)];
    let mut world = MonitoredWorld::new(RULES, "");
    let mut after = |registration: Registration| {
        world.apply(registration);
        world.run(1);
        world.unchecked()
    };

    assert_eq!(after(Registration::new(checked().node)), reported);
    assert_eq!(after(Registration { checks: Vec::new(), ..checked() }), reported);
    assert_eq!(after(checked()), []);
    let left_behind = Check::new(CheckId::new("externalNodeHealth").unwrap(), "", Passing);
    assert_eq!(after(Registration { checks: vec![left_behind], ..checked() }), reported);
    assert_eq!(after(with_agent("consul-esm-1")), [(UncheckedReason::ConsulEsm, 1)]);
}
