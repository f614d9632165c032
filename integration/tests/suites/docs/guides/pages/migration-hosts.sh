# What can happen to single hosts in a migration. suites/consul/guides.rs calls these functions between the steps of the
# guide "migration", on a Consul with ACLs and TLS.
# shellcheck shell=bash disable=SC2016,SC2029,SC2087

# shellcheck source=/dev/null
. "$LAB/pages/migration.sh"

# is_refused TEXT COMMAND...
is_refused() {
    local output
    if output=$("${@:2}" 2>&1); then return 1; fi
    tr -s '\n ' ' ' <<<"$output" | grep -F -- "$1"
}

takeover() { ssh server1 sudo env CONSUL_HTTP_TOKEN="$(management_token)" tribune takeover "$@"; }
join_web2() { ssh server1 sudo tribune invite -client | ssh web2 sudo tribune join -from-consul -invite-file=- "$@"; }
agent_on_web2() { ssh web2 curl -fs -H "X-Consul-Token:$(management_token)" 127.0.0.1:8500/v1/agent/self; }
web2_is_served_by_consul() { ssh web2 curl -s 127.0.0.1:8500/v1/tribune/takeover | fails grep Registry && agent_on_web2; }
web2_is_served_by_tribune() { ssh web2 curl -fs 127.0.0.1:8500/v1/tribune/takeover | grep Registry; }

describe_web2() {
    ssh web2 'sudo find /etc/tribune.d /etc/consul.d /etc/systemd/system /etc/tribune-* 2>/dev/null; sudo nft list ruleset'
}

# A new host with auto_encrypt, HTTPS, flags, and DNS on a port that it shares with another program.
web2_runs_consul() {
    ssh server1 'echo "auto_encrypt { allow_tls = true }" | sudo tee /etc/consul.d/auto.hcl && sudo systemctl restart consul'
    eventually ssh server1 curl -fs 127.0.0.1:8500/v1/connect/ca/roots '| grep RootCert' >/dev/null
    ssh web1 sudo tar -C /etc/consul.d -c consul.hcl acl.hcl tls.hcl consul-agent-ca.pem | ssh web2 sudo tar -C /etc/consul.d -x
    ssh web2 sudo sed -i /cert_file/d /etc/consul.d/tls.hcl
    ssh web2 sudo install -m 644 /dev/stdin /etc/consul.d/zz.hcl <<END
auto_encrypt { tls = true }, addresses { dns = "127.0.0.1" }, ports { dns = 5300 }
acl { tokens { agent = "$(management_token)" } }
END
    ssh web2 sudo install -D /dev/stdin /etc/systemd/system/consul.service.d/flags.conf <<'END'
[Service]
ExecStart=
ExecStart=/usr/bin/consul agent -config-dir /etc/consul.d -node=second -node-meta rack:r2
END
    ssh web2 'sudo systemctl daemon-reload && sudo systemctl start consul'
    eventually ssh web1 'dig +short @127.0.0.1 -p 8600 second.node.consul | grep -x 10.0.1.22'
    describe_web2 >~/web2-before
}

a_refusal_changes_nothing() {
    is_refused -accept=https-issuer join_web2
    is_refused 'Consul is a client agent' ssh web2 sudo tribune init -from-consul
    ssh server1 sudo tribune invite -server >~/invitation
    is_refused 'for a server, but Consul' ssh web2 sudo tribune join -from-consul -invite-file=- <~/invitation

    ssh web2 "sudo nft 'add table inet own; add chain inet own input; add rule inet own input tcp dport 8500 drop'"
    is_refused 'Treat 28500 like 8500' join_web2 -accept=https-issuer
    ssh web2 sudo nft delete table inet own

    # This fails only after the files and the first rules exist.
    ssh server1 sudo tribune invite -client >~/invitation
    for id in $(ssh server1 sudo tribune invite list -format=json | jq -r '.[] | select(.Status == "open").ID'); do
        ssh server1 sudo tribune invite revoke "$id"
    done
    is_refused revoked ssh web2 sudo tribune join -from-consul -accept=https-issuer -invite-file=- <~/invitation
    describe_web2 | diff ~/web2-before -
    web2_is_served_by_consul >/dev/null
}

a_host_without_tribune_prevents_the_switch() {
    is_refused -accept=missing-agents takeover check
}

reset_gives_consul_its_clients_back() {
    join_web2 -accept=https-issuer
    web2_is_served_by_tribune
    is_refused 'Consul is in charge' ssh web2 sudo tribune takeover clean-up
    ssh web2 sudo tribune reset
    describe_web2 | diff ~/web2-before -
    web2_is_served_by_consul >/dev/null
    ssh web1 'dig +short @127.0.0.1 -p 8600 second.node.consul | grep -x 10.0.1.22'
}

# As in an autoscaling group, after the first `check`.
web2_joins_twice() {
    for _ in 1 2; do join_web2 -accept=https-issuer; done
    ssh server1 sudo cat /etc/tribune.d/ca.pem >~/tribune-ca.pem
    eventually curl -fsS --cacert ~/tribune-ca.pem --resolve localhost:8501:10.0.1.22 https://localhost:8501/v1/status/leader
    ssh web2 'dig +short @127.0.0.1 -p 5300 web.service.consul | grep -x 10.0.1.21'
    ssh web2 python3 - <<'END'
import socket
with socket.create_server(("127.0.0.53", 5300)):
    socket.create_connection(("127.0.0.53", 5300), timeout=20).close()
END
}

