# The hidden steps for the guide "docker". See fixtures/page.rs.

# Creates what Docker would for a container with `--dns 172.17.0.1`, after the agent and dnsmasq have started.
docker_has_started() {
    sudo bash -e <<'END'
ip link add docker0 up type bridge
ip address add 172.17.0.1/16 dev docker0
ip netns add app
ip link add veth-app master docker0 up type veth peer name eth0 netns app
ip -n app address add 172.17.0.2/16 dev eth0
ip -n app link set eth0 up
ip -n app route add default via 172.17.0.1
mkdir -p /etc/netns/app
echo "nameserver 172.17.0.1" >/etc/netns/app/resolv.conf
printf '#!/bin/sh\nexec sudo ip netns "$@"\n' >/usr/bin/docker
chmod 755 /usr/bin/docker
END
}
