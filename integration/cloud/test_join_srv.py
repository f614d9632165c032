"""`provider=srv`, against a minimal DNS server."""

import socket
import socketserver
import struct
import threading

from agents import PORTS, new_address, start_agent, wait_for
from joining import SERVER, JoinTest, wan_server

A, SRV = 1, 33
NXDOMAIN = 3


def encode_name(name):
    return b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) + b"\0"


class DnsHandler(socketserver.BaseRequestHandler):
    """Answers from `server.records`, which maps an encoded name and a type to a list of record data."""

    def handle(self):
        query, connection = self.request
        end = query.index(b"\0", 12) + 1
        name, kind = query[12:end].lower(), int.from_bytes(query[end : end + 2], "big")
        records = dict(self.server.records)
        answers = records.get((name, kind), [])
        code = 0 if any(known == name for known, _ in records) else NXDOMAIN
        response = query[:2] + struct.pack("!5H", 0x8580 | code, 1, len(answers), 0, 0) + query[12 : end + 4]
        for data in answers:
            response += struct.pack("!3HIH", 0xC00C, kind, 1, 0, len(data)) + data
        connection.sendto(response, self.client_address)


class SrvTest(JoinTest):
    def setUp(self):
        self.dns = socketserver.UDPServer(("127.0.0.1", 0), DnsHandler)
        self.dns.records = {}
        threading.Thread(target=self.dns.serve_forever, args=[0.05], daemon=True).start()
        self.addCleanup(self.dns.server_close)
        self.addCleanup(self.dns.shutdown)
        self.string = (
            f"provider=srv service=tribune domain=example.test nameserver=127.0.0.1:{self.dns.server_address[1]}"
        )

    def publish(self, port, address, proto="tcp"):
        """Adds an SRV record and the A record of its target."""
        target = encode_name(f"port{port}.example.test")
        self.dns.records[target, A] = [socket.inet_aton(address)]
        name = encode_name(f"_tribune._{proto}.example.test")
        self.dns.records.setdefault((name, SRV), []).append(struct.pack("!3H", 1, 1, port) + target)

    def test_a_record_that_appears_later_is_joined(self):
        agent = start_agent(self, {"retry_join": [self.string]})
        wait_for(lambda: "will retry" in agent.log(), True)
        server = start_agent(self, SERVER)
        self.publish(PORTS["serf_lan"], server.address)
        self.assert_joins(agent, server)

    def test_datacenters_federate(self):
        first = start_agent(self, wan_server())
        self.publish(PORTS["serf_wan"], first.address)
        second = start_agent(self, wan_server("dc2", retry_join_wan=[self.string]))
        self.assert_joins(second, first, "?wan=1")

    def test_every_target_is_tried_at_its_port(self):
        first, second, udp = (new_address() for _ in range(3))
        self.publish(1, first)
        self.publish(3, second)
        self.publish(4, udp, "udp")
        self.assertEqual(self.attempt(self.string), {f"{first}:1", f"{second}:3"})
        self.assertEqual(self.attempt(f"{self.string} proto=udp"), {f"{udp}:4"})
