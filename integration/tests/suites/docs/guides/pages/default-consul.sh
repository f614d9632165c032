# The hidden steps and the assertions for both migration guides on a Consul with its default settings: one datacenter
# without ACLs, TLS or a gossip key. See suites/consul/guides.rs.

fixture() {
    local host role
    for host in server1 server2 server3 web1; do
        role=
        if [[ $host = server* ]]; then role='server = true, bootstrap_expect = 3'; fi
        ssh "$host" sudo install -m 644 /dev/stdin /etc/consul.d/consul.hcl <<END
data_dir = "/var/lib/consul"
client_addr = "0.0.0.0"
retry_join = ["10.0.1.11", "10.0.1.12", "10.0.1.13"]
retry_interval = "1s"
disable_update_check = true
$role
END
        ssh "$host" sudo systemctl start consul
    done
    for host in server1 web1; do ssh "$host" sudo ln -sf "$LAB/nft-new" /usr/sbin/nft; done

    eventually ssh web1 consul services register -name=web -port=8080
    eventually ssh web1 'dig +short @127.0.0.1 -p 8600 web.service.consul | grep -x 10.0.1.21'
    eventually ssh web1 consul kv put app/limit 100
}

data_is_intact() {
    [ "$(ssh web1 tribune kv get app/limit)" = 100 ]
    dig +short @10.0.1.21 -p 8600 web.service.consul SRV | grep 8080
}
