# The hidden steps and the assertions for the guide "backup". See fixtures/page.rs.

# recovery.sh expects this key in the backup and in the snapshot.
fixture() {
    . ~/tribune/dc1.env
    tribune kv put drill/canary original
}

service_resolves() {
    ssh server1 dig +short @127.0.0.1 -p 8600 web.service.consul | grep 10.0.1.21
}
