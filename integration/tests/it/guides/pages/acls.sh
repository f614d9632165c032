# The fixture and the assertions for docs/operations/acls.md. See ../page.rs.

fixture() {
    cp ~/tribune/management.token ~/lost.token
}

role_only_observes() {
    tribune catalog services -token-file=alice.token | grep web
    tribune operator raft list-peers -token-file=alice.token
    fails tribune kv get -token-file=alice.token billing/currency
}

token_is_local() {
    tribune kv get -http-addr=https://10.0.2.11:8501 -token-file=billing-dc2.token billing/currency | grep CHF
    fails tribune kv get -token-file=billing-dc2.token billing/currency
}

token_is_revoked() {
    fails tribune kv get -token-file=billing.token billing/currency
    fails tribune kv get -http-addr=https://10.0.2.11:8501 -token-file=billing.token billing/currency
}

only_new_token_works() {
    tribune acl token list -http-addr=https://10.0.2.11:8501 >/dev/null
    fails tribune acl token list -token="$(cat ~/lost.token)"
}
