//! Rules for the sources that a compiler does not check.

mod control_flow;
mod habits;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use regex::Regex;
use tribune_integration::Scenario;

use crate::{crate_directories, crate_directory, repository};

/// The directories in `crates`. A crate may depend only on those of its own directory and of the ones before it.
const LAYERS: [&str; 8] =
    ["model", "platform", "cluster", "routing", "interfaces", "extensions", "tribune-agent", "tribune"];
/// The top-level modules of `tribune-agent`. Each may use only those before it.
const AGENT_MODULES: [&str; 42] = [
    "fuzzer",
    "data_dir",
    "host_port",
    "logging",
    "operator_socket",
    "rpc_message",
    "runtimes",
    "shell",
    "supervisor",
    "takeover_status",
    "telemetry",
    "version",
    "watch",
    "config",
    "live_settings",
    "membership",
    "start_context",
    "local_server",
    "callers",
    "acl",
    "token_usage",
    "backup",
    "identity",
    "setup",
    "leader",
    "listeners",
    "gossip",
    "client",
    "server",
    "federation",
    "role",
    "local_agent",
    "setup_completion",
    "takeover",
    "provisional",
    "readiness",
    "protocols",
    "diagnosis",
    "api",
    "reload",
    "daemon",
    "banner",
];
/// The top-level modules of `tribune-federation`. Each may use only those before it.
const FEDERATION_MODULES: [&str; 13] = [
    "topology",
    "recheck",
    "remote_caller",
    "withheld_token",
    "exit",
    "forwarder",
    "acl_replication",
    "kv_replication",
    "feed",
    "links",
    "mirror",
    "gateway",
    "dc_layer",
];
/// Module names that do not describe their contents.
const VAGUE_MODULE_NAMES: [&str; 9] =
    ["mod", "common", "util", "utils", "helper", "helpers", "manager", "misc", "prelude"];
/// Words that take the place of a searchable term in a test name, such as "told" for "reported".
const VAGUE_TEST_WORDS: [&str; 18] = [
    "anybody",
    "ask",
    "asked",
    "asks",
    "everybody",
    "knows",
    "nobody",
    "said",
    "says",
    "somebody",
    "stranger",
    "strangers",
    "tell",
    "tells",
    "told",
    "what",
    "who",
    "whoever",
];
/// A longer file should be split. Tests at the end of a file do not count.
const LINES_MAX: usize = 600;
/// Names that several types may have, because they are always written with their module.
const SHARED_TYPE_NAMES: [&str; 2] = ["Config", "Error"];
/// Code that suggests a copy of a shared mechanism, what to use instead, and the paths in `crates` that may contain it.
const SHARED_MECHANISMS: [(&[&str], &str, &[&str]); 4] = [
    (&["* 2).min(", "* 2).clamp("], "tribune_core::Backoff", &["tribune-core/src/backoff.rs"]),
    (&["\"%{", "AsciiSet"], "PercentEncoded", &["probe/http/url.rs", "tribune-api/src/query_parameters.rs"]),
    (
        &["fs::rename("],
        "tribune_os",
        &[
            "tribune-os/src/files.rs",
            // These two move a damaged file aside.
            "tribune-gossip/src/state_file.rs",
            "tribune-raft/src/data_directory.rs",
            // Streams a download into a directory that may not allow fsync, and verifies it before the rename.
            "tribune/src/cli/snapshot/save.rs",
        ],
    ),
    (
        &["\"/proc", "\"/sys/", "os::linux", "target_os", "target_vendor", "statvfs"],
        "tribune_os, the only crate that knows the operating system",
        // The paths in tribune-gossip are tests.
        &["platform/tribune-os", "cluster/tribune-gossip/src/attacks", "tribune-gossip/src/fleet.rs"],
    ),
];
/// Endpoints that must have a scenario directory: all agent, catalog, health, status, KV, session and transaction
/// endpoints that clients and operators use.
const ENDPOINTS: [&str; 48] = [
    "agent-self",
    "agent-members",
    "agent-join",
    "agent-leave",
    "agent-force-leave",
    "agent-reload",
    "agent-maintenance",
    "agent-monitor",
    "agent-metrics",
    "agent-host",
    "agent-version",
    "agent-token",
    "agent-services",
    "agent-service",
    "agent-service-register",
    "agent-service-deregister",
    "agent-service-maintenance",
    "agent-checks",
    "agent-check-register",
    "agent-check-deregister",
    "agent-check-pass",
    "agent-check-warn",
    "agent-check-fail",
    "agent-check-update",
    "agent-health-service-id",
    "agent-health-service-name",
    "catalog-register",
    "catalog-deregister",
    "catalog-datacenters",
    "catalog-nodes",
    "catalog-services",
    "catalog-service",
    "catalog-node",
    "catalog-node-services",
    "health-node",
    "health-checks",
    "health-state",
    "health-service",
    "status-leader",
    "status-peers",
    "kv",
    "session-create",
    "session-destroy",
    "session-info",
    "session-list",
    "session-node",
    "session-renew",
    "txn",
];
/// Scenario directories that are not about one HTTP endpoint.
const SHARED: [&str; 3] = ["transport", "permissions", "dns"];