# The agent has seen its clients reach Consul until a moment ago.
check_is_ready_at_once() {
    ssh web2 sudo tribune reset
    join_web2 -accept=https-issuer
    ssh web2 sudo env CONSUL_HTTP_TOKEN="$(management_token)" tribune takeover check | grep Ready
}

# Consul has not read the file with the recovery token, as if `join` had ended before its last step.
an_interrupted_join_prevents_the_switch() {
    local secret
    secret=$(ssh web2 sudo cat /etc/consul.d/00-tribune-takeover.hcl | grep -oP 'agent_recovery = "\K[^"]+')
    ssh web2 sudo mv /etc/consul.d/00-tribune-takeover.hcl /etc/consul.d/recovery.saved
    ssh web2 'sudo kill -HUP "$(sudo systemctl show --value --property=MainPID consul)"'
    eventually is_refused 403 ssh web2 curl -fsS -H "X-Consul-Token:$secret" 127.0.0.1:8500/v1/agent/self
    ssh web2 sudo mv /etc/consul.d/recovery.saved /etc/consul.d/00-tribune-takeover.hcl
    is_refused -accept=bypassed-proxy takeover check
}

clients_do_not_notice_the_reload() {
    ssh web2 python3 "$LAB/busy_client.py" "$(management_token)" busy.running &
    local client=$!
    eventually ssh web2 test -e busy.running
    join_web2 -accept=https-issuer
    ssh web2 rm busy.running
    wait "$client"
    takeover check | grep Ready
}

a_host_that_joins_after_the_switch_keeps_its_services() {
    ssh web2 'sudo systemctl stop consul && sudo tribune reset && sudo systemctl start consul'
    eventually ssh web2 consul services register -token="$(management_token)" -name=early
    join_web2 -accept=https-issuer
    eventually ssh web1 'dig +short @127.0.0.1 -p 8600 early.service.consul | grep -x 10.0.1.22'
    ssh web2 consul services deregister -token="$(management_token)" -id=early
}

tribune_follows_the_unit_of_consul() {
    for action in reload restart; do
        echo "node_meta { changed_by = \"$action\" }" | ssh web2 sudo tee /etc/consul.d/meta.hcl
        ssh web2 sudo systemctl "$action" consul
        eventually web2_has_meta "$action"
    done
    eventually ssh web2 'curl -fs 127.0.0.1:18500/v1/status/leader | grep :8300'
}

web2_has_meta() { [ "$(agent_on_web2 | jq -r .Meta.changed_by)" = "$1" ]; }

# Consul starts first, and must not get its old clients back.
the_rules_return_after_a_reboot() {
    for unit in tribune consul; do crash web2 "$unit"; done
    ssh web2 'sudo nft flush ruleset && sudo systemctl start consul'
    eventually ssh web2 'curl -fs 127.0.0.1:18500/v1/status/leader | grep :8300'
    fails ssh web2 curl -s 127.0.0.1:8500/v1/status/leader
    ssh web2 sudo systemctl start tribune
    eventually web2_is_served_by_tribune
}

the_rules_survive_the_firewall() {
    for action in start reload stop; do
        ssh web2 sudo systemctl "$action" nftables
        web2_is_served_by_tribune
    done
}

a_host_cannot_go_back_alone() {
    is_refused 'takeover undo' ssh web2 sudo tribune reset -force
    is_refused 'takeover finish' ssh web2 sudo tribune takeover clean-up
    web2_is_served_by_tribune
}

a_connection_to_consul_is_noticed_and_closed() {
    ssh web2 "sudo nft flush chain inet tribune_redirect to_tribune"
    eventually status_has 'Clients on second do not reach Tribune'
    is_refused -accept=bypassed-proxy takeover finish
    ssh web2 'curl -s "127.0.0.1:8500/v1/kv/none?index=99999999999&wait=5m&token='"$(management_token)"'"' &>/dev/null &
    eventually ssh web2 "ss -Htnp dst :8500 | grep curl"
    join_web2 -accept=https-issuer
    fails ssh web2 "ss -Htnp dst :8500 | grep curl"
    eventually ssh server1 sudo tribune status
}

clean_up_waits_for_the_firewall() {
    ssh web2 "echo 'include \"/etc/tribune-redirect.nft\"' | sudo tee -a /etc/nftables.conf"
    is_refused /etc/nftables.conf ssh web2 sudo tribune takeover clean-up
    ssh web2 sudo sed -i /tribune-redirect/d /etc/nftables.conf
    for _ in 1 2; do ssh web2 sudo tribune takeover clean-up; done
    [ "$(agent_on_web2 | jq -r '.Config.NodeName + " " + .Meta.rack')" = 'second r2' ]
    ssh web2 'dig +short @127.0.0.1 -p 5300 web.service.consul | grep -x 10.0.1.21'
}
