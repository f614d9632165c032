# The hidden steps and the assertions for docs/consul/migration.md and migration-ports.md. See ../page.rs.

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
    for _ in 1 2; do create_token; done
    ssh web1 python3 "$LAB/applications.py" dc1 dc2 10.0.2.11 &>"$LAB/logs.d/web1-applications" &
    ssh web3 python3 "$LAB/applications.py" dc2 dc1 10.0.1.11 &>"$LAB/logs.d/web3-applications" &
    eventually test -e "$shared/dc1.started" -a -e "$shared/dc2.started"
}

create_token() {
    local token secret
    token=$(curl -fsS --cacert "$CONSUL_CACERT" -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X PUT -d {} "$dc1/v1/acl/token")
    secret=$(jq -r .SecretID <<<"$token")
    eventually token_status "$dc2" "$secret" 200
    jq -r .AccessorID <<<"$token" >"$shared/valid/$secret"
}

# Replaces the oldest global token. From then on, the applications expect both datacenters to reject it.
a_token_is_replaced() {
    local secret
    secret=$(ls -t "$shared/valid" | tail -n 1)
    mv "$shared/valid/$secret" "$shared/"
    curl -fsS --cacert "$CONSUL_CACERT" -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" -X DELETE \
        "$dc1/v1/acl/token/$(<"$shared/$secret")"
    for server in "$dc1" "$dc2"; do eventually token_status "$server" "$secret" 403; done
    mv "$shared/$secret" "$shared/revoked/"
    create_token
}

# Consul starts first, and must not get its old clients back.
the_rules_return_after_a_reboot() {
    for unit in tribune consul; do ssh server3 sudo systemctl kill --signal=KILL "$unit"; done
    ssh server3 'sudo nft flush ruleset && sudo systemctl start consul'
    eventually ssh server3 'curl -fs 127.0.0.1:18500/v1/status/leader | grep :8300'
    fails ssh server3 curl -s 127.0.0.1:8500/v1/status/leader
    ssh server3 sudo systemctl start tribune
}

a_server_answers_without_rules() {
    dig +short @10.0.1.13 -p 8600 web.service.consul | grep -x 10.0.1.21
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