#[test]
fn crate_dependencies_follow_the_allowed_edges() {
    for directory in crate_directories() {
        for used in dependencies(&directory.join("Cargo.toml")) {
            let is_lower = layer_of(&crate_directory(&used)) <= layer_of(&directory);
            assert!(is_lower, "{} must not use {used}, which is in a later layer", directory.display());
        }
    }
}

/// Returns the position of a crate's directory in [`LAYERS`].
fn layer_of(directory: &Path) -> usize {
    let path = directory.strip_prefix(repository().join("crates")).unwrap();
    let position = LAYERS.iter().position(|layer| path.starts_with(layer));
    position.unwrap_or_else(|| panic!("{} is in no layer", path.display()))
}

#[test]
fn shared_mechanisms_are_not_reimplemented() {
    let crates = repository().join("crates");
    for file in sources() {
        let Ok(path) = file.strip_prefix(&crates) else { continue };
        if path.iter().any(|part| part == "tests" || part == "tests.rs" || part == "fuzz.rs") {
            continue;
        }

        let text = fs::read_to_string(&file).unwrap();
        let product = text.split("\nmod tests {").next().unwrap();
        for (patterns, replacement, exempt) in SHARED_MECHANISMS {
            let is_exempt = exempt.iter().any(|exempt| path.ends_with(exempt) || path.starts_with(exempt));
            for &pattern in patterns {
                assert!(
                    is_exempt || !product.contains(pattern),
                    "{} has `{pattern}`: use {replacement}",
                    path.display()
                );
            }
        }
    }
}

#[test]
fn agent_modules_use_only_lower_modules() {
    check_module_order("tribune-agent", &AGENT_MODULES);
}

#[test]
fn federation_modules_use_only_lower_modules() {
    check_module_order("tribune-federation", &FEDERATION_MODULES);
}

/// Checks that each top-level module of a crate uses only those before it in `modules`, which rules out cycles.
fn check_module_order(package: &str, modules: &[&str]) {
    let dir = crate_directory(package).join("src");
    for file in sources().iter().filter(|file| file.starts_with(&dir) && !file.ends_with("lib.rs")) {
        let path = file.strip_prefix(&dir).unwrap().to_str().unwrap();
        let module = first_identifier(path);
        let position = modules.iter().position(|name| *name == module);
        let position = position.unwrap_or_else(|| panic!("add {module} to the list of the modules of {package}"));

        let text = fs::read_to_string(file).unwrap();
        let relative_root = format!("\nuse {}", "super::".repeat(path.split('/').count()));
        assert!(!text.contains(&relative_root), "{path} must name other top-level modules with `crate::`");

        let code: String = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
        for rest in code.split("crate::").skip(1) {
            let group = rest.strip_prefix('{').and_then(|rest| rest.split('}').next());
            let names = group.unwrap_or(first_identifier(rest)).split(',').map(first_identifier);
            for used in names.filter(|name| !name.is_empty()) {
                assert!(modules[..=position].contains(&used), "{path} must not use crate::{used}");
            }
        }
    }
}

fn first_identifier(text: &str) -> &str {
    text.trim_start().split(|end: char| !end.is_alphanumeric() && end != '_').next().unwrap_or_default()
}

/// A handler that reads the state directly uses it to decide a write, which must not depend on the leader's lease.
/// Reads get their state from `DatacenterRead`, at the requested consistency.
#[test]
fn handlers_do_not_decide_writes_on_the_leader_lease() {
    let handlers = sources().into_iter().filter(|file| file.to_string_lossy().contains("tribune-http/src"));
    for file in handlers {
        let text = fs::read_to_string(&file).unwrap();
        assert!(!text.contains(".read(ReadConsistency::Default)"), "{}: use `confirmed_state`", file.display());
    }
}

#[test]
fn every_file_has_a_module_comment() {
    for file in sources() {
        let text = fs::read_to_string(&file).unwrap();
        assert!(text.starts_with("//! "), "{} does not open with `//!`", file.display());
    }
}

