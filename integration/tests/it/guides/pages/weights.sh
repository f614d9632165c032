# The assertions for docs/operations/weights.md. See ../page.rs.

canary_gets_a_tenth() {
    local count=0 answer n
    for ((n = 0; n < 300; n++)); do
        answer=$(dig +short @127.0.0.1 -p 8600 web.service.consul)
        if [[ $answer = 10.0.1.22* ]]; then count=$((count + 1)); fi
    done
    ((count >= 15 && count <= 50))
}
