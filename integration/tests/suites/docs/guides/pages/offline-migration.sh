# The hidden steps and the assertions for the guide "offline-migration". See fixtures/page.rs.

fixture() {
    bash "$LAB/consul.sh"
    eventually save_root
}

consul_root() {
    printf 'GET /v1/connect/ca/roots HTTP/1.0\r\n\r\n' | openssl s_client -quiet -connect 10.0.1.11:8501 |
        tail -n 1 | jq -er '.Roots[0].ID'
}

save_root() {
    consul_root >~/migration/root.id
}

a_month_passes() {
    eventually tribune kv put migration/canary written-in-tribune
    tribune acl token create -role-name=app -format=json | jq -r .SecretID >new.token
    tribune services register -http-addr=https://10.0.1.21:8501 -name=worker -port=7070
    tribune keygen >new.key
    tribune keyring -install="$(<new.key)"
    tribune keyring -use="$(<new.key)"
    for host in $servers; do
        echo '{"last_seen_unix": 1}' | ssh "$host" sudo tee /var/lib/consul/server_metadata.json
    done
    # The live migration leaves this behind on a host without nftables.
    echo 'ports { http = 18500, https = -1, dns = 18600 }' | ssh web1 sudo tee /etc/consul.d/zz-ports.hcl
}

intact_in_tribune() {
    . ./assert-intact
    tribune keyring -list | grep -F '[4/4]'
}

intact_in_consul() {
    . ./assert-intact
    [ "$(consul kv get migration/canary)" = written-in-tribune ]
    [ "$(consul_root)" = "$(<root.id)" ]
    tribune kv get -token-file=new.token app/limit
    tribune keyring -list | grep -F "$(<new.key) [4/4]"
    dig +short @10.0.1.21 -p 8600 worker.service.consul SRV | grep 7070
}

# Must not be repeated, because a second attempt is always refused.
bootstrap_is_refused() {
    grep 'no longer allowed' <<<"$(consul acl bootstrap 2>&1)"
}
