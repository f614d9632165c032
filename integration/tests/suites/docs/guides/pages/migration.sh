# The hidden steps and the assertions for the guide "migration". See fixtures/page.rs.
# The tests in suites/consul/guides.rs first run consul.sh, which leaves its files in $work.

shared=$LAB/applications
work=$LAB/home/admin/migration

has() { grep -qF " $1 " "$work/features"; }
management_token() { if has acls; then cat "$work/management.token"; fi; }
client_hosts() { if has federated; then echo web1 web3; else echo web1; fi; }
consul_hosts() { (cd "$work" && echo server? web?); }

# token_status HOST SECRET STATUS
token_status() {
    [ "$(curl -s -o /dev/null -w '%{http_code}' -H "X-Consul-Token: $2" "$1:8500/v1/acl/token/self")" = "$3" ]
}

# Starts ../applications.py in each datacenter.
applications_run() {
    sudo install -d -o reader "$shared"
    mkdir "$shared"/{valid,revoked,rounds}
    cp "$work/app.token" "$shared"
    if has tls; then cp "$work/consul-agent-ca.pem" "$shared"; fi
    : >"$LAB/logs.d/violations"
    if has acls; then
        for _ in 1 2; do create_token consul_has_replicated; done
    fi
    if has federated; then
        ssh web1 python3 "$LAB/applications.py" dc1 dc2 web3 &>"$LAB/logs.d/web1-applications" &
        ssh web3 python3 "$LAB/applications.py" dc2 dc1 web1 &>"$LAB/logs.d/web3-applications" &
        eventually test -e "$shared/dc2.started"
    else
        ssh web1 python3 "$LAB/applications.py" dc1 &>"$LAB/logs.d/web1-applications" &
    fi
    eventually test -e "$shared/dc1.started"
}

put_token() { curl -fsS -H "X-Consul-Token: $(management_token)" -X PUT -d {} web1:8500/v1/acl/token; }

tribune_has_replicated() {
    for host in $(client_hosts); do token_status "$host" "$1" 200 || return; done
}

# After a failed request to the primary, Consul's own replication can skip a token until the next one is written.
consul_has_replicated() {
    if tribune_has_replicated "$1"; then return; fi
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

# replace_token CONDITION: revokes the oldest global token, which all datacenters must then reject, and creates one.
replace_token() {
    local secret
    if ! has acls; then return; fi
    secret=$(ls -t "$shared/valid" | tail -n 1)
    mv "$shared/valid/$secret" "$shared/"
    curl -fsS -H "X-Consul-Token: $(management_token)" -X DELETE "web1:8500/v1/acl/token/$(<"$shared/$secret")"
    for host in $(client_hosts); do eventually token_status "$host" "$secret" 403; done
    mv "$shared/$secret" "$shared/revoked/"
    create_token "$1"
}

a_token_is_replaced() { replace_token tribune_has_replicated; }
a_token_is_replaced_in_consul() { replace_token consul_has_replicated; }

# Consul accepts 200 connections from one address, and answers further ones with 429.
many_watchers_fit() {
    ssh server1 python3 - <<'END'
import socket
watchers = [socket.create_connection(("127.0.0.1", 8500), source_address=(f"127.1.0.{n % 4 + 1}", 0)) for n in range(400)]
for watcher in watchers:
    watcher.sendall(b"GET /v1/catalog/services?index=99999999999&wait=3s HTTP/1.1\r\nHost: localhost\r\n\r\n")
statuses = {watcher.recv(12) for watcher in watchers}
assert statuses == {b"HTTP/1.1 200"}, statuses
END
}

status_has() { { ssh server1 sudo tribune status || true; } | tr -s '\n ' ' ' | grep -F "$1"; }

hosts_are_reminded() { eventually status_has 'sudo tribune takeover clean-up'; }

restarts_are_expected() { touch "$shared/restarts"; }

data_is_intact() {
    . "$work/assert-intact"
}

# wait_for_rounds COUNT FILE...
wait_for_rounds() {
    local file
    local -A targets
    for file in "${@:2}"; do targets[$file]=$(($(grep -c . "$file" || true) + $1)); done
    for file in "${@:2}"; do
        while [ "$(grep -c . "$file")" -lt "${targets[$file]}" ]; do
            fails grep -m 30 . "$LAB/logs.d/violations"
            sleep 0.2
        done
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
    wait_for_rounds 32 "$shared"/rounds/*steady_service_resolves
    intact
}

consul_is_stopped() {
    local host
    for host in $(consul_hosts); do
        [ "$(ssh "$host" sudo systemctl show -P MainPID -P UnitFileState consul)" = $'0\ndisabled' ]
        [ "$(ssh "$host" sudo systemctl show -P User -P DropInPaths tribune | grep .)" = tribune ]
    done
    fails grep clean-up <<<"$(ssh server1 sudo tribune status)"
}

# The remaining functions are the steps that the tests add to those of the guide.

applications_stop() {
    touch "$shared/stop"
    local host service
    for host in $(client_hosts); do
        eventually fails ssh "$host" ss -Hltn sport = :9000 '| grep .'
        for service in $(curl -fsS -H "X-Consul-Token: $(management_token)" "$host:8500/v1/agent/services" |
            jq -r 'keys[]' | grep -E 'steady|rolling'); do
            ssh "$host" tribune services deregister -token="$(management_token)" -id="$service"
        done
    done
}

# The hosts start again without nftables, Consul, its user and its files.
consul_is_uninstalled() {
    local host
    for host in $(consul_hosts); do
        [ -z "$(ssh "$host" sudo nft list ruleset)" ]
        [ -z "$(ssh "$host" sudo find /etc -name '*tribune-takeover*' -o -name 'tribune-redirect*')" ]
        ssh "$host" 'sudo rm -r /usr/sbin/nft /usr/bin/consul /var/lib/consul /etc/consul.d && sudo userdel consul'
        ssh "$host" sudo systemctl restart tribune
        ssh "$host" sudo tribune status -wait=1m >/dev/null
    done
    eventually data_is_intact
    ssh server1 sudo systemctl start tribune-backup
    if has acls; then fails ssh server1 sudo grep -rlF "$(management_token)" /var/lib/tribune-backups /etc/tribune.d; fi
    if has acls && has federated; then fails ssh server4 sudo grep -rlF "$(management_token)" /etc/tribune.d /var/lib/tribune; fi
}

# As the guide describes it.
acls_are_closed() {
    local host
    status_has 01-open-acls.hcl
    for host in $(consul_hosts); do
        ssh "$host" 'sudo rm /etc/tribune.d/01-open-acls.hcl && sudo systemctl restart tribune'
        eventually ssh "$host" sudo tribune members >/dev/null
    done
    fails ssh web1 tribune kv get app/limit
}

# The pages on operation register their own service "web", and know no other.
only_the_examples_of_the_manual_run() {
    ssh web1 'sudo rm /etc/tribune.d/02-consul-web.hcl && sudo systemctl reload tribune'
    ssh web1 tribune services deregister -token="$(ssh server1 sudo cat /etc/tribune.d/management.token)" -id=worker
}
