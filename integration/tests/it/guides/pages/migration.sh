# The fixture and the assertions for docs/consul/migration.md. See ../page.rs.

fixture() {
    bash "$LAB/consul.sh"
    CONSUL_CACERT=~/migration/consul-agent-ca.pem CONSUL_HTTP_TOKEN=$(<~/migration/app.token) \
        start_writer tribune kv put -http-addr=https://10.0.1.21:8501
}

intact() {
    . ./assert-intact
    no_write_is_lost
}

consul_has_the_writes() {
    ssh web1 consul kv get -http-addr=127.0.0.1:18500 -token="$CONSUL_HTTP_TOKEN" "$(tail -n 1 ~/acknowledged)"
}

consul_is_stopped() {
    for host in $servers $clients; do fails ssh "$host" consul members -http-addr=127.0.0.1:18500; done
}

all_have_the_key() {
    tribune keyring -list | grep -F '[5/5]'
}
