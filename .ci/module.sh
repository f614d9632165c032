# Runs a module of the tests with real processes for the scripts in this directory, which source this file.
# shellcheck shell=bash

# test_module MODULE THREADS [FILTER]
#
# Runs the opt-in tests of MODULE whose name contains FILTER, and fails if there is none.
test_module() {
    local command=(cargo test --workspace --locked --test integration -- --ignored) listed names
    listed=$("${command[@]}" --list "$1::")
    mapfile -t names < <(sed -n 's/: test$//p' <<<"$listed" | grep -F -- "${3:-}")
    if [ ${#names[@]} = 0 ]; then
        printf 'no test matches "%s"; use a part of one of these names:\n%s\n' "${3:-}" "$listed" >&2
        return 1
    fi
    "${command[@]}" --test-threads="$2" --show-output --exact "${names[@]}"
}
