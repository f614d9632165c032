# The fixture and the assertions for docs/operations/tls.md. See ../page.rs.

fixture() {
    cp ~/tribune/server1/tls/agent.pem ~/expiring.pem
}

new_certificate_is_served() {
    serial() { openssl x509 -noout -serial "$@"; }
    [ "$(serial -in server1/tls/agent.pem)" != "$(serial -in ~/expiring.pem)" ]
    [ "$(serial -in server1/tls/agent.pem)" = "$(openssl s_client -connect 10.0.1.11:8501 </dev/null | serial)" ]
}

only_new_ca_is_used() {
    for address in 10.0.{1,2}.1{1,2,3} 10.0.1.21; do tribune status -http-addr="https://$address:8501" >/dev/null; done
    tribune kv get -http-addr=https://10.0.1.21:8501 -datacenter=dc2 site/name
    tribune kv get -http-addr=https://10.0.1.13:8501 -datacenter=dc2 site/name
    fails tribune members -ca-file=old-ca/consul-agent-ca.pem
}

old_key_is_gone() {
    keys=$(tribune keyring -list)
    fails grep -F -- "$old" <<<"$keys"
}

certificate_is_required() {
    fails tribune members -http-addr=https://10.0.1.21:8501
}
