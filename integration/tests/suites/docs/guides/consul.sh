# Builds the Consul installation from which the guides in docs/migrate start: consul.sh [FEATURE...]
#
# Runs on the host "admin". It has server1 and the client host web1, and with each feature:
#
#   plain       nothing more
#   acls        ACLs that deny by default
#   tls         TLS with a certificate for each host, a gossip key, and HTTPS
#   three       server2 and server3
#   federated   the secondary datacenter dc2 with web3 and whichever of server4 to server6 the lab has. With tls, web3
#               uses auto_encrypt and serves no HTTPS.
#
# The default is "acls tls three". Servers serve HTTP only on 127.0.0.1.
set -euo pipefail
if [ $# = 0 ]; then set -- acls tls three; fi
features=" $* "
has() { [[ $features = *" $1 "* ]]; }
mkdir ~/migration
cd ~/migration
echo "$features" >features
export CONSUL_HTTP_TOKEN=

# The time limit of the step bounds this.
retry() { until "$@"; do sleep 0.5; done; }
on() { ssh "$1" "$(printf '%q ' env CONSUL_HTTP_TOKEN="$CONSUL_HTTP_TOKEN" "${@:2}")"; }
api() { on server1 curl -fsS -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "http://127.0.0.1:8500/v1/$1" "${@:2}"; }
new_token() { if has acls; then on server1 consul acl token create -format=json "$@" | jq -er .SecretID; fi; }
address_of() { getent hosts "$1" | cut -d ' ' -f 1; }
addresses_of() { for host; do address_of "$host"; done | jq -cRn '[inputs]'; }

dc1_servers=(server1)
if has three; then dc1_servers+=(server2 server3); fi
read -ra dc2_servers <<<"$(grep -oE 'server[4-6]' /etc/hosts | xargs)"
gossip_key=$(consul keygen)
if has tls; then consul tls ca create; fi

# tls_config HOST DATACENTER ROLE
tls_config() {
    local files='cert_file = "/etc/consul.d/agent.pem", key_file = "/etc/consul.d/agent-key.pem"'
    cp consul-agent-ca.pem "$1/"
    if [ "$1" = web3 ]; then
        files=
        echo 'auto_encrypt { tls = true }'
    else
        consul tls cert create "-$3" -dc="$2" -additional-ipaddress="$(address_of "$1")" >&2
        mv "$2-$3-consul-0.pem" "$1/agent.pem"
        mv "$2-$3-consul-0-key.pem" "$1/agent-key.pem"
        echo 'addresses { https = "0.0.0.0" }, ports { https = 8501 }'
    fi
    if has federated && [ "$3" = server ]; then echo 'auto_encrypt { allow_tls = true }'; fi
    cat <<END
encrypt = "$gossip_key"
tls {
  defaults {
    ca_file = "/etc/consul.d/consul-agent-ca.pem"
    verify_outgoing = true
    $files
  }
  internal_rpc { verify_incoming = true, verify_server_hostname = true }
}
END
}

# start_agent HOST DATACENTER [KEYS_OF_ACL]
start_agent() {
    local host=$1 role=client
    local -n servers=$2_servers
    mkdir "$host"
    if [[ $host = server* ]]; then role=server; fi
    cat >"$host/consul.hcl" <<END
datacenter = "$2"
data_dir = "/var/lib/consul"
retry_join = $(addresses_of "${servers[@]}")
retry_interval = "1s"
disable_update_check = true
addresses { dns = "0.0.0.0" }
END
    if [ $role = server ]; then
        echo "server = true, bootstrap_expect = ${#servers[@]}, performance { raft_multiplier = 7 }"
        if has federated; then echo "retry_join_wan = $(addresses_of server1 server4), retry_interval_wan = \"1s\""; fi
    else
        echo 'client_addr = "0.0.0.0"'
    fi >"$host/$role.hcl"
    if has tls; then tls_config "$host" "$2" $role >"$host/tls.hcl"; fi
    if has acls; then
        echo "primary_datacenter = \"dc1\"
acl { enabled = true, default_policy = \"deny\", enable_token_persistence = true, ${3:-} }" >"$host/acl.hcl"
    fi
    tar -C "$host" -c . | ssh "$host" 'sudo tar -C /etc/consul.d -x && sudo chown -R root:consul /etc/consul.d && sudo chmod -R u=rwX,g=rX,o= /etc/consul.d'
    ssh "$host" sudo systemctl start consul
}

bootstrap() { on server1 consul acl bootstrap -format=json | jq -er .SecretID >management.token; }

set_up_acls() {
    retry bootstrap
    CONSUL_HTTP_TOKEN=$(<management.token)
    on server1 consul acl policy create -name=discovery -rules='
        node_prefix "" { policy = "read" }
        service_prefix "" { policy = "read" }
        query_prefix "" { policy = "read" }'
    on server1 consul acl token update -accessor-id=00000000-0000-0000-0000-000000000002 -policy-name=discovery
    on server1 consul acl policy create -name=app-keys -rules='
        agent_prefix "" { policy = "read" }
        key_prefix "app/" { policy = "write" }
        key_prefix "load/" { policy = "write" }
        key_prefix "locks/" { policy = "write" }
        node_prefix "" { policy = "read" }
        service_prefix "" { policy = "write" }
        session_prefix "" { policy = "write" }'
    on server1 consul acl role create -name=app -policy-name=app-keys
    for host in "${dc1_servers[@]}"; do
        retry on "$host" consul acl set-agent-token agent "$(new_token -node-identity="$host:dc1")"
    done
}

dc2_can_sign() {
    on server4 curl -fs 127.0.0.1:8500/v1/connect/ca/roots | jq -e '.Roots[0].IntermediateCerts[0]' >/dev/null
}
has_joined() { dig +short "@$(address_of "$1")" -p 8600 "$1.node.consul" | grep -x "$(address_of "$1")"; }

for host in "${dc1_servers[@]}"; do start_agent "$host" dc1; done
if has acls; then set_up_acls; fi
new_token -role-name=app >app.token
start_agent web1 dc1 "tokens { agent = \"$(new_token -node-identity=web1:dc1)\" }"

if has federated; then
    for host in "${dc2_servers[@]}"; do
        tokens="agent = \"$(new_token -node-identity="$host:dc2")\", replication = \"$CONSUL_HTTP_TOKEN\""
        start_agent "$host" dc2 "enable_token_replication = true, tokens { $tokens }"
    done
    client_token=$(new_token -node-identity=web3:dc2)
    if has tls; then retry dc2_can_sign; fi
    start_agent web3 dc2 "tokens { agent = \"$client_token\" }"
    retry has_joined web3
fi
retry has_joined web1

# One service from a file, one from the agent API and one from the catalog API.
echo "service { name = \"web\", port = 8080, token = \"$(new_token -service-identity=web)\" }" |
    ssh web1 sudo tee /etc/consul.d/web.hcl
retry on web1 consul reload
retry on web1 consul services register -name=worker
api catalog/register -X PUT -d '{"Node": "database", "Address": "10.0.3.1", "Service": {"Service": "postgres"}}'
api query -d '{"Name": "nearest-web", "Service": {"Service": "web", "Near": "_agent"}}'
on server1 consul kv put -flags=42 app/limit 100
head -c 300 /dev/urandom | on server1 consul kv put app/binary -

all_registered() { [ "$(on server1 consul catalog services | xargs)" = "consul postgres web worker" ]; }
retry all_registered

# A lock that depends on the client agent, and a script that asserts that nothing has been lost.
session=$(api session/create -X PUT -d '{"Node": "web1"}' | jq -r .ID)
api "kv/app/lock?acquire=$session" -X PUT
on server1 consul kv export >keys.json
on server1 consul kv put other/key secret
token=-token=$(<app.token)
cat >assert-intact <<END
[ "\$(echo \$(ssh web1 tribune catalog services $token | grep -vxE 'rolling|steady'))" = "consul postgres web worker" ]
ssh web1 tribune kv get $token -detailed app/lock | grep $session
diff <(jq -S . $PWD/keys.json) <(ssh web1 tribune kv export $token app/ | jq -S .)
dig +short @10.0.1.21 -p 8600 nearest-web.query.consul | grep 10.0.1.21
END
if has acls; then echo "fails ssh web1 tribune kv get $token other/key" >>assert-intact; fi
