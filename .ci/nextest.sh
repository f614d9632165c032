# Runs the profiles of .config/nextest.toml for the scripts in this directory, which source this file.
# shellcheck shell=bash
. .ci/conda.sh

# Selects every target with tests. `--tests` would leave out `suites`, and makes Cargo ignore `--test suites`.
all_tests=(--lib --bins --test '*')

# Installs cargo-nextest into the target directory, unless it is already installed.
install_nextest() {
    local version=0.9.132 prefix
    if cargo nextest --version >/dev/null 2>&1; then
        return
    fi
    prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}")/cargo-nextest-$version
    if [ ! -x "$prefix/bin/cargo-nextest" ]; then
        conda_install "$prefix" "cargo-nextest=$version" ||
            cargo install --locked --root "$prefix" "cargo-nextest@$version"
    fi
    PATH=$PATH:$prefix/bin
}

# nextest PROFILE [ARGUMENT...]
#
# Fails if no test is selected. An argument that is not an option keeps only the tests whose name contains it.
nextest() {
    install_nextest
    # Some tests open thousands of connections.
    ulimit -Sn hard
    cargo nextest run --locked --no-tests fail --no-output-indent --profile "$@"
}

# opt_in_tests PROFILE [ARGUMENT...]
#
# Runs the profile's `#[ignore]` tests on the build of `cargo test --workspace`. The arguments must select the targets:
# `--test suites`, or "${all_tests[@]}" if the profile has tests of other crates too.
opt_in_tests() {
    nextest "$@" --workspace --run-ignored only
}
