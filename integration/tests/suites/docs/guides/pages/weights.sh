# The assertions for the guide "weights". See fixtures/page.rs.

canary_gets_a_tenth() {
    local count=0 answer n
    # HAProxy divides these weights by 256, so they must reach it unscaled.
    answer=$(dig +short @127.0.0.1 -p 8600 web.service.consul SRV)
    [[ $answer = *"1 2304 8080 web1.node"* && $answer = *"1 256 8080 web2.node"* ]] || return 1
    for ((n = 0; n < 300; n++)); do
        answer=$(dig +short @127.0.0.1 -p 8600 web.service.consul)
        if [[ $answer = 10.0.1.22* ]]; then count=$((count + 1)); fi
    done
    ((count >= 15 && count <= 50))
}

# Asks for 20 TTLs. dnsmasq rotates a cached answer with both addresses, which would give the canary half of them.
cached_canary_gets_a_tenth() {
    local count=0 total=0 end=$((SECONDS + 20)) answer
    [[ $(dig +noall +answer @127.0.0.1 web.service.consul) =~ consul\.[[:space:]]+1[[:space:]] ]] || return 1
    while ((SECONDS < end)); do
        answer=$(dig +short @127.0.0.1 web.service.consul)
        total=$((total + 1))
        if [[ $answer = 10.0.1.22* ]]; then count=$((count + 1)); fi
    done
    ((count > 0 && count * 10 < total * 3))
}

# host_gets HOST ADDRESS
host_gets() {
    [ "$(ssh "$1" dig +short @127.0.0.1 -p 8600 web.service.consul)" = "$2" ]
}

each_host_stays_in_its_zone() {
    host_gets web1 10.0.1.21
    host_gets web2 10.0.1.22
}

all_hosts_get_the_primary() {
    host_gets web1 10.0.1.21
    host_gets web2 10.0.1.21
}
