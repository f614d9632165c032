# Builds the Consul datacenter from which the migration guides in docs/consul start. Runs on the host "admin".
set -euo pipefail
mkdir ~/migration
cd ~/migration
export CONSUL_HTTP_ADDR=https://10.0.1.11:8501 CONSUL_CACERT=$PWD/consul-agent-ca.pem

# The time limit of the step bounds this.
retry() { until "$@"; do sleep 0.5; done; }
api() { curl -fsS --cacert "$CONSUL_CACERT" -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "$@"; }
new_token() { consul acl token create -format=json "$@" | jq -r .SecretID; }

consul tls ca create
gossip_key=$(consul keygen)
hosts=(server1=10.0.1.11 server2=10.0.1.12 server3=10.0.1.13 web1=10.0.1.21)
for entry in "${hosts[@]}"; do
    host=${entry%=*} role=client
    mkdir "$host"
    if [[ $host = server* ]]; then
        role=server
        echo '{"server": true, "bootstrap_expect": 3, "performance": {"raft_multiplier": 2}}' >"$host/server.json"
    fi
    consul tls cert create "-$role" -additional-ipaddress="${entry#*=}"
    mv "dc1-$role-consul-0.pem" "$host/agent.pem"
    mv "dc1-$role-consul-0-key.pem" "$host/agent-key.pem"
    cp consul-agent-ca.pem "$host/"
    cat >"$host/consul.hcl" <<END
datacenter = "dc1"
primary_datacenter = "dc1"
data_dir = "/var/lib/consul"
retry_join = ["10.0.1.11", "10.0.1.12", "10.0.1.13"]
retry_interval = "1s"
encrypt = "$gossip_key"
ca_file = "/etc/consul.d/consul-agent-ca.pem"
cert_file = "/etc/consul.d/agent.pem"
key_file = "/etc/consul.d/agent-key.pem"
verify_incoming_rpc = true
verify_outgoing = true
verify_server_hostname = true
disable_update_check = true
addresses { https = "0.0.0.0", dns = "0.0.0.0" }
ports { https = 8501 }
acl { enabled = true, default_policy = "deny", enable_token_persistence = true }
END
    tar -C "$host" -c . | ssh "$host" 'sudo tar -C /etc/consul.d -x && sudo chown -R consul /etc/consul.d'
    ssh "$host" sudo systemctl start consul
done

bootstrap() { consul acl bootstrap -format=json | jq -er .SecretID >management.token; }
retry bootstrap
export CONSUL_HTTP_TOKEN=$(<management.token)

consul acl policy create -name=discovery -rules='
    node_prefix "" { policy = "read" }
    service_prefix "" { policy = "read" }
    query_prefix "" { policy = "read" }'
consul acl token update -id=00000000-0000-0000-0000-000000000002 -policy-name=discovery
consul acl policy create -name=app-keys -rules='key_prefix "app/" { policy = "write" } key_prefix "load/" { policy = "write" }'
consul acl role create -name=app -policy-name=app-keys
new_token -role-name=app >app.token
for entry in "${hosts[@]}"; do
    token=$(new_token -node-identity="${entry%=*}:dc1")
    retry consul acl set-agent-token -http-addr="https://${entry#*=}:8501" agent "$token"
done

# One service from a file, one from the agent API and one from the catalog API.
echo "service { name = \"web\", port = 8080, token = \"$(new_token -service-identity=web)\" }" |
    ssh web1 sudo tee /etc/consul.d/web.hcl
retry consul reload -http-addr=https://10.0.1.21:8501
retry consul services register -http-addr=https://10.0.1.21:8501 -name=worker
api -X PUT "$CONSUL_HTTP_ADDR/v1/catalog/register" \
    -d '{"Node": "database", "Address": "10.0.3.1", "Service": {"Service": "postgres"}}'
api "$CONSUL_HTTP_ADDR/v1/query" -d '{"Name": "nearest-web", "Service": {"Service": "web", "Near": "_agent"}}'
consul kv put -flags=42 app/limit 100
head -c 300 /dev/urandom | consul kv put app/binary -

all_registered() { [ "$(consul catalog services | xargs)" = "consul postgres web worker" ]; }
retry all_registered

# A lock that depends on the client agent, and a script that asserts that nothing has been lost.
session=$(api -X PUT https://10.0.1.21:8501/v1/session/create | jq -r .ID)
api -X PUT "$CONSUL_HTTP_ADDR/v1/kv/app/lock?acquire=$session"
consul kv export >keys.json
consul kv put other/key secret
cat >assert-intact <<END
[ "\$(echo \$(tribune catalog services))" = "consul postgres web worker" ]
tribune kv get -detailed app/lock | grep $session
diff <(jq -S . keys.json) <(tribune kv export app/ | jq -S .)
tribune kv get -http-addr=https://10.0.1.21:8501 -token-file=app.token app/limit
fails tribune kv get -token-file=app.token other/key
dig +short @10.0.1.21 -p 8600 nearest-web.query.consul | grep 10.0.1.21
END
