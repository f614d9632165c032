# The hidden steps for the guide "key-replication". See fixtures/page.rs.

link_is_cut() {
    for host in server4 server5 server6; do ssh "$host" sudo ip route add blackhole 10.0.1.0/24; done
}

link_is_back() {
    for host in server4 server5 server6; do ssh "$host" sudo ip route del blackhole 10.0.1.0/24; done
}

servers_restart() {
    for host in server4 server5 server6; do ssh "$host" sudo systemctl stop tribune; done
    for host in server4 server5 server6; do ssh "$host" sudo systemctl start --no-block tribune; done
}

source_changes() {
    ssh server1 sudo tribune kv put config/limit 250
}

datacenters_are_connected() {
    for host in server1 server2 server3 server4 server5 server6; do eventually ssh "$host" sudo tribune status; done
}
