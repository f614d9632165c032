"""The cost of the sync with many endpoints. TRIBUNE_TEST_ENDPOINTS replaces their number, 10,000."""

import ipaddress
import os
import re
import socket
import statistics
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import kube, objects
from harness.objects import endpoint
from harness.sync import SyncTest, active_pod, endpoints_of
from harness.waiting import figure, until

ENDPOINTS = int(os.environ.get("TRIBUNE_TEST_ENDPOINTS", 10_000))
SLICE = 100
PODS = 1000
CHANGES = 500
# In seconds, from sync/registrar.rs: the minimum time between two rounds that write, and between two reads of the node.
WRITE_INTERVAL = 0.4
READ_INTERVAL = 2


def address(first, index):
    return str(ipaddress.ip_address(first) + index)


def in_parallel(function, count):
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(function, range(count)))


def batch_limit(seconds):
    """The most batches that the sync may write in this time: one in each round, and one after each read of the node.

    A fixed limit would be a deadline for the control plane, because the sync must not hold changes back.
    """
    # A round may already be under way when the time starts.
    rounds = int(seconds / WRITE_INTERVAL) + 2
    reads = int(seconds / READ_INTERVAL) + 1
    return rounds + reads


def count_answers(server, name):
    """Asks for A records over TCP. Starting `dig` would take longer than the query."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    query = struct.pack("!6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, 1, 1)
    with socket.create_connection((server, 53), timeout=5) as connection:
        connection.sendall(struct.pack("!H", len(query)) + query)
        return struct.unpack("!5H", connection.recv(10, socket.MSG_WAITALL))[4]


class Scale(SyncTest):
    """The Services are headless, so that kube-proxy does not compete for the CPU."""

    def setUp(self):
        self.pod = active_pod()
        self.sync = endpoints_of(self.pod)

    def test_replacing_a_thousand_pods_is_written_in_batches(self):
        objects.namespace("rollout")
        self.addCleanup(kube.delete, "services", "rollout", "web")
        labels = {"app": "web"}
        in_parallel(lambda index: objects.idle_pod("rollout", f"old-{index}", labels, address("10.6.0.1", index)), PODS)
        in_parallel(lambda index: objects.idle_pod("rollout", f"new-{index}", labels), PODS)
        objects.service("rollout", "web", clusterIP="None", selector=labels)

        def wait_for(first):
            expected = {address(first, index): "passing" for index in range(PODS)}
            until(f"the pods from {first}", lambda: self.health("web-rollout") == expected, timeout=120, interval=1)

        def replace(index):
            objects.set_running("rollout", f"new-{index}", address("10.7.0.1", index))
            kube.delete("pods", "rollout", f"old-{index}", gracePeriodSeconds=0)

        wait_for("10.6.0.1")
        before, began = self.sync.metric("transactions_total"), time.monotonic()
        in_parallel(replace, PODS)
        wait_for("10.7.0.1")
        writes = self.sync.metric("transactions_total") - before
        seconds = time.monotonic() - began
        # Only a full transaction splits a batch. Replacing a pod takes up to four operations, and at least 126 fit.
        limit = batch_limit(seconds) + 4 * PODS // 126
        figure(f"replacing {PODS} pods in {seconds:.0f} s took {writes:.0f} writes; the limit is {limit}")
        self.assertLessEqual(writes, limit)
        # The pods need at least this many transactions of 128 operations.
        self.assertGreaterEqual(writes, 2 * PODS / 128)

    def test_a_burst_of_changes_is_written_in_batches(self):
        # On a slow machine, a rollout changes its EndpointSlices so rarely that a sync without batches would stay near
        # the limit. Changing a slice directly is many times faster.
        objects.namespace("burst")
        objects.endpoint_slice("burst", "web", [endpoint("10.9.0.1")], suffix="-0")
        objects.service("burst", "web", clusterIP="None")
        self.addCleanup(kube.delete, "services", "burst", "web")

        def wait_for(expected):
            until(f"the endpoint {expected}", lambda: self.health("web-burst") == {expected: "passing"})

        wait_for("10.9.0.1")
        began = time.monotonic()
        before = self.sync.metric("transactions_total")
        for index in range(1, CHANGES + 1):
            objects.set_endpoints("burst", "web-0", [endpoint(address("10.9.0.1", index))])
        wait_for(address("10.9.0.1", CHANGES))
        writes = self.sync.metric("transactions_total") - before
        seconds = time.monotonic() - began
        limit = batch_limit(seconds)
        figure(f"{CHANGES} changes in {seconds:.0f} s took {writes:.0f} writes; the limit is {limit}")
        self.assertLessEqual(writes, limit)
        self.assertGreaterEqual(writes, 1)

    def test_latency_and_memory_with_many_endpoints(self):
        # Half of the endpoints belong to one Service and are not ready. The others belong to Services of 100.
        objects.namespace("large")
        slices = ENDPOINTS // SLICE

        def endpoints(index, first_ready):
            return [
                endpoint(
                    address("10.8.0.1", index * SLICE + offset),
                    ready=first_ready if offset == 0 else index % 2 == 1,
                    nodeName="node-a",
                    zone="zone-1",
                    targetRef={"kind": "Pod", "namespace": "large", "name": f"pod-{index}-{offset}"},
                )
                for offset in range(SLICE)
            ]

        services = [f"small-{index}" if index % 2 else "big" for index in range(slices)]
        began = time.monotonic()
        for index, service in enumerate(services):
            objects.endpoint_slice("large", service, endpoints(index, False), suffix=f"-{index}")
        for service in set(services):
            objects.service("large", service, clusterIP="None")
            self.addCleanup(kube.delete, "services", "large", service)
        for service in set(services):
            expected = services.count(service) * SLICE
            until(service, lambda: len(self.registry.get(f"catalog/service/{service}-large")) == expected, 180, 1)
        figure(f"{ENDPOINTS} endpoints were created and registered in {time.monotonic() - began:.0f} s")

        latencies = []
        for ready in (True, False):
            for index, service in enumerate(services[:10]):
                name = f"{service}-large.service.consul"
                with_ready_first = services[: index + 1] if ready else services[index + 1 : 10]
                expected = with_ready_first.count(service) + (0 if service == "big" else SLICE - 1)
                changed = endpoints(index, ready)
                began = time.monotonic()
                objects.set_endpoints("large", f"{service}-{index}", changed)
                until(f"{expected} answers for {name}", lambda: count_answers(self.dns, name) == expected, 30, 0.01)
                latencies.append(1000 * (time.monotonic() - began))
        median, worst = statistics.median(latencies), max(latencies)
        figure(f"{len(latencies)} consecutive changes reached DNS in {median:.0f} ms (median), {worst:.0f} ms at most")

        for pod in self.release.pods("sync"):
            status = Path(f"/proc/{pod.container.pid()}/status").read_text()
            peak = int(re.search(r"VmHWM:\s*(\d+) kB", status)[1]) * 1024 / 1e6
            role = "active" if pod is self.pod else "standby"
            figure(f"the {role} sync used {peak:.0f} MB at most; the limit is 200")
            self.assertLessEqual(peak, 200)
