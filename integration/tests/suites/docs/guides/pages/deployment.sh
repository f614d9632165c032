# The assertions for the guide "deployment". See fixtures/page.rs.

secured() {
    [ "$(tribune operator raft list-peers | grep -c true)" = 3 ]
    tribune keyring -list | grep -F '[4/4]'
    fails tribune members -http-addr=http://10.0.1.11:8500
    fails ssh web1 cat /etc/tribune.d/00-agent.hcl
    fails ssh server1 cat /etc/tribune.d/management.token
    ssh server2 sudo tribune members | grep server1
    fails ssh server2 sudo tribune members -token=wrong
    fails ssh server2 sudo tribune members -http-addr=127.0.0.1:8500
    (ssh server2 tribune members 2>&1 || true) | grep sudo
    fails ssh web1 sudo cat /var/lib/tribune/auto-encrypt-ca.json
}
