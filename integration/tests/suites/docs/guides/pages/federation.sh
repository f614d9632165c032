# The hidden steps and the assertions for the guide "federation". See fixtures/page.rs.

plain_names_are_local() {
    ssh server6 dig @127.0.0.1 -p 8600 db.service.consul | grep NXDOMAIN
}

# files_with TEXT HOST: lists the agent's files that contain the text, and fails if it cannot read them.
files_with() {
    ssh "$2" sudo grep -rlF -e "$1" /etc/tribune.d /var/lib/tribune || [ $? = 1 ]
}

secrets_stay_in_the_primary() {
    token=$(ssh server1 sudo cat /etc/tribune.d/management.token)
    # One line of the key's PEM text.
    key=$(ssh server1 sudo cat /var/lib/tribune/auto-encrypt-ca.json | jq -er '.key | split("\n")[2]')
    files_with "$token" server1 | grep management.token
    files_with "$key" server2 | grep auto-encrypt-ca.json
    for host in server4 server5 server6; do
        for secret in "$token" "$key"; do
            files=$(files_with "$secret" "$host")
            [ -z "$files" ]
        done
    done
    # The management token of dc2 is no substitute.
    secondary_token=$(ssh server4 sudo cat /etc/tribune.d/management.token)
    ssh server4 tribune acl token list -token="$secondary_token" >/dev/null
    fails ssh server1 tribune acl token list -token="$secondary_token"
}

datacenters_are_separate() {
    [ "$(in_dc2 tribune kv get site/name)" = frankfurt ]
    fails tribune kv get site/name
}

remote_name_resolves() {
    ssh server4 dig +short @127.0.0.1 -p 8600 web.service.dc1.consul SRV | grep web1
}

link_is_cut() {
    eventually remote_name_resolves
    for host in server4 server5 server6; do ssh "$host" sudo ip route add blackhole 10.0.1.0/24; done
}

an_application_writes() {
    in_dc2 tribune kv put -token-file=site.token site/link down
}

link_is_back() {
    for host in server4 server5 server6; do ssh "$host" sudo ip route del blackhole 10.0.1.0/24; done
}

primary_is_unreachable() {
    fails primary_is_reachable
}

primary_is_reachable() {
    in_dc2 tribune kv get -token-file=site.token -datacenter=dc1 -keys site/
}
