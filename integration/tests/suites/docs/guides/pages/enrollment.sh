# The assertions for the guide "enrollment". See fixtures/page.rs.

new_host_is_a_member() {
    tribune catalog nodes | grep web2
    tribune acl token list | grep web2
    ssh web2 dig +short @127.0.0.1 -p 8600 web.service.consul | grep 10.0.1.21
}

token_of_new_host_is_gone() {
    tokens=$(tribune acl token list)
    fails grep web2 <<<"$tokens"
    answer=$(ssh web2 dig +short @127.0.0.1 -p 8600 web.service.consul)
    fails grep 10.0.1.21 <<<"$answer"
}
