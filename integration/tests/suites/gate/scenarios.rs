//! Runs every wire scenario, each against a fresh server.
//!
//! With `TRIBUNE_TEST_PEER=consul` they run against Consul instead, and must pass there too, except for steps marked
//! `tribune only`. `TRIBUNE_SCENARIO=part/of/path` selects a subset.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use tribune_integration::{Program, Scenario};

/// Servers that run at once: they mostly wait for elections and timers.
const AT_ONCE: usize = 4;

/// The scenarios that `TRIBUNE_SCENARIO` selects.
pub(crate) fn selected_scenarios() -> Vec<Scenario> {
    let part = std::env::var("TRIBUNE_SCENARIO").unwrap_or_default();
    let dir = crate::repository().join("integration/scenarios");
    let mut scenarios = Scenario::all(&dir).unwrap();
    scenarios.retain(|scenario| scenario.path().to_string_lossy().contains(&part));
    assert!(!scenarios.is_empty(), "no scenario has {part:?} in its path");
    scenarios
}

#[test]
#[ignore = "slow; run .ci/run"]
fn every_scenario_gets_the_expected_responses() {
    let program = Program::under_test();
    let scenarios = selected_scenarios();
    let next = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some(scenario) = scenarios.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(error) = scenario.run(&program) {
                        failures.lock().unwrap().push(format!("{error:#}"));
                    }
                }
            });
        }
    });

    let failures = failures.into_inner().unwrap();
    assert!(
        failures.is_empty(),
        "{} of {} scenarios failed:\n\n{}",
        failures.len(),
        scenarios.len(),
        failures.join("\n\n")
    );
}
