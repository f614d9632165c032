//! Rules that keep control flow visible: in each function, and in how the agent starts work and acts as the leader.

use std::collections::BTreeSet;
use std::fs;

use regex::Regex;

use super::habits::{BRANCHES_MAX, Habit, habits_in};
use super::sources;
use crate::{crate_directory, repository};

/// The files of the agent that start tasks and await them. All other work is listed in `daemon/services.rs`.
const TASK_OWNERS: &[&str] = &[
    "federation/reverse_tunnels.rs",
    "logging/writer.rs",
    "runtimes.rs",
    "server/external_checks/rounds.rs",
    "supervisor.rs",
    "watch/configured.rs",
];
/// The files of the agent that may look at the Raft role. `is_leader` is true before the leader has applied its log,
/// and after another has replaced it, so whatever decides as the leader is a `LeaderDuty` instead.
const ROLE_READERS: &[&str] = &[
    // These display the role.
    "api/agent_self.rs",
    "api/server_api.rs",
    "diagnosis/gauges.rs",
    "diagnosis/problems.rs",
    "federation/kv_replication/status.rs",
    // These also act on followers.
    "diagnosis/alerts.rs",
    "diagnosis/alerts/lost_services.rs",
    "federation/replica_log.rs",
    // These keep keys and the CA outside the log, where a term cannot guard them.
    "identity/ca/agent_ca_store.rs",
    "identity/ca/rotation.rs",
    "identity/gossip_keys/rotation.rs",
    "identity/gossip_keys/sync.rs",
    // These let a request wait for a duty that is about to start.
    "leader/session_expiry.rs",
    "server/rpc_server.rs",
];

#[test]
fn control_flow_is_written_with_if_for_and_match() {
    let mut problems = Vec::new();
    for file in sources() {
        let path = file.strip_prefix(repository()).unwrap();
        // The examples in this file are the habits themselves.
        if path.ends_with("tidy/control_flow.rs") {
            continue;
        }
        for habit in habits_in(&fs::read_to_string(&file).unwrap()) {
            problems.push(format!("{}: {habit:?}: {}", path.display(), habit.remedy()));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn each_habit_is_found_and_its_remedy_is_not() {
    let in_function = |body: &str| habits_in(&format!("fn f() {{\n{body}\n}}"));
    assert_eq!(in_function("port.filter(|_| wan)"), [Habit::FilterOnOtherValue { line: 2 }]);
    assert_eq!(in_function("port.filter(|port| *port > 0)"), []);
    assert_eq!(in_function("match port { _ if wan => 1, _ => 2 }"), [Habit::LeadingWildcardGuard { line: 2 }]);
    assert_eq!(in_function("match port { Some(_) if wan => 1, _ => 2 }"), []);
    assert_eq!(in_function("let names: Vec<(String, bool)>;"), [Habit::BoolInTuple { item: "f".to_owned() }]);
    assert_eq!(in_function("let names: Vec<(String, Role)>;"), []);

    let at_limit = "if a {}".repeat(BRANCHES_MAX);
    assert_eq!(in_function(&at_limit), []);
    for branch in ["a && b", "a.or_else(b)", "let Some(a) = b else { return };", "for a in b {}"] {
        let expected = Habit::TooManyBranches { function: "f".to_owned(), branches: BRANCHES_MAX + 1 };
        assert_eq!(in_function(&format!("{at_limit} {branch}")), [expected]);
    }
}

#[test]
fn only_listed_parts_of_the_agent_start_tasks() {
    check_agent_files_with(r"\bspawn(_on)?\(", TASK_OWNERS, "add a service to daemon/services.rs");
}

#[test]
fn only_listed_parts_of_the_agent_read_the_raft_role() {
    check_agent_files_with(r"\.(is_leader|watch_leadership)", ROLE_READERS, "implement LeaderDuty");
}

/// Checks that exactly the `listed` files of the agent match a pattern outside their tests.
fn check_agent_files_with(pattern: &str, listed: &[&str], remedy: &str) {
    let pattern = Regex::new(pattern).unwrap();
    let start_of_tests = Regex::new(r"\n#\[cfg\(test\)\]\n(mod tests \{|fn )").unwrap();
    let directory = crate_directory("tribune-agent").join("src");
    let mut found = BTreeSet::new();
    for file in sources() {
        let Ok(path) = file.strip_prefix(&directory) else { continue };
        if path.ends_with("tests.rs") || path.ends_with("session_expiry/fail_over.rs") {
            continue;
        }
        let text = fs::read_to_string(&file).unwrap();
        if pattern.is_match(start_of_tests.split(&text).next().unwrap()) {
            let path = path.to_str().unwrap();
            assert!(listed.contains(&path), "{path} has `{pattern}`: {remedy}");
            found.insert(path.to_owned());
        }
    }
    for path in listed {
        assert!(found.contains(*path), "{path} no longer has `{pattern}`: remove it from the list");
    }
}
