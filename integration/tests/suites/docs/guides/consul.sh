# Builds the Consul datacenter from which the migration guides in docs/migrate start. Runs on the host "admin".
#
# With the argument "federated", there is a secondary datacenter too, and client agents use auto_encrypt.
set -euo pipefail
shape=${1:-single}
mkdir ~/migration
cd ~/migration
export CONSUL_HTTP_ADDR=https://10.0.1.11:8501 CONSUL_CACERT=$PWD/consul-agent-ca.pem

# The time limit of the step bounds this.
retry() { until "$@"; do sleep 0.5; done; }
api() { curl -fsS --cacert "$CONSUL_CACERT" -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "$@"; }
on_web1() { ssh web1 CONSUL_HTTP_TOKEN="$CONSUL_HTTP_TOKEN" "$@"; }
new_token() { consul acl token create -format=json "$@" | jq -r .SecretID; }

consul tls ca create
gossip_key=$(consul keygen)
hosts=(server1=10.0.1.11 server2=10.0.1.12 server3=10.0.1.13 web1=10.0.1.21)

# start_agent NAME=ADDRESS DATACENTER SERVER_ADDRESSES [CONFIGURATION]
start_agent() {
    local host=${1%=*} address=${1#*=} role=client certificate=
    mkdir "$host"
    cp consul-agent-ca.pem "$host/"
    if [[ $host = server* ]]; then
        role=server
        echo "server = true, bootstrap_expect = $(jq length <<<"$3"), performance { raft_multiplier = 3 }" >"$host/server.hcl"
    fi
    case $shape-$role in
    federated-client) echo 'auto_encrypt { tls = true }' ;;
    federated-server) echo 'auto_encrypt { allow_tls = true }, retry_join_wan = ["10.0.1.11", "10.0.2.11"], retry_interval_wan = "1s"' ;;
    esac >"$host/federation.hcl"
    if [ "$shape-$role" != federated-client ]; then
        consul tls cert create "-$role" -dc="$2" -additional-ipaddress="$address"
        mv "$2-$role-consul-0.pem" "$host/agent.pem"
        mv "$2-$role-consul-0-key.pem" "$host/agent-key.pem"
        certificate='cert_file = "/etc/consul.d/agent.pem", key_file = "/etc/consul.d/agent-key.pem"'
    fi
    cat >"$host/consul.hcl" <<END
datacenter = "$2"
primary_datacenter = "dc1"
data_dir = "/var/lib/consul"
retry_join = $3
retry_interval = "1s"
encrypt = "$gossip_key"
tls {
  defaults {
    ca_file = "/etc/consul.d/consul-agent-ca.pem"
    verify_outgoing = true
    $certificate
  }
  internal_rpc { verify_incoming = true, verify_server_hostname = true }
}
disable_update_check = true
addresses { https = "0.0.0.0", dns = "0.0.0.0" }
ports { https = 8501 }
acl { enabled = true, default_policy = "deny", enable_token_persistence = true }
END
    echo "${4:-}" >"$host/tokens.hcl"
    tar -C "$host" -c . | ssh "$host" 'sudo tar -C /etc/consul.d -x && sudo chown -R root:consul /etc/consul.d && sudo chmod -R u=rwX,g=rX,o= /etc/consul.d'
    ssh "$host" sudo systemctl start consul
}

dc1_servers='["10.0.1.11", "10.0.1.12", "10.0.1.13"]'
for entry in "${hosts[@]::3}"; do start_agent "$entry" dc1 "$dc1_servers"; done

bootstrap() { consul acl bootstrap -format=json | jq -er .SecretID >management.token; }
retry bootstrap
export CONSUL_HTTP_TOKEN=$(<management.token)

consul acl policy create -name=discovery -rules='
    node_prefix "" { policy = "read" }
    service_prefix "" { policy = "read" }
    query_prefix "" { policy = "read" }'
consul acl token update -accessor-id=00000000-0000-0000-0000-000000000002 -policy-name=discovery
consul acl policy create -name=app-keys -rules='
    agent_prefix "" { policy = "read" }
    key_prefix "app/" { policy = "write" }
    key_prefix "load/" { policy = "write" }
    key_prefix "locks/" { policy = "write" }
    node_prefix "" { policy = "read" }
    service_prefix "" { policy = "write" }
    session_prefix "" { policy = "write" }'
consul acl role create -name=app -policy-name=app-keys
new_token -role-name=app >app.token
for entry in "${hosts[@]::3}"; do
    token=$(new_token -node-identity="${entry%=*}:dc1")
    retry consul acl set-agent-token -http-addr="https://${entry#*=}:8501" agent "$token"
done
start_agent "${hosts[3]}" dc1 "$dc1_servers" "acl { tokens { agent = \"$(new_token -node-identity=web1:dc1)\" } }"

if [ "$shape" = federated ]; then
    tokens="agent = \"$(new_token -node-identity=server4:dc2)\", replication = \"$CONSUL_HTTP_TOKEN\""
    client_token=$(new_token -node-identity=web3:dc2)
    start_agent server4=10.0.2.11 dc2 '["10.0.2.11"]' "acl { enable_token_replication = true, tokens { $tokens } }"
    dc2_can_sign() { api https://10.0.2.11:8501/v1/connect/ca/roots | jq -e '.Roots[0].IntermediateCerts[0]' >/dev/null; }
    retry dc2_can_sign
    start_agent web3=10.0.2.21 dc2 '["10.0.2.11"]' "acl { tokens { agent = \"$client_token\" } }"
    api "$CONSUL_HTTP_ADDR/v1/connect/ca/roots" | jq -r '.Roots[].RootCert' >connect-ca.pem
    web3_has_joined() { dig +short @10.0.2.21 -p 8600 web3.node.consul | grep -x 10.0.2.21; }
    retry web3_has_joined
fi

# One service from a file, one from the agent API and one from the catalog API.
echo "service { name = \"web\", port = 8080, token = \"$(new_token -service-identity=web)\" }" |
    ssh web1 sudo tee /etc/consul.d/web.hcl
retry on_web1 consul reload
retry on_web1 consul services register -name=worker
api -X PUT "$CONSUL_HTTP_ADDR/v1/catalog/register" \
    -d '{"Node": "database", "Address": "10.0.3.1", "Service": {"Service": "postgres"}}'
api "$CONSUL_HTTP_ADDR/v1/query" -d '{"Name": "nearest-web", "Service": {"Service": "web", "Near": "_agent"}}'
consul kv put -flags=42 app/limit 100
head -c 300 /dev/urandom | consul kv put app/binary -

all_registered() { [ "$(consul catalog services | xargs)" = "consul postgres web worker" ]; }
retry all_registered

# A lock that depends on the client agent, and a script that asserts that nothing has been lost.
session=$(api -X PUT "$CONSUL_HTTP_ADDR/v1/session/create" -d '{"Node": "web1"}' | jq -r .ID)
api -X PUT "$CONSUL_HTTP_ADDR/v1/kv/app/lock?acquire=$session"
consul kv export >keys.json
consul kv put other/key secret
cat >assert-intact <<END
[ "\$(echo \$(tribune catalog services | grep -vxE 'rolling|steady'))" = "consul postgres web worker" ]
tribune kv get -detailed app/lock | grep $session
diff <(jq -S . keys.json) <(tribune kv export app/ | jq -S .)
ssh web1 tribune kv get -token=$(<app.token) app/limit
fails tribune kv get -token-file=app.token other/key
dig +short @10.0.1.21 -p 8600 nearest-web.query.consul | grep 10.0.1.21
END
