# The assertions for docs/operations/deployment.md. See ../page.rs.

secured() {
    [ "$(tribune operator raft list-peers | grep -c true)" = 3 ]
    tribune keyring -list | grep -F '[4/4]'
    fails tribune members -http-addr=http://10.0.1.11:8500
    fails ssh web1 cat /etc/tribune.d/00-agent.hcl
    fails ssh server1 cat /etc/tribune.d/management.token
    fails ssh web1 sudo cat /var/lib/tribune/auto-encrypt-ca.json
}
