#!/usr/bin/env bash
# Closes the connections to Consul's agent that were opened before redirect.nft was loaded. The rules apply only to new
# connections, so these would stay with Consul after the switch. Needs root, ss and conntrack.
set -euo pipefail
command -v ss >/dev/null && command -v conntrack >/dev/null || { echo "install iproute2 and conntrack" >&2; exit 1; }

consul_ports='( sport = :8500 or sport = :8501 or sport = :8600 )'

# redirect.nft gives these source addresses to the connections that use 18500 or 18600.
direct="$consul_ports and not dst 127.85.0.0/16"

# Short requests finish by themselves.
sleep 2

ss -HKtn state established "$direct"

# A resolver that keeps its source port counts as one connection. conntrack fails if there is none.
for family in ipv4 ipv6; do
    conntrack -D -f "$family" -p udp --orig-port-dst 8600 --reply-port-src 8600 &>/dev/null || true
done

remaining=$(ss -Htn state established "$direct" | awk '{ print $4 }')
if [ -n "$remaining" ]; then
    printf 'These clients are still connected to Consul. Restart them before the switch:\n%s\n' "$remaining" >&2
    exit 1
fi
