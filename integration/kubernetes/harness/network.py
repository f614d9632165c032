"""The network of a pod: a namespace with one routed address, and its host ports."""

import ipaddress

from . import host

_unused = iter([str(address) for address in ipaddress.ip_network("10.244.128.0/20").hosts()])
# Addresses that a test has chosen for the next pod with a namespace and name.
reserved = {}
_behind_host_ports = {}


def allocate(manifest, host_address):
    """Returns a new address, unless one is reserved or the pod has host ports."""
    key = manifest["metadata"]["namespace"], manifest["metadata"]["name"]
    ports = [port for each in manifest["spec"]["containers"] for port in each.get("ports", []) if "hostPort" in port]
    if not ports:
        return reserved.pop(key, None) or next(_unused)
    # A CNI plugin would also delete the conntrack entries of the previous pod. Reusing its address keeps them valid.
    address = _behind_host_ports.setdefault(host_address, next(_unused))
    rules = "".join(
        f"ip daddr {host_address} {port['protocol'].lower()} dport {port['hostPort']} "
        f"dnat to {address}:{port['containerPort']};"
        for port in ports
    )
    table = f"table ip host-ports-{host_address}"
    script = [table, f"delete {table}", f"{table} {{"]
    for hook in ("prerouting", "output"):
        script.append(f"chain {hook} {{ type nat hook {hook} priority -100; {rules} }}")
    hairpin = f"ip saddr {address} ip daddr {address} masquerade;"
    script += [f"chain postrouting {{ type nat hook postrouting priority 100; {hairpin} }}", "}", ""]
    host.run("nft", "-f", "-", input="\n".join(script))
    return address


def connect(uid, address):
    link = f"pod{uid[:8]}"
    host.ip(
        f"netns add {uid}",
        f"link add {link} type veth peer name eth0 netns {uid}",
        f"address add {host.ADDRESS}/32 dev {link}",
        f"link set {link} up",
        f"route replace {address}/32 dev {link}",
    )
    host.ip(
        "link set lo up",
        f"address add {address}/32 dev eth0",
        "link set eth0 up",
        f"route add default via {host.ADDRESS} dev eth0 onlink",
        namespace=uid,
    )


def disconnect(uid):
    host.ip(f"link delete pod{uid[:8]}", f"netns delete {uid}")
