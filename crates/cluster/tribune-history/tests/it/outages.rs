//! An outage starts when a service loses its last usable instance, however that happens.

use tribune_core::{Deregistration, DeregistrationTarget, FoldedName};

use super::*;

const MINUTE: u64 = 60_000;

/// Applies steps of the form `NODE ACTION` to the instances of `web`, one per minute, and returns the minute at which
/// the outage began.
fn outage_minute(steps: &[&str]) -> Option<u64> {
    let mut server = Server::start(HistoryConfig::default());
    server.apply(1, &[instance("other", "db", HealthStatus::Passing)], 1);
    for (minute, step) in (0..).zip(steps) {
        let Some((on, action)) = step.split_once(' ') else { continue };
        let command = match action {
            "passes" => instance(on, "web", HealthStatus::Passing),
            "warns" => instance(on, "web", HealthStatus::Warning),
            "fails" => instance(on, "web", HealthStatus::Critical),
            "dies" => {
                let check = Check::new(CheckId::new("serfHealth").unwrap(), "agent", HealthStatus::Critical);
                Command::from(Registration { checks: vec![check], ..Registration::new(node(on)) })
            }
            _ => Command::Deregister(Deregistration { node: node(on).name, target: DeregistrationTarget::Node }),
        };
        // The time of an entry is its index.
        server.apply(2 + minute * MINUTE, &[command], 1);
    }

    let start = server.history.outage_start(&server.state, &FoldedName::new("web"), Timestamp(0))?;
    assert_eq!(start.time, Timestamp(HOUR + start.index.0));
    Some(start.index.0 / MINUTE)
}

#[test]
fn an_outage_starts_with_the_loss_of_the_last_usable_instance() {
    let check = |steps: &[&str], expected| assert_eq!(outage_minute(steps), expected, "{steps:?}");
    check(&[], None);
    check(&["a passes", "b warns", "a fails"], None);
    check(&["a passes", "b passes", "a fails", "b fails"], Some(3));
    check(&["a passes", "b passes", "a fails", "b dies"], Some(3));
    check(&["a passes", "b passes", "a fails", "b leaves"], Some(3));
    check(&["a passes", "a fails", "a passes", "a fails"], Some(3));
    check(&["a passes", "a leaves"], Some(1));
    check(&["a fails", "b fails"], Some(0));
}

#[test]
fn an_outage_outlasts_the_instances_that_began_it() {
    let check = |steps: &[&str], expected| assert_eq!(outage_minute(steps), expected, "{steps:?}");
    check(&["a passes", "a fails", "a dies"], Some(1));
    check(&["a passes", "a fails", "b fails", "a leaves"], Some(1));
    check(&["a passes", "a fails", "a leaves"], Some(1));
    check(&["a passes", "a fails", "a leaves", "b fails"], Some(1));
    check(&[&["a passes", "a leaves"][..], &[""; 20], &["b fails"]].concat(), Some(22));
}

#[test]
fn the_start_of_an_outage_is_unknown_after_a_restart_or_a_gap() {
    let directory = tempfile::tempdir().unwrap();
    let start = |server: &Server| server.history.outage_start(&server.state, &FoldedName::new("web"), Timestamp(0));
    let [passes, fails] = [HealthStatus::Passing, HealthStatus::Critical].map(|status| instance("a", "web", status));
    let log = [passes.clone(), fails.clone()];
    let mut server = Server::in_directory(directory.path());
    server.apply(1, &log, 1);
    assert!(start(&server).is_some());

    let mut server = server.restart();
    server.apply(1, &log, 1);
    assert_eq!(start(&server), None, "the time of a replay is not that of the outage");
    server.apply(3, &[passes, fails], 1);
    assert_eq!(start(&server).unwrap().index, Index(4));

    server.history.note_replaced_state(Index(10), Timestamp(5 * HOUR));
    assert_eq!(start(&server), None);
}
