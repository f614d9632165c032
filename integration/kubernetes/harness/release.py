"""Installations of the chart."""

import functools
import json
from pathlib import Path

from . import host, kube, kubelet
from .registry import Registry
from .waiting import becomes, until

CHART = Path(__file__).resolve().parents[3] / "packaging/helm/tribune"


class Release:
    """A release named `tribune` in a new namespace that enforces a Pod Security level."""

    def __init__(self, namespace, security="restricted", **values):
        self.namespace, self.values = namespace, values
        kube.create("namespaces", None, namespace, labels={"pod-security.kubernetes.io/enforce": security})

    def helm(self, *arguments, **options):
        return host.run("helm", f"--kubeconfig={host.KUBECONFIG}", "-n", self.namespace, *arguments, **options)

    def apply(self, wait=True, **values):
        """Installs or upgrades the release. The arguments replace top-level values."""
        self.values |= values
        flags = ["--wait", "--timeout=120s"] if wait else []
        arguments = ["upgrade", "--install", "tribune", CHART, "--values=-", *flags]
        self.helm(*arguments, input=json.dumps(self.values))
        if wait and self.values.get("server", {}).get("enabled", True):
            until("the Service to have endpoints", lambda: self.client().get("status/leader"))
        return self

    def uninstall(self):
        self.helm("uninstall", "tribune", "--ignore-not-found")
        becomes(lambda: kube.items("pods", self.namespace), [], timeout=60)

    def discard(self):
        """Uninstalls the release without waiting for its pods to stop gracefully."""
        self.helm("uninstall", "tribune", "--ignore-not-found")
        for pod in kubelet.pods(self.namespace):
            pod.forced = True
            pod.deleted.set()

    def pods(self, component="server"):
        return kubelet.pods(self.namespace, f"tribune-{component}")

    def address(self, service="tribune"):
        return kube.get("services", self.namespace, service)["spec"]["clusterIP"]

    def secret(self, name):
        return kube.secret(self.namespace, name)

    def client(self, token: str = "") -> Registry:
        """Returns a client for the Service."""
        name = self.values.get("tls", {}).get("existingSecret", "tribune-ca")
        return Registry(self.address(), token, self.secret(name)["ca.crt"])

    def registry(self):
        """Returns a client for the Service, with the management token."""
        name = self.values.get("acl", {}).get("existingSecret", "tribune-acl")
        return self.client(self.secret(name)["token"])

    def execute(self, *arguments):
        """Runs `tribune` in the first server's pod."""
        return self.pods()[0].container.execute("tribune", *arguments)

    def wait_until_healthy(self, servers):
        """Waits until the pods are the voters, at their current addresses, and `tribune status` finds no problem."""

        def healthy():
            ready = {pod.name: pod.address for pod in self.pods() if pod.ready}
            voters = self.registry().voters()
            assert len(ready) == servers and voters == ready, f"ready: {ready}, voters: {voters}"
            return host.output_of(self.execute("status"))

        until(f"{servers} healthy servers", healthy, timeout=90, interval=0.5)

    def restart_servers(self):
        """Replaces the servers one at a time, with an upgrade."""
        before, server = {pod.uid for pod in self.pods()}, self.values.get("server", {})
        self.apply(server=server | {"pod": {"annotations": {"restarted": min(before)}}})
        assert before.isdisjoint(pod.uid for pod in self.pods()), "the upgrade did not replace every server"


@functools.cache
def shared():
    """Returns the release that several modules use: three servers, and two replicas of the sync in both directions.

    Its sync has the default settings, except that it also ignores the namespace `private`, and lets the namespace
    `notes` choose any service name.
    """
    for namespace in ("imported", "private"):
        kube.create("namespaces", None, namespace)
    sync = {
        "enabled": True,
        "cluster": "prod",
        "replicas": 2,
        "toNamespace": "imported",
        "denyNamespaces": ["kube-system", "kube-public", "private"],
        "serviceNameNamespaces": ["notes"],
    }
    return Release("tribune", sync=sync).apply()
