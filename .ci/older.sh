# Builds an earlier version of Tribune for the scripts in this directory, which source this file.
# shellcheck shell=bash

# build_older [COMMIT]
#
# Exports the path of the binary as TRIBUNE_TEST_OLDER. The default is the tag of the last release, or without a tag the
# commit of 0.1.0. The first call with a commit builds it.
build_older() {
    local older release commit
    older=$(realpath -m "${CARGO_TARGET_DIR:-target}")/upgrades
    release=$(git describe --tags --abbrev=0 --match 'v[0-9]*' 2>/dev/null) || release=9d48b760
    commit=$(git rev-parse --verify "${1:-$release}^{commit}")
    if [ ! -x "$older/$commit" ]; then
        rm -rf "$older/source"
        mkdir -p "$older/source"
        # Cargo tells versions of a workspace crate apart only by modification time. The older builds therefore get new
        # timestamps, and share a target directory with each other but not with this commit.
        git archive "$commit" | tar -x --touch -C "$older/source"
        (cd "$older/source" && cargo build --locked -p tribune --target-dir "$older/target")
        cp "$older/target/debug/tribune" "$older/$commit"
    fi
    export TRIBUNE_TEST_OLDER=$older/$commit
}
