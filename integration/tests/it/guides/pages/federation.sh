# The assertions for docs/operations/federation.md. See ../page.rs.

datacenters_are_separate() {
    [ "$(tribune kv get -http-addr=https://10.0.2.11:8501 site/name)" = frankfurt ]
    fails tribune kv get site/name
    ssh server4 dig @127.0.0.1 -p 8600 web.service.consul | grep NXDOMAIN
}

primary_is_unreachable() {
    fails tribune kv get -http-addr=https://10.0.2.11:8501 -datacenter=dc1 -keys
}

primary_is_reachable() {
    tribune kv get -http-addr=https://10.0.2.11:8501 -datacenter=dc1 -keys
}
