"""Measures how long an update takes to reach 1,000 xDS streams, and 1,000 blocking queries. Use a release build.

Each watcher has its own connection. While the clock runs, this process only waits in epoll for the sockets to become
readable, so its cost is small and the same for both protocols. It reads and checks the responses afterward.
"""

import json
import re
import resource
import select
import socket
import statistics
import time
import unittest

from ads import ASSIGNMENT, SERVICE, decode_response, encode_node, encode_request
from agents import DEADLINE_SECONDS, PORTS, start_agent, wait_for
from deployment import register

WATCHERS = 1000
INSTANCES = 10
ROUNDS = 30


class Watcher:
    def __init__(self, agent, port):
        self.socket = socket.create_connection((agent.address, PORTS[port]), DEADLINE_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb")

    def close(self):
        self.reader.close()
        self.socket.close()


class HttpWatcher(Watcher):
    def __init__(self, agent):
        super().__init__(agent, "http")
        self.host, self.index = agent.address, 0
        self.wait_for_next()

    def wait_for_next(self):
        path = f"/v1/health/service/web?passing&stale&index={self.index}"
        self.socket.sendall(f"GET {path} HTTP/1.1\r\nHost: {self.host}\r\n\r\n".encode())

    def read(self):
        head = b"".join(iter(self.reader.readline, b"\r\n")).lower()
        self.index = int(re.search(rb"x-consul-index: (\d+)", head)[1])
        return self.reader.read(int(re.search(rb"content-length: (\d+)", head)[1]))


class XdsWatcher(Watcher):
    """Speaks as much HTTP/2 as one gRPC stream needs."""

    DATA, HEADERS, SETTINGS, PING = 0, 1, 4, 6

    def __init__(self, agent):
        super().__init__(agent, "xds")
        path = f"{SERVICE}/StreamAggregatedResources"
        headers = [":method", "POST", ":scheme", "http", ":path", path, ":authority", agent.xds]
        headers += ["content-type", "application/grpc", "te", "trailers"]
        literals = [bytes([len(text)]) + text.encode() for text in headers]
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.send_frame(self.SETTINGS, 0, 0, b"")
        self.send_frame(self.HEADERS, 4, 1, b"".join(b"\0" + a + b for a, b in zip(literals[::2], literals[1::2])))
        self.send_message(encode_request(ASSIGNMENT, ["web"], encode_node()))

    def send_frame(self, kind, flags, stream, payload):
        self.socket.sendall(len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload)

    def send_message(self, message):
        self.send_frame(self.DATA, 0, 1, b"\0" + len(message).to_bytes(4) + message)

    def wait_for_next(self):
        self.send_message(encode_request(ASSIGNMENT, ["web"], reply_to=self.response))

    def read(self):
        while True:
            head = self.reader.read(9)
            kind, flags, payload = head[3], head[4], self.reader.read(int.from_bytes(head[:3]))
            if kind == self.DATA:
                self.response = decode_response(payload[5:])
                return payload
            if kind in (self.SETTINGS, self.PING) and not flags:
                self.send_frame(kind, 1, 0, payload if kind == self.PING else b"")


def wait_until_idle(agent):
    """Waits until the agent has processed all requests, that is, until it uses no CPU time between two polls."""
    samples = [None]

    def is_idle():
        with open(f"/proc/{agent.process.pid}/stat") as file:
            samples.append(file.read().split()[13:15])
        return samples[-1] == samples[-2]

    wait_for(is_idle, True)


def time_update(agent, watchers, address):
    """Changes an instance. Returns the milliseconds until the last watcher has data, and those of own CPU time."""
    node = {"Node": "host", "Address": "127.0.0.1"}
    body = json.dumps({**node, "Service": {"ID": "moving", "Service": "web", "Address": address, "Port": 1}})
    head = f"PUT /v1/catalog/register HTTP/1.1\r\nHost: {agent.address}\r\nContent-Length: {len(body)}\r\n\r\n"
    with select.epoll() as poll, socket.create_connection((agent.address, PORTS["http"])) as writer:
        for watcher in watchers:
            poll.register(watcher.socket, select.EPOLLIN | select.EPOLLONESHOT)
        wait_until_idle(agent)
        pending, began, cpu_began = len(watchers), time.perf_counter(), time.process_time()
        writer.sendall((head + body).encode())
        while pending:
            ready = poll.poll(DEADLINE_SECONDS)
            assert ready, f"{pending} watchers got no update"
            pending -= len(ready)
        return (time.perf_counter() - began) * 1000, (time.process_time() - cpu_began) * 1000


class UpdateMeasurement(unittest.TestCase):
    def measure(self, watcher_class):
        """Returns the median time of an update, on a server of its own."""
        config = {"server": True, "bootstrap": True, "ports": {"xds": PORTS["xds"]}}
        agent = start_agent(self, {**config, "limits": {"http_max_conns_per_client": 0}}).wait_for_leader()
        for port in range(1, INSTANCES):
            register(agent, "web", f"127.0.0.1:{port}")
        watchers = [watcher_class(agent) for _ in range(WATCHERS)]
        for watcher in watchers:
            self.addCleanup(watcher.close)
            watcher.read()
        samples = []
        for number in range(ROUNDS):
            for watcher in watchers:
                watcher.wait_for_next()
            address = f"127.0.1.{100 + number}"
            samples.append(time_update(agent, watchers, address))
            for watcher in watchers:
                self.assertIn(address.encode(), watcher.read())
        agent.kill()
        elapsed, cpu = zip(*samples)
        median, own = statistics.median(elapsed), statistics.median(cpu)
        print(f"{watcher_class.__name__}: median {median:.1f} ms, maximum {max(elapsed):.1f} ms, own CPU {own:.1f} ms")
        return median

    def test_an_update_reaches_all_watchers(self):
        _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
        print(f"\n{WATCHERS} watchers of {INSTANCES} instances, {ROUNDS} updates, time until the last watcher has one")
        ratio = self.measure(XdsWatcher) / self.measure(HttpWatcher)
        print(f"xDS / HTTP: {ratio:.2f} (the goal is at most 2)")
