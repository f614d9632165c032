# The hidden steps and the assertions for the guide "offline-migration". See fixtures/page.rs.

fixture() {
    bash "$LAB/consul.sh"
    eventually save_root
    eventually save_node_id
}

consul_root() {
    printf 'GET /v1/connect/ca/roots HTTP/1.0\r\n\r\n' | openssl s_client -quiet -connect 10.0.1.11:8501 |
        tail -n 1 | jq -er '.Roots[0].ID'
}

save_root() {
    consul_root >~/migration/root.id
}

save_node_id() {
    ssh web1 sudo cat /var/lib/consul/node-id >~/migration/web1.id
}

# The token of init works, the agent has the services of its file and of its API, and a server has the new features.
the_site_is_enrolled() {
    ssh server1 sudo cat /etc/tribune.d/management.token >init.token
    ssh web1 curl -fsS -H "X-Consul-Token:$(<init.token)" 127.0.0.1:8500/v1/agent/services | jq -e '.web and .worker'
    ssh server2 sudo systemctl start tribune-backup
    ssh server2 sudo ls /var/lib/tribune-backups | grep -F .backup
    ssh server2 sudo tribune invite -server >/dev/null
}

intact_in_tribune() {
    export CONSUL_CACERT=$PWD/dc1-ca.pem
    . ./assert-intact
    tribune acl token list -token-file=init.token >/dev/null
    tribune catalog nodes -detailed | grep -F "$(<web1.id)"
    tribune keyring -list | grep -F '[4/4]'
    [ "$(ssh web1 sudo systemctl show --value -p User tribune)" = tribune ]
}

a_month_passes() {
    export CONSUL_CACERT=$PWD/dc1-ca.pem
    eventually tribune kv put migration/canary written-in-tribune
    tribune acl token create -role-name=app -format=json | jq -r .SecretID >new.token
    ssh web1 tribune services register -token="$(<new.token)" -name=worker -port=7070
    tribune keygen >new.key
    tribune keyring -install="$(<new.key)"
    tribune keyring -use="$(<new.key)"
    for host in server1 server2 server3; do
        echo '{"last_seen_unix": 1}' | ssh "$host" sudo tee /var/lib/consul/server_metadata.json
    done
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
