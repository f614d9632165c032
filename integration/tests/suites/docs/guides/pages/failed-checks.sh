# The hidden steps and the assertions for docs/operations/failed-checks.md. See fixtures/page.rs.
# The assertions ask the resolver that dns-forwarding.md has set up, so they also show that it caches no stale answer.

application_has_crashed() {
    kill -KILL -- "-$(cat ~/.terminal-web)"
}

name_is_gone() {
    dig web.service.consul | grep NXDOMAIN
}

name_resolves() {
    getent hosts web.service.consul | grep 10.0.1.21
}
