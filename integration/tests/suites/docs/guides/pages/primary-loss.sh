# The hidden steps and the assertions for the guide "primary-loss". See fixtures/page.rs.

primary_is_lost() {
    ssh server1 sudo cat /etc/tribune.d/management.token >~/lost.token
    eventually ssh server4 tribune acl token list -token="$(cat ~/lost.token)" >/dev/null
    destroy server1 server2 server3
}

only_the_new_token_works() {
    ssh server5 tribune acl token list -token="$(cat ~/global.token)" >/dev/null
    fails ssh server5 tribune acl token list -token="$(cat ~/lost.token)"
}

site_follows_the_new_primary() {
    ssh server1 tribune status -token="$(cat ~/global.token)" | grep 'ACL replication from dc2: in sync'
}