#[test]
fn files_are_short_and_descriptively_named() {
    for file in sources() {
        let text = fs::read_to_string(&file).unwrap();
        let lines = text.lines().take_while(|line| *line != "#[cfg(test)]").count();
        assert!(lines <= LINES_MAX, "{} has {lines} lines: split it", file.display());
        let name = file.file_stem().unwrap().to_str().unwrap();
        let in_source = file.components().any(|part| part.as_os_str() == "src");
        assert!(!(in_source && VAGUE_MODULE_NAMES.contains(&name)), "{} needs a descriptive name", file.display());
    }
}

/// `cargo test` prints the reason, from which the reader learns how to run the test. It selects nothing: the profiles
/// in `.config/nextest.toml` do, and `.ci/check-profiles.py` checks that they omit no test.
#[test]
fn ignored_tests_name_the_script_that_runs_them() {
    let attribute = Regex::new(r"(?m)^ *#\[ignore.*").unwrap();
    let reason = Regex::new(r#"= ".+; run (\.ci/[a-z-]+)(?: ([a-z-]+))?"]"#).unwrap();
    let suites = fs::read_to_string(repository().join(".ci/suite")).unwrap();
    for file in sources() {
        for found in attribute.find_iter(&fs::read_to_string(&file).unwrap()) {
            let Some(parts) = reason.captures(found.as_str()) else {
                panic!("{}: write {} with \"REASON; run .ci/SCRIPT\"", file.display(), found.as_str().trim());
            };
            let script = &parts[1];
            assert!(repository().join(script).exists(), "{}: {script} does not exist", file.display());
            if let Some(suite) = parts.get(2).map(|suite| suite.as_str()) {
                assert!(
                    suites.contains(&format!("\nsuite_{suite}() ")),
                    "{}: there is no suite {suite}",
                    file.display()
                );
            }
        }
    }
}

/// A test name states the subject and the expected behavior, as in `policy_update_revokes_and_grants_access`.
#[test]
fn test_names_use_searchable_terms() {
    let test_function = Regex::new(r"#\[(?:tokio::)?test[\](][^{]*?\sfn (\w+)").unwrap();
    let mut count = 0;
    for file in sources() {
        let text = fs::read_to_string(&file).unwrap();
        for captures in test_function.captures_iter(&text) {
            let name = &captures[1];
            let vague = name.split('_').find(|word| VAGUE_TEST_WORDS.contains(word));
            assert_eq!(vague, None, "{}: name `{name}` after its subject and expected behavior", file.display());
            count += 1;
        }
    }
    assert!(count > 1000, "only {count} tests were found");
}

/// In `let (a, b) = (x, y);` the reader has to pair names and values by position.
#[test]
fn values_are_bound_one_per_line() {
    let tuple_binding = Regex::new(r"(?m)^ *let \([\w\s,]+\)(?::[^=;]+)? =\s+\(").unwrap();
    for file in sources() {
        let text = fs::read_to_string(&file).unwrap();
        for binding in tuple_binding.find_iter(&text) {
            // The parenthesis may also start a longer expression, such as `(0..n).partition(..)`.
            let is_tuple = after_closing_parenthesis(&text[binding.end()..]).starts_with(';');
            assert!(!is_tuple, "{}: split `{}..)` into separate bindings", file.display(), binding.as_str().trim());
        }
    }
}

/// Returns the text after the first unmatched `)`.
fn after_closing_parenthesis(text: &str) -> &str {
    let mut depth = 0;
    for (offset, character) in text.char_indices() {
        match character {
            '(' => depth += 1,
            ')' if depth == 0 => return &text[offset + 1..],
            ')' => depth -= 1,
            _ => {}
        }
    }
    ""
}

#[test]
fn type_names_are_unique() {
    let mut definitions: BTreeMap<String, PathBuf> = BTreeMap::new();
    let is_product = |file: &PathBuf| {
        let dirs = file.components().any(|part| part.as_os_str() == "src");
        dirs && file.starts_with(repository().join("crates")) && !file.ends_with("tests.rs")
    };
    for file in sources().into_iter().filter(is_product) {
        for name in types_in(&fs::read_to_string(&file).unwrap()) {
            let other = definitions.insert(name.clone(), file.clone());
            let is_unique = other.is_none() || SHARED_TYPE_NAMES.contains(&name.as_str());
            assert!(is_unique, "{name} is in {} and in {}", file.display(), other.unwrap_or_default().display());
        }
    }
    assert!(definitions.len() > 500, "only {} types were found", definitions.len());
}

/// The structs, enums and traits that a file defines at its top level.
fn types_in(text: &str) -> impl Iterator<Item = String> {
    text.lines().filter(|line| line.starts_with(|first: char| first.is_ascii_lowercase())).filter_map(|line| {
        let (_, name) = ["struct ", "enum ", "trait "].iter().find_map(|kind| {
            let (before, after) = line.split_once(kind)?;
            (before.is_empty() || before.starts_with("pub")).then_some((before, after))
        })?;
        Some(name.split(|end: char| !end.is_alphanumeric()).next()?.to_owned())
    })
}

#[test]
fn scenario_directories_match_the_endpoints() {
    let dir = repository().join("integration/scenarios");
    let dirs: BTreeSet<_> =
        entries(&dir).iter().map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect();
    for endpoint in ENDPOINTS {
        assert!(dirs.contains(endpoint), "no scenario for {endpoint}");
    }
    for scenario in Scenario::all(&dir).unwrap() {
        let name = scenario.path().parent().unwrap().file_name().unwrap().to_str().unwrap();
        let calls_endpoint = scenario
            .targets()
            .any(|target| target.strip_prefix("/v1/").is_some_and(|path| path.replace('/', "-").starts_with(name)));
        assert!(calls_endpoint || SHARED.contains(&name), "{} never calls its endpoint", scenario.path().display());
    }
}

#[test]
fn architecture_lists_every_crate() {
    let map = fs::read_to_string(repository().join("ARCHITECTURE.md")).unwrap();
    for dir in crate_directories() {
        let name = dir.file_name().unwrap().to_str().unwrap().to_owned();
        assert!(map.contains(&format!("`{name}`")), "ARCHITECTURE.md does not name {name}");
    }
}

#[test]
fn paths_in_architecture_exist() {
    let map = fs::read_to_string(repository().join("ARCHITECTURE.md")).unwrap();
    let named: Vec<&str> = map.split('`').filter(|word| word.contains('/') && !word.contains(' ')).collect();
    let paths = named.iter().filter(|word| word.ends_with(".rs"));
    let mut bases = vec![repository(), crate_directory("tribune-raft").join("tests")];
    bases.extend(crate_directories().iter().map(|directory| directory.join("..")));
    let (existing, missing): (Vec<&str>, Vec<&str>) =
        paths.partition(|path| bases.iter().any(|base| base.join(path).exists()));
    assert!(missing.is_empty(), "ARCHITECTURE.md names paths that do not exist: {missing:?}");
    assert!(existing.len() > 20, "only {} paths were found", existing.len());
}

#[test]
fn the_threat_model_names_tests_that_exist() {
    fn read_sources(dir: &Path) -> String {
        let read = |path: PathBuf| match path.extension() {
            Some(extension) if extension == "rs" => fs::read_to_string(path).unwrap(),
            _ if path.is_dir() => read_sources(&path),
            _ => String::new(),
        };
        entries(dir).into_iter().map(read).collect()
    }

    let sources = read_sources(&repository().join("crates")) + &read_sources(&repository().join("integration/tests"));
    let claims = fs::read_to_string(repository().join("integration/security-claims.md")).unwrap();
    let cells = claims.lines().filter_map(|line| line.strip_suffix("` |")?.rsplit_once("| `"));
    let tests: Vec<&str> = cells.flat_map(|(_, cell)| cell.split("`, `")).collect();
    let missing: Vec<_> = tests.iter().filter(|test| !sources.contains(&format!("fn {test}()"))).collect();
    assert!(missing.is_empty(), "security-claims.md names tests that do not exist: {missing:?}");
    assert!(tests.len() > 30, "only {} tests were found", tests.len());
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

/// Our own crates under `[dependencies]`. Tests may use more.
fn dependencies(manifest: &Path) -> Vec<String> {
    let text = fs::read_to_string(manifest).unwrap();
    let mut section = "";
    let mut found = Vec::new();
    for line in text.lines() {
        if line.starts_with('[') {
            section = line;
        }
        let name = line.split([' ', '.', '=']).next().unwrap_or_default();
        if name.starts_with("tribune-") && section == "[dependencies]" {
            found.push(name.to_owned());
        }
    }
    found
}

/// Every Rust file of the workspace.
pub(crate) fn sources() -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut dirs: Vec<_> = ["crates", "integration", "examples"].map(|name| repository().join(name)).into();
    while let Some(dir) = dirs.pop() {
        for path in entries(&dir) {
            if path.is_dir() && path.file_name().is_some_and(|name| name != "target") {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    found
}
