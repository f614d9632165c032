# The fixture and the assertions for the guide "acls". See fixtures/page.rs.

fixture() {
    cp ~/tribune/dc1.token ~/lost.token
}

role_only_observes() {
    tribune catalog services -token-file=alice.token | grep web
    tribune operator raft list-peers -token-file=alice.token
    fails tribune kv get -token-file=alice.token billing/currency
}

token_is_local() {
    in_dc2 tribune kv get -token-file=billing-dc2.token billing/currency | grep CHF
    fails tribune kv get -token-file=billing-dc2.token billing/currency
}

token_is_revoked() {
    fails tribune kv get -token-file=billing.token billing/currency
    fails in_dc2 tribune kv get -token-file=billing.token billing/currency
}

only_new_token_works() {
    tribune acl token list >/dev/null
    in_dc2 tribune acl token list | grep -F "$own"
    fails tribune acl token list -token="$(cat ~/lost.token)"
}
