# The hidden steps and the assertions for the guide "failed-checks". See fixtures/page.rs.
# The assertions ask the resolver that the guide "dns-forwarding" has set up, so they also show that it caches no stale answer.

application_has_crashed() {
    kill -KILL -- "-$(cat ~/.terminal-web)"
}

name_is_gone() {
    dig web.service.consul | grep NXDOMAIN
}

name_resolves() {
    getent hosts web.service.consul | grep 10.0.1.21
}
