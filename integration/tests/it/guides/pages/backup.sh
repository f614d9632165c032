# The assertions for docs/operations/backup.md. See ../page.rs.

service_resolves() {
    ssh server1 dig +short @127.0.0.1 -p 8600 web.service.consul | grep 10.0.1.21
}

later_instance_resolves() {
    ssh server1 dig +short @127.0.0.1 -p 8600 web.service.consul SRV | grep 8081
}

replacement_serves_dns() {
    ssh server3 dig +short @127.0.0.1 -p 8600 web.service.consul | grep 10.0.1.21
}

only_dns_works() {
    [[ $(tribune kv get drill/canary 2>&1) = *'No cluster leader'* ]]
    service_resolves
}

replacement_has_the_data() {
    tribune kv get -http-addr=https://10.0.1.12:8501 -stale drill/recovered
}

datacenter_is_back() {
    fails tribune kv get -token="$temporary" drill/canary
    tribune status
    ssh web1 dig +short @127.0.0.1 -p 8600 web.service.consul | grep 10.0.1.21
    ssh server1 dig +short @127.0.0.1 -p 8600 web.service.consul | grep 10.0.1.21
    tribune kv get -http-addr=https://10.0.1.21:8501 drill/canary
    tribune status -http-addr=https://10.0.2.11:8501
    tribune kv get -datacenter=dc2 site/name
}
