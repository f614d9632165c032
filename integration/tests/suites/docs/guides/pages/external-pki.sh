# The hidden steps and the assertions for the guide "external-pki". See fixtures/page.rs.

secured() {
    for address in 10.0.1.11 10.0.1.21 10.0.2.11; do tribune status -http-addr="https://$address:8501" >/dev/null; done
    tribune keyring -list | grep -F '[2/2]'
    fails tribune members -http-addr=http://10.0.1.11:8500
    fails ssh server1 tribune kv get -datacenter=dc2 site/name
    fails ssh web1 cat /etc/tribune.d/agent-key.pem
}

old_certificate_is_recorded() {
    cp server1/agent.pem previous.pem
}

new_certificate_is_served() {
    serial() { openssl x509 -noout -serial "$@"; }
    [ "$(serial -in server1/agent.pem)" != "$(serial -in previous.pem)" ]
    [ "$(serial -in server1/agent.pem)" = "$(openssl s_client -connect 10.0.1.11:8501 </dev/null | serial)" ]
}

only_new_ca_is_used() {
    secured
    tribune kv get -http-addr=https://10.0.1.21:8501 -datacenter=dc2 site/name
    fails tribune members -ca-file=old-ca/consul-agent-ca.pem
}

certificate_is_required() {
    fails tribune members -http-addr=https://10.0.1.21:8501
}
