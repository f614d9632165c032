//! The two promises of `integration/features`: the tests, of the workspace or of one crate, reuse the build of
//! `cargo run`, and the packages have no test-only features.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use serde_json::Value;

use crate::repository;

/// The package in `integration/features`.
const FEATURE_PACKAGE: &str = "tribune-test-features";
/// The package through which the tests of a crate select [`FEATURE_PACKAGE`].
const DEV_DEPENDENCY: &str = "tribune-shared-build";
/// Packages and their features that must not reach production: a clock that can be paused, and planted faults.
const TEST_ONLY: [(&str, &str); 2] = [("tokio", "test-util"), ("tribune-raft", "testing")];

/// One compilation of a package. A package that build scripts or macros also use can have two.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PackageBuild {
    name: String,
    version: String,
    features: BTreeSet<String>,
}

/// Features only add up, so a selection that contains this package has at least its features, and at most those of the
/// workspace. If the two are equal, all such selections compile the same dependencies.
#[test]
fn the_feature_package_has_the_features_of_the_workspace() {
    let listed = resolve(&["--edges=no-dev", "--package", FEATURE_PACKAGE]);
    let members = members();
    let mut additions = Vec::new();
    for build in resolve(&["--workspace"]).difference(&listed) {
        let mut is_listed = false;
        for other in listed.iter().filter(|other| other.name == build.name && other.version == build.version) {
            let missing: Vec<_> = build.features.difference(&other.features).collect();
            additions.push(format!("the features {missing:?} of {} {}", build.name, build.version));
            is_listed = true;
        }

        // The members that it does not reach are binaries and examples, which nothing depends on.
        let is_leaf = members.contains_key(&build.name) || build.name == DEV_DEPENDENCY;
        if !is_listed && !is_leaf {
            additions.push(format!("{} {}, or the package that depends on it", build.name, build.version));
        }
    }
    assert!(additions.is_empty(), "add to integration/features/Cargo.toml:\n{}", additions.join("\n"));
}

#[test]
fn the_default_build_and_the_tests_of_each_crate_select_the_feature_package() {
    for selection in [&["--edges=no-dev"][..], &["--package", "tribune-core"]] {
        let is_selected = resolve(selection).iter().any(|build| build.name == FEATURE_PACKAGE);
        assert!(is_selected, "`cargo tree {}` lacks {FEATURE_PACKAGE}", selection.join(" "));
    }

    for (name, package) in members() {
        if name == FEATURE_PACKAGE {
            let has_library = package["targets"].as_array().unwrap().iter().any(|target| target["kind"][0] == "lib");
            assert!(!has_library, "with a library, {name} makes the tests of each crate compile the whole workspace");
            continue;
        }
        let dependencies = package["dependencies"].as_array().unwrap();
        assert!(
            dependencies.iter().any(|used| used["name"] == DEV_DEPENDENCY && used["kind"] == "dev"),
            "add `{DEV_DEPENDENCY} = {{ workspace = true }}` to the [dev-dependencies] of {name}"
        );
    }
}

#[test]
fn packaged_binaries_have_no_test_only_features() {
    assert_eq!(test_only_features(&resolve(&["--workspace"])), TEST_ONLY, "a feature was renamed or removed");
    for package in ["tribune", "tribune-kubernetes"] {
        let found = test_only_features(&resolve(&["--edges=no-dev", "--package", package]));
        assert!(found.is_empty(), "{package} is built with {found:?}");
    }
}

fn test_only_features(builds: &BTreeSet<PackageBuild>) -> Vec<(&'static str, &'static str)> {
    let mut found = Vec::new();
    for (package, feature) in TEST_ONLY {
        if builds.iter().any(|build| build.name == package && build.features.contains(feature)) {
            found.push((package, feature));
        }
    }
    found
}

/// Returns what Cargo compiles for a selection of packages. With `--edges=no-dev`, it resolves features as
/// `cargo build` does, and otherwise as `cargo test` does.
fn resolve(selection: &[&str]) -> BTreeSet<PackageBuild> {
    let mut arguments = vec!["tree", "--prefix=none", "--format={f} {p}"];
    arguments.extend(selection);
    let tree = cargo(&arguments);
    let mut builds = BTreeSet::new();
    for line in tree.lines().filter(|line| !line.is_empty()) {
        let words: Vec<_> = line.split(' ').collect();
        let [features, name, version, ..] = words[..] else { panic!("unexpected output of cargo tree: {line}") };
        let features = features.split_terminator(',').map(str::to_owned).collect();
        builds.insert(PackageBuild { name: name.to_owned(), version: version.to_owned(), features });
    }
    assert!(builds.len() > 100, "only {} packages were found", builds.len());
    builds
}

/// Returns Cargo's description of each member of the workspace, by name.
fn members() -> BTreeMap<String, Value> {
    let metadata: Value = serde_json::from_str(&cargo(&["metadata", "--no-deps", "--format-version=1"])).unwrap();
    let mut members = BTreeMap::new();
    for package in metadata["packages"].as_array().unwrap() {
        members.insert(package["name"].as_str().unwrap().to_owned(), package.clone());
    }
    assert!(members.len() > 20, "only {} members were found", members.len());
    members
}

fn cargo(arguments: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO"));
    command.args(arguments).args(["--locked", "--offline", "--color=never"]);
    let output = command.current_dir(repository()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo {arguments:?} failed; run `cargo fetch` if a crate is missing: {errors}");
    String::from_utf8(output.stdout).unwrap()
}
