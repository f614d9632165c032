# The hidden steps and the assertions for the guide "restore-keys". See fixtures/page.rs.
# shellcheck shell=bash

prefix_is_deleted() {
    tribune kv put -flags=7 shop/limit 100
    tribune kv put shop/motd hello
    tribune kv delete -recurse shop/
}

snapshot_is_saved_and_prefix_is_deleted() {
    tribune snapshot save before.snap
    tribune kv delete -recurse shop/
}

keys_are_back() {
    [ "$(tribune kv get shop/limit) $(tribune kv get shop/motd)" = "100 hello" ]
    tribune kv get -detailed shop/limit | grep -E '^Flags +7$'
}
