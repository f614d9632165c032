# The hidden steps and the assertions for the guide "migration" and the guide "migration-ports". See fixtures/page.rs.

shared=$LAB/applications

fixture() {
    bash "$LAB/consul.sh" federated
}

# token_status SERVER SECRET STATUS
token_status() {
    [ "$(curl -s -o /dev/null -w '%{http_code}' --cacert "$CONSUL_CACERT" -H "X-Consul-Token: $2" \
        "$1/v1/acl/token/self")" = "$3" ]
}

# Starts ../applications.py in both datacenters, unless it is running.
applications_run() {
    if [ -e "$shared" ]; then return; fi
    sudo install -d -o reader "$shared"
    mkdir "$shared"/{valid,revoked,rounds}
    cp app.token consul-agent-ca.pem connect-ca.pem "$shared"
    : >"$LAB/logs.d/violations"
    for _ in 1 2; do create_token consul_has_replicated; done
    ssh web1 python3 "$LAB/applications.py" dc1 dc2 10.0.2.11 &>"$LAB/logs.d/web1-applications" &
    ssh web3 python3 "$LAB/applications.py" dc2 dc1 10.0.1.11 &>"$LAB/logs.d/web3-applications" &
    eventually test -e "$shared/dc1.started" -a -e "$shared/dc2.started"
}

put_token() {
    curl -fsS --cacert "$CONSUL_CACERT" -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT -d {} "$dc1/v1/acl/token"
}

tribune_has_replicated() {
    token_status "$dc2" "$1" 200
}

# After a failed request to the primary, Consul's own replication can skip a token until the next one is written.
consul_has_replicated() {
    if token_status "$dc2" "$1" 200; then return; fi
    put_token >/dev/null
    return 1
}

# create_token CONDITION: the applications use the token once the condition holds for its secret.
create_token() {
    local token secret
    token=$(put_token)
    secret=$(jq -r .SecretID <<<"$token")
    eventually "$1" "$secret"
    jq -r .AccessorID <<<"$token" >"$shared/valid/$secret"
}

# Revokes the oldest global token. From then on, the applications expect both datacenters to reject it.
revoke_token() {
    local secret
    secret=$(ls -t "$shared/valid" | tail -n 1)
    mv "$shared/valid/$secret" "$shared/"
    curl -fsS --cacert "$CONSUL_CACERT" -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X DELETE \
        "$dc1/v1/acl/token/$(<"$shared/$secret")"
    for server in "$dc1" "$dc2"; do eventually token_status "$server" "$secret" 403; done
    mv "$shared/$secret" "$shared/revoked/"
}

a_token_is_replaced() {
    revoke_token
    create_token tribune_has_replicated
}

a_token_is_replaced_in_consul() {
    revoke_token
    create_token consul_has_replicated
}

# Consul starts first, and must not get its old clients back.
the_rules_return_after_a_reboot() {
    for unit in tribune consul; do crash server3 "$unit"; done
    ssh server3 'sudo nft flush ruleset && sudo systemctl start consul'
    eventually ssh server3 'curl -fs 127.0.0.1:18500/v1/status/leader | grep :8300'
    fails ssh server3 curl -s 127.0.0.1:8500/v1/status/leader
    ssh server3 sudo systemctl start tribune
}

# Consul accepts 200 connections from one address, and answers further ones with 429.
many_watchers_fit() {
    ssh server2 python3 - <<'END'
import socket
watchers = [socket.create_connection(("127.0.0.1", 8500), source_address=(f"127.1.0.{n % 4 + 1}", 0)) for n in range(400)]
for watcher in watchers:
    watcher.sendall(b"GET /v1/catalog/services?index=99999999999&wait=3s HTTP/1.1\r\nHost: localhost\r\n\r\n")
statuses = {watcher.recv(12) for watcher in watchers}
assert statuses == {b"HTTP/1.1 200"}, statuses
END
}

status_says() {
    { tribune status -http-addr="$dc1" || true; } | tr -s '\n ' ' ' | grep -F "$1"
}

