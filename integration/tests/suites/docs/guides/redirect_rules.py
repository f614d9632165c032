"""Checks where the translation rules send each port: redirect_rules.py NFT WAY_TO_CONSUL RULES

Runs in a network namespace of its own, in which plain sockets stand for the two agents.
"""
import collections
import socket
import subprocess
import sys

NFT, WAY_TO_CONSUL, RULES = sys.argv[1:]
socket.setdefaulttimeout(20)


def nft(*arguments, text=None):
    return subprocess.run([NFT, *arguments], input=text, text=True, stdout=subprocess.PIPE, check=True).stdout


def source_of(port, reached):
    """Connects to `port`, and returns the address that the listener on `reached` sees."""
    with socket.create_connection(("127.0.0.1", port)):
        connection, (source, _) = listeners[reached].accept()
        connection.close()
        return source


def check_datagram(port, reached):
    with socket.socket(type=socket.SOCK_DGRAM) as client, socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", reached))
        client.connect(("127.0.0.1", port))
        client.send(b"query")
        server.sendto(b"answer", server.recvfrom(16)[1])
        assert client.recv(16) == b"answer"


def check_way_to_consul():
    for port, reached in [(18500, 8500), (18600, 8600)]:
        sources = collections.Counter(source_of(port, reached) for _ in range(128))
        assert sources == {f"127.85.0.{n + 1}": 2 for n in range(64)}, sources
    check_datagram(18600, 8600)


subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
listeners = {port: socket.create_server(("127.0.0.1", port)) for port in [8500, 8600, 28500, 28501, 28600]}

# A setup first loads the rules without those for clients.
nft("-f", "-", text=WAY_TO_CONSUL)
check_way_to_consul()
assert source_of(8500, 8500) == "127.0.0.1"

# Each start of an agent loads them again.
for _ in range(2):
    nft("-f", "-", text=RULES)
    check_way_to_consul()
    for port in [8500, 8501, 8600]:
        assert source_of(port, 20000 + port) == "127.0.0.1"
    check_datagram(8600, 28600)

# Firewalls save the output of `list`, and load it at boot.
saved = nft("list", "ruleset")
nft("flush", "ruleset")
nft("-f", "-", text=saved)
check_way_to_consul()
