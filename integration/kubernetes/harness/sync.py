"""The sync of the shared release, and further ones that run as plain processes with other flags."""

import itertools
import os
import unittest
import urllib.error
import urllib.request

from . import host, release
from .waiting import until

# The node of the shared release's sync.
NODE = "k8s-prod"
_ports = itertools.count(9000)


class Endpoints:
    """The HTTP endpoints of a sync."""

    def __init__(self, address):
        self.address = address

    def status(self, path):
        try:
            with urllib.request.urlopen(f"http://{self.address}{path}", timeout=5) as response:
                return response.status
        except urllib.error.HTTPError as error:
            return error.code

    def metric(self, name):
        with urllib.request.urlopen(f"http://{self.address}/metrics", timeout=5) as response:
            samples = dict(line.split() for line in response.read().decode().splitlines() if line[:1].isalpha())
        return float(samples[f"tribune_sync_{name}"])


def endpoints_of(pod):
    return Endpoints(f"{pod.address}:8080")


def active_pod():
    """Waits until exactly one replica of the shared release writes, and returns it."""

    def active():
        pods = [pod for pod in release.shared().pods("sync") if pod.ready and endpoints_of(pod).metric("active")]
        return len(pods) == 1 and pods[0]

    return until("one active replica", active)


class Process(Endpoints):
    """A sync outside the cluster. Unless flags say otherwise, it has full permissions on both sides."""

    def __init__(self, cluster, *flags, token=None):
        super().__init__(f"127.0.0.1:{next(_ports)}")
        registry = release.shared().registry()
        self.node, self.name, self.process = f"k8s-{cluster}", f"sync.{cluster}", None
        self.environment = os.environ | {"CONSUL_HTTP_TOKEN": registry.token if token is None else token}
        authority = host.STATE / "sync-ca.crt"
        if not authority.exists():
            authority.write_text(registry.authority)
        defaults = {
            "-kubeconfig": host.KUBECONFIG,
            "-http-addr": f"https://{registry.address}:8501",
            "-ca-file": authority,
            "-tls-server-name": "server.dc1.consul",
            "-listen": self.address,
        }
        given = {flag.partition("=")[0] for flag in flags}
        self.command = ["tribune-kubernetes", "sync", f"-cluster={cluster}", *flags]
        self.command += [f"{flag}={value}" for flag, value in defaults.items() if flag not in given]

    def start(self):
        self.process = host.spawn(self.name, *self.command, env=self.environment)
        return self

    def run_once(self, *flags):
        return host.attempt(*self.command, *flags, env=self.environment, timeout=60)

    def terminate(self):
        """Sends SIGTERM and returns the exit code."""
        self.process.terminate()
        return self.process.wait(20)

    def kill(self):
        self.process.kill()
        self.process.wait()


class SyncTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.release = release.shared()
        cls.registry = cls.release.registry()
        cls.dns = cls.release.address("tribune-dns")
        active_pod()

    def start_sync(self, cluster, *flags, **options):
        """Starts a sync that is killed after the test. Its node is then deregistered."""
        sync = Process(cluster, *flags, **options).start()
        self.addCleanup(self.registry.deregister, sync.node)
        self.addCleanup(sync.kill)
        return sync

    def ports(self, service, node=NODE):
        """Returns the port of each instance by address."""
        return {address: entry["Service"]["Port"] for address, entry in self.registry.instances(service, node).items()}

    def health(self, service, node=NODE):
        """Returns `passing`, or the output of the critical check, for each instance by address."""
        states = {}
        for address, entry in self.registry.instances(service, node).items():
            [check] = [check for check in entry["Checks"] if check["ServiceID"]]
            assert check["Name"] == "Kubernetes Readiness Check" and check["Status"] in ("passing", "critical"), check
            states[address] = "passing" if check["Status"] == "passing" else check["Output"]
        return states

    def names(self, node=NODE):
        return {instance["Service"] for instance in self.registry.services(node)}
