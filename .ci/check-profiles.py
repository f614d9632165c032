#!/usr/bin/env python3
"""Checks .config/nextest.toml against the compiled tests, so that no test drops out of CI unnoticed."""

import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

CONFIG = Path(".config/nextest.toml")
# The scripts that run several profiles, by the first word of those profiles. `.ci/suite` runs all others.
SCRIPTS = {"gate": "run", "consul": "consul"}
LIST = ["cargo", "nextest", "list", "--message-format=json"]
# Every target with tests, as `all_tests` in nextest.sh selects them.
BUILD = ["--workspace", "--locked", "--lib", "--bins", "--test=*"]


def describe_build(directory):
    """Builds the tests, and returns options with which nextest lists them without running Cargo again."""
    binaries = directory / "binaries.json"
    binaries.write_bytes(subprocess.check_output([*LIST, *BUILD, "--list-type=binaries-only"]))
    packages = directory / "packages.json"
    packages.write_bytes(subprocess.check_output(["cargo", "metadata", "--format-version=1", "--no-deps"]))
    return [f"--binaries-metadata={binaries}", f"--cargo-metadata={packages}"]


def list_tests(build, profile, run_ignored):
    """Returns the binary and the name of each test that a profile selects."""
    listing = subprocess.check_output([*LIST, *build, f"--profile={profile}", f"--run-ignored={run_ignored}"])
    tests = set()
    for binary, suite in json.loads(listing)["rust-suites"].items():
        for name, test in suite["testcases"].items():
            if test["filter-match"]["status"] == "matches":
                tests.add((binary, name))
    return tests


def find_misplaced_tests(tests, opt_in):
    """A test without `#[ignore]` in `suites` would never run, and one with it in `quick` only slows the build."""
    for binary, name in sorted(tests):
        if binary == "tribune::quick" and (binary, name) in opt_in:
            yield f"{name} is opt-in: move it from integration/tests/quick to integration/tests/suites"
        if binary == "tribune::suites" and (binary, name) not in opt_in:
            yield f"{name} never runs: mark it with #[ignore], or move it to integration/tests/quick"


def find_problems(build):
    tests = list_tests(build, "default", "all")
    names = [name for _, name in tests]
    unclaimed = list_tests(build, "default", "only")
    yield from find_misplaced_tests(tests, unclaimed)

    for profile, settings in tomllib.loads(CONFIG.read_text())["profile"].items():
        if profile == "default":
            continue

        script = Path(".ci", SCRIPTS.get(profile.split("-")[0], "suite"))
        if not re.search(rf"(nextest|opt_in_tests) {profile}\s", script.read_text()):
            yield f"{script} does not run the profile {profile}"

        selected = list_tests(build, profile, "all")
        unclaimed -= selected
        if not selected:
            yield f"the profile {profile} selects no test"

        filters = [settings["default-filter"], *(override["filter"] for override in settings.get("overrides", []))]
        for pattern in re.findall(r"test\(/(.+?)/\)", " ".join(filters)):
            if not any(re.search(pattern, name) for name in names):
                yield f"test(/{pattern}/) in the profile {profile} matches no test"

    for binary, name in sorted(unclaimed):
        yield f"no profile runs {name} of {binary}"


def main():
    os.chdir(Path(__file__).resolve().parent.parent)
    with tempfile.TemporaryDirectory() as directory:
        problems = list(find_problems(describe_build(Path(directory))))
    if problems:
        sys.exit("\n".join(f"{CONFIG}: {problem}" for problem in problems))


if __name__ == "__main__":
    main()
