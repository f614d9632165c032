# The hidden steps and the assertions for the guide "recovery". See fixtures/page.rs.

state_has_changed() {
    ssh web1 tribune services register -token="$(cat ~/tribune/web.token)" -name=web -id=web-later -port=8081
    eventually later_instance_resolves
    tribune kv put drill/canary overwritten
}

quorum_is_lost() {
    destroy server2 server3
    eventually only_dns_works
}

an_application_writes() {
    tribune kv put drill/recovered yes
}

all_servers_are_lost() {
    destroy server1 server2 server3
}

key_is_intact() {
    [ "$(tribune kv get drill/canary)" = original ]
}

service_resolves() {
    ssh server1 dig +short @127.0.0.1 -p 8600 web.service.consul | grep 10.0.1.21
}

later_instance_resolves() {
    ssh server1 dig +short @127.0.0.1 -p 8600 web.service.consul SRV | grep 8081
}

only_dns_works() {
    [[ $(tribune kv get drill/canary 2>&1) = *'No cluster leader'* ]]
    service_resolves
}

replacement_has_the_data() {
    [ "$(tribune operator raft list-peers | grep -c true)" = 3 ]
    tribune kv get -http-addr=https://10.0.1.12:8501 -stale drill/recovered
}

datacenter_is_back() {
    key_is_intact
    tribune status
    ssh web1 dig +short @127.0.0.1 -p 8600 web.service.consul | grep 10.0.1.21
    ssh server1 dig +short @127.0.0.1 -p 8600 web.service.consul | grep 10.0.1.21
    ssh web1 tribune kv get -token="$CONSUL_HTTP_TOKEN" drill/canary
    in_dc2 tribune status
    tribune kv get -token-file=site.token -datacenter=dc2 site/name
    in_dc2 tribune kv get -token-file=site.token -datacenter=dc1 -keys site/
    [ "$(tribune operator raft list-peers | grep -c true)" = 3 ]
}
