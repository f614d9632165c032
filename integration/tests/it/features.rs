//! The two promises of `integration/features`: the tests reuse the build of `cargo run`, and the packages have no
//! test-only features.

use std::collections::BTreeSet;
use std::process::Command;

use crate::repository;

/// Packages and their features that must not reach production: a clock that can be paused, and planted faults.
const TEST_ONLY: [(&str, &str); 2] = [("tokio", "test-util"), ("tribune-raft", "testing")];

/// One compilation of a package. A package that build scripts or macros also use can have two.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PackageBuild {
    name: String,
    version: String,
    features: BTreeSet<String>,
}

#[test]
fn the_default_build_has_the_features_of_the_tests() {
    let tested = resolve(&["--workspace"]);
    let mut differences = Vec::new();
    for build in resolve(&["--edges=no-dev"]).difference(&tested) {
        for other in tested.iter().filter(|other| other.name == build.name && other.version == build.version) {
            let missing: Vec<_> = other.features.difference(&build.features).collect();
            differences.push(format!("{} {} lacks {missing:?}", build.name, build.version));
        }
    }
    assert!(differences.is_empty(), "add features to integration/features/Cargo.toml:\n{}", differences.join("\n"));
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
    let mut command = Command::new(env!("CARGO"));
    command.args(["tree", "--locked", "--offline", "--color=never", "--prefix=none", "--format={f} {p}"]);
    let output = command.args(selection).current_dir(repository()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo tree failed; run `cargo fetch` if a crate is missing: {errors}");

    let mut builds = BTreeSet::new();
    for line in String::from_utf8(output.stdout).unwrap().lines().filter(|line| !line.is_empty()) {
        let words: Vec<_> = line.split(' ').collect();
        let [features, name, version, ..] = words[..] else { panic!("unexpected output of cargo tree: {line}") };
        let features = features.split_terminator(',').map(str::to_owned).collect();
        builds.insert(PackageBuild { name: name.to_owned(), version: version.to_owned(), features });
    }
    assert!(builds.len() > 100, "only {} packages were found", builds.len());
    builds
}