# is_reported HOST RISK: status and finish fail because of the host.
is_reported() {
    eventually status_says "Clients on $1 do not reach Tribune"
    fails tribune status -http-addr="$dc1"
    { tribune takeover finish -http-addr="$dc1" 2>&1 || true; } | grep -F -- "-accept=$2"
}

hosts_left_behind_are_noticed() {
    # A host from an old image.
    ssh web1 sudo tar -C /etc/consul.d -c consul.hcl federation.hcl consul-agent-ca.pem |
        ssh web2 sudo tar -C /etc/consul.d -x
    ssh web2 sudo sed -i '/^acl/s/}$/,tokens{agent=\"'"$CONSUL_HTTP_TOKEN"'\"}}/' /etc/consul.d/consul.hcl
    ssh web2 sudo systemctl start consul
    is_reported web2 missing-agents
    ssh web2 consul leave -token="$CONSUL_HTTP_TOKEN"

    # A conversion that has stopped before its last rules, and a connection from that time.
    ssh server2 "grep -v 'jump to_tribune' /etc/tribune-redirect.nft | sudo nft -f -"
    is_reported server2 bypassed-proxy
    ssh server2 'curl -s "127.0.0.1:8500/v1/kv/none?index=99999999999&wait=5m&token='"$CONSUL_HTTP_TOKEN"'"' &>/dev/null &
    eventually ssh server2 "ss -Htnp dst :8500 | grep curl"
    ssh server2 sudo nft -f /etc/tribune-redirect.nft
    ssh server2 sudo bash -e <convert.sh
    fails ssh server2 "ss -Htnp dst :8500 | grep curl"
    eventually tribune status -http-addr="$dc1"
}

root_token_of() { ssh "$1" sudo cat /etc/tribune.d/root.hcl | cut -d '"' -f 4; }

root_tokens_are_local() {
    token_status "$dc1" "$(root_token_of server1)" 200
    token_status "$dc2" "$(root_token_of server1)" 403
    token_status "$dc2" "$(root_token_of server4)" 200
    token_status "$dc1" "$(root_token_of server4)" 403
}

recovers_agent() { ssh web1 curl -fs -o /dev/null -H "X-Consul-Token:$(<recovery.token)" 127.0.0.1:8500/v1/agent/self; }

the_recovery_token_works() {
    ssh web1 sudo cat /etc/consul.d/00-takeover.hcl | cut -d '"' -f 2 >recovery.token
    recovers_agent
}

# The hosts start again without nftables and Consul, and what was created for the migration is gone.
nothing_of_the_migration_is_needed() {
    for host in server3 web1; do
        ssh "$host" 'sudo nft flush ruleset && sudo rm -r /usr/sbin/nft /usr/bin/consul /var/lib/consul'
        ssh "$host" sudo systemctl restart tribune
        eventually ssh "$host" 'dig +short @127.0.0.1 -p 8600 web.service.consul | grep -x 10.0.1.21'
        eventually ssh "$host" curl -fs 127.0.0.1:8500/v1/status/leader
    done
    eventually tribune status
    fails recovers_agent
    tribune acl policy list >policies
    fails grep tribune-setup policies
}

data_is_intact() {
    . ./assert-intact
}

# wait_for_rounds COUNT FILE...
wait_for_rounds() {
    local file
    local -A targets
    for file in "${@:2}"; do targets[$file]=$(($(grep -c . "$file") + $1)); done
    for file in "${@:2}"; do
        while [ "$(grep -c . "$file")" -lt "${targets[$file]}" ]; do sleep 0.2; done
    done
}

# Each application has completed a round that began after the step, and none has ever failed.
intact() {
    wait_for_rounds 2 "$shared"/rounds/*
    fails grep -m 30 . "$LAB/logs.d/violations"
    data_is_intact
}

# An idle Consul that got no renewals would have failed the TTL check by then.
intact_after_a_ttl() {
    wait_for_rounds 32 "$shared"/rounds/*steady_service
    intact
}

consul_is_stopped() {
    for host in $servers $clients; do fails ssh "$host" consul members -http-addr=127.0.0.1:18500; done
}

all_have_the_key() {
    tribune keyring -list | grep -F '[5/5]'
}
