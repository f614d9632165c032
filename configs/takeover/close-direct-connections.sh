#!/usr/bin/env bash
# Closes the connections to Consul's agent that were opened before redirect.nft was loaded. The rules apply only to new
# connections, so these would stay with Consul after the switch. Needs root, ss and conntrack.
set -euo pipefail
command -v ss >/dev/null && command -v conntrack >/dev/null || { echo "install iproute2 and conntrack" >&2; exit 1; }

consul_ports='( sport = :8500 or sport = :8501 or sport = :8600 )'

# Prints the address and port of each client that is connected to Consul without having used 18500 or 18600.
direct_clients() {
    local clients translated
    clients=$(ss -Htn state established "$consul_ports" | awk '{ print $4 }' | sed -E 's/\[::ffff:(.*)\]/\1/')
    translated=$(for port in 18500 18600; do conntrack -L -p tcp --orig-port-dst "$port" 2>/dev/null; done |
        sed -E 's/.* dst=([^ ]+) sport=[0-9]+ dport=([0-9]+).*/\1:\2/')
    comm -23 <(sort -u <<<"$clients") <(sort -u <<<"$translated")
}

# Short requests finish by themselves.
sleep 2

for client in $(direct_clients); do
    ss -HKtn state established "$consul_ports and dst $client"
done

# A resolver that keeps its source port counts as one connection. conntrack fails if there is none.
for family in ipv4 ipv6; do
    conntrack -D -f "$family" -p udp --orig-port-dst 8600 --reply-port-src 8600 &>/dev/null || true
done

remaining=$(direct_clients)
if [ -n "$remaining" ]; then
    printf 'These clients are still connected to Consul. Restart them before the switch:\n%s\n' "$remaining" >&2
    exit 1
fi
