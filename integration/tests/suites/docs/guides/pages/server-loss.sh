# The hidden steps and the assertions for the guide "server-loss". See fixtures/page.rs.

first_server_is_lost() {
    ssh server1 sudo tribune kv put drill/canary original
    destroy server1
}

service_resolves() {
    ssh web1 dig +short @127.0.0.1 -p 8600 web.service.consul | grep 10.0.1.21
}

replacement_serves() {
    peers=$(ssh server1 sudo tribune operator raft list-peers)
    id=$(ssh server1 sudo cat /var/lib/tribune/node-id)
    grep "$id.*true" <<<"$peers"
    [ "$(grep -c true <<<"$peers")" = 3 ]
    ssh server1 dig +short @127.0.0.1 -p 8600 web.service.consul | grep 10.0.1.21
    ssh server1 dig +short @127.0.0.1 -p 8600 server4.node.dc2.consul | grep 10.0.2.11
    ssh server4 sudo tribune status

    # The workstation's copies of the CA certificate and the management token work with the new server.
    . ~/tribune/dc1.env
    [ "$(tribune kv get -stale drill/canary)" = original ]
}
