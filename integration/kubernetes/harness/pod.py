"""The lifecycle of one pod. Probes run more often than configured, but fail after the configured time."""

import contextlib
import signal
import threading
import time
import urllib.request

from . import host, kube, network
from .container import Container
from .volumes import Volume
from .waiting import NOT_YET

TICK = 0.25
# No pod or container starts while this is cleared.
may_start = threading.Event()
may_start.set()


class Deleted(Exception):
    pass


class Pod:
    def __init__(self, manifest, host_address):
        self.manifest, self.host_address = manifest, host_address
        self.namespace, self.name, self.uid = (manifest["metadata"][key] for key in ("namespace", "name", "uid"))
        self.directory = host.STATE / "pods" / self.uid
        self.address, self.container, self.volumes = None, None, {}
        self.ready, self.restarts, self.init_failures = False, 0, 0
        self.deleted, self.forced, self.gone = threading.Event(), False, False
        self._status = None

    def run(self):
        spec = self.manifest["spec"]
        with contextlib.suppress(Deleted):
            for volume in spec.get("volumes", []):
                self.volumes[volume["name"]] = self._retry(lambda: Volume(self.manifest, volume, self.directory))
            self.address = self._retry(lambda: network.allocate(self.manifest, self.host_address))
            network.connect(self.uid, self.address)
            self.manifest["status"].update(podIP=self.address, hostIP=self.host_address)
            for init in spec.get("initContainers", []):
                self._run_init(init)
            [main] = spec["containers"]
            while True:
                self._run_main(main)
                self.restarts += 1
                self._sleep(1)
        self._terminate()

    def log(self, container=None):
        container = container or self.manifest["spec"]["containers"][0]["name"]
        return host.log_path(f"{self.namespace}.{self.name}.{container}").read_text()

    def _sleep(self, seconds):
        if self.deleted.wait(seconds):
            raise Deleted

    def _retry(self, action):
        """Repeats a step of starting the pod, which may need an object that does not exist yet."""
        while True:
            try:
                if may_start.is_set() and not self.deleted.is_set():
                    return action()
            except NOT_YET as error:
                with host.log_path("kubelet").open("a") as log:
                    print(f"{self.namespace}/{self.name}: {error!r}", file=log)
            self._sleep(2 * TICK)

    def _run_init(self, spec):
        while True:
            self.container = self._retry(lambda: Container(self, spec))
            while self.container.exit_code() is None:
                self._report("Pending")
                self._sleep(TICK)
            if self.container.exit_code() == 0:
                return
            self.init_failures += 1
            self._sleep(1)

    def _run_main(self, spec):
        self.container = self._retry(lambda: Container(self, spec))
        started, refreshed = "startupProbe" not in spec, time.monotonic()
        passed = dict.fromkeys(("startupProbe", "livenessProbe", "readinessProbe"), time.monotonic())

        def probe(kind):
            """Returns True if the probe passes, False if it has failed for too long, and None otherwise."""
            if kind not in spec or self._responds(spec, spec[kind]):
                passed[kind] = time.monotonic()
                return True
            patience = spec[kind]["periodSeconds"] * spec[kind]["failureThreshold"]
            return False if time.monotonic() - passed[kind] > patience else None

        while self.container.exit_code() is None:
            alive = probe("livenessProbe" if started else "startupProbe")
            started = started or alive
            if alive is False:
                self.container.kill()
            if started and (ready := probe("readinessProbe")) is not None:
                self.ready = ready
            self._report("Running")
            if time.monotonic() - refreshed > 1:
                refreshed = time.monotonic()
                for volume in self.volumes.values():
                    with contextlib.suppress(*NOT_YET):
                        volume.refresh()
            self._sleep(2 * TICK if self.ready else TICK)
        self.ready = False
        self._report("Running")

    def _responds(self, spec, probe):
        request = probe["httpGet"]
        ports = {port.get("name"): port["containerPort"] for port in spec.get("ports", [])}
        url = f"http://{self.address}:{ports.get(request['port'], request['port'])}{request['path']}"
        try:
            urllib.request.urlopen(url, timeout=probe["timeoutSeconds"]).close()
        except NOT_YET:
            return False
        return True

    def _report(self, phase):
        """Updates the pod's status if it has changed. After an error, the next call tries again."""
        status = {
            "phase": phase,
            "hostIP": self.host_address,
            "podIP": self.address,
            "podIPs": [{"ip": self.address}],
            "conditions": [{"type": "Ready", "status": str(self.ready)}],
        }
        if status != self._status:
            with contextlib.suppress(*NOT_YET):
                kube.patch("pods", self.namespace, f"{self.name}/status", metadata={"uid": self.uid}, status=status)
                self._status = status

    def _terminate(self):
        if self.container:
            deadline = time.monotonic() + self.manifest["spec"]["terminationGracePeriodSeconds"]
            pre_stop = self.container.spec.get("lifecycle", {}).get("preStop")
            self._wait_for_exit(time.monotonic() + (pre_stop["sleep"]["seconds"] if pre_stop else 0))
            if not self.forced:
                self.container.signal(signal.SIGTERM)
            self._wait_for_exit(deadline)
            self.container.kill()
        self.ready = False
        if self.address:
            network.disconnect(self.uid)
        self.gone = True
        with contextlib.suppress(kube.Error):
            kube.delete("pods", self.namespace, self.name, gracePeriodSeconds=0, preconditions={"uid": self.uid})

    def _wait_for_exit(self, deadline):
        while self.container.exit_code() is None and not self.forced and time.monotonic() < deadline:
            time.sleep(0.05)
