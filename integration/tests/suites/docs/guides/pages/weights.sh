# The assertions for the guide "weights". See fixtures/page.rs.

# glibc prefers this host's own address, which is blue. 3% are more than five standard deviations of this sample.
canary_gets_a_tenth() {
    local count
    # One process makes all lookups, because starting 3,000 takes minutes on a slow machine.
    count=$(/usr/bin/python3 -c 'import socket
firsts = [socket.getaddrinfo("web.service.consul", None, flags=socket.AI_ADDRCONFIG)[0][4][0] for _ in range(3000)]
print(firsts.count("10.0.1.22"))')
    ((count >= 210 && count <= 390))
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

all_hosts_get_the_new_version() {
    host_gets web1 10.0.1.22
    host_gets web2 10.0.1.22
}
