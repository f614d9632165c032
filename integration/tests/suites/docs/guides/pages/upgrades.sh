# The fixture and the assertions for the guide "upgrades". See fixtures/page.rs.

fixture() {
    ln -s "$LAB/tribune-new" ~/tribune/
    . ~/tribune/dc1.env
    start_writer ssh web1 tribune kv put -token="$CONSUL_HTTP_TOKEN"
    while sleep 0.2; do
        ssh web1 dig +short +tries=1 +time=10 @127.0.0.1 -p 8600 web.service.consul | grep -q 10.0.1.21 || date
    done >~/dns-failures 2>/dev/null &
}

clients_were_served() {
    fails test -s ~/dns-failures
    no_write_is_lost
}

new_binary_runs() {
    for host in server1 server2 server3 web1 server4 server5 server6; do
        ssh "$host" sudo cmp "/proc/$(ssh "$host" sudo systemctl show -P MainPID tribune)/exe" "$LAB/tribune-new"
    done
}
