# The assertions for the guide "dns-forwarding". See fixtures/page.rs.

programs_resolve_services() {
    getent hosts web.service.consul | grep 10.0.1.21
    dig @127.0.0.1 missing.service.consul | grep NXDOMAIN
}

remote_names_resolve() {
    dig +short @127.0.0.1 server4.node.dc2.consul | grep 10.0.2.11
}
