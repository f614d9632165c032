# shellcheck shell=bash
# The guide "offline-migration" on a Consul with its default settings: no ACLs, TLS or gossip key. See
# suites/consul/guides/offline.rs.

fixture() {
    local host role
    for host in server1 server2 server3 web1; do
        role=
        if [[ $host = server* ]]; then role='server = true, bootstrap_expect = 3'; fi
        cat <<END | ssh "$host" sudo install -m 644 /dev/stdin /etc/consul.d/consul.hcl
data_dir = "/var/lib/consul"
client_addr = "0.0.0.0"
retry_join = ["10.0.1.11", "10.0.1.12", "10.0.1.13"]
retry_interval = "1s"
disable_update_check = true
$role
END
        ssh "$host" sudo systemctl start consul
    done
    eventually ssh web1 consul services register -name=web -port=8080
    eventually ssh web1 'dig +short @127.0.0.1 -p 8600 web.service.consul | grep -x 10.0.1.21'
    eventually ssh web1 consul kv put app/limit 100
}

the_site_is_enrolled() {
    ssh server1 sudo tribune acl token read -self -token-file=/etc/tribune.d/management.token >/dev/null
    ssh web1 tribune kv put -token=ignored-by-consul app/anonymous yes
    fails ssh web1 tribune acl bootstrap
}

a_month_passes() {
    ssh web1 tribune kv put app/limit 200
}

intact_in_tribune() {
    [ "$(ssh web1 tribune kv get app/limit)" = 100 ]
}

intact_in_consul() {
    [ "$(ssh web1 consul kv get app/limit)" = 200 ]
    dig +short @10.0.1.21 -p 8600 web.service.consul SRV | grep 8080
}

bootstrap_is_refused() {
    fails consul acl bootstrap
}
