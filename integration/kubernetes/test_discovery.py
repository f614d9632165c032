"""Server discovery with `provider=k8s` and `tribune-kubernetes discover`."""

import json
import unittest

from harness import control_plane, host, kube, kubelet, objects
from harness.registry import Registry
from harness.waiting import becomes

PORT_ANNOTATION = "auto-join-port"


class Discover(unittest.TestCase):
    ALL = ["10.2.0.1", "10.2.0.2", "10.2.0.3:9301", "10.2.0.4:9302"]

    @classmethod
    def setUpClass(cls):
        namespace, labels = objects.namespace("listed"), {"app": "registry"}
        objects.idle_pod(namespace, "ready", labels, "10.2.0.1")
        objects.idle_pod(namespace, "unready", labels, "10.2.0.2", ready=False)
        objects.idle_pod(namespace, "numbered", labels, "10.2.0.3", annotated={PORT_ANNOTATION: "9301"})
        ports = [{"name": "gossip", "containerPort": 9302}]
        objects.idle_pod(namespace, "named", labels, "10.2.0.4", annotated={PORT_ANNOTATION: "gossip"}, ports=ports)
        objects.idle_pod(namespace, "pending", labels)
        objects.idle_pod(namespace, "failed", labels, "10.2.0.5")
        kube.set_status("pods", namespace, "failed", phase="Failed")
        objects.idle_pod(namespace, "other", {"app": "other"}, "10.2.0.6")

    def attempt(self, *flags, kubeconfig=host.KUBECONFIG):
        flags = [f"-kubeconfig={kubeconfig}", "-namespace=listed", "-label-selector=app=registry", *flags]
        return host.attempt("tribune-kubernetes", "discover", *flags)

    def discover(self, *flags, **options):
        return sorted(host.output_of(self.attempt(*flags, **options)).splitlines())

    def test_running_pods_are_listed_whether_ready_or_not(self):
        self.assertEqual(self.discover(), self.ALL)

    def test_a_field_selector_and_the_host_network(self):
        self.assertEqual(self.discover("-field-selector=metadata.name=ready"), ["10.2.0.1"])
        self.assertEqual(self.discover("-field-selector=metadata.name=ready", "-host-network"), ["10.244.0.11"])

    def test_every_kind_of_kubeconfig_credential_works(self):
        (host.STATE / "token").write_text("admin")
        version = "client.authentication.k8s.io/v1"
        credential = json.dumps({"apiVersion": version, "kind": "ExecCredential", "status": {"token": "admin"}})
        plugin = {"apiVersion": version, "command": "echo", "args": [credential], "interactiveMode": "Never"}
        users = {
            "file": {"tokenFile": str(host.STATE / "token")},
            "certificate": {
                "client-certificate": str(control_plane.CLIENT_CERTIFICATE),
                "client-key": str(control_plane.CLIENT_KEY),
            },
            "exec": {"exec": plugin},
        }
        for name, user in users.items():
            with self.subTest(name):
                kubeconfig = control_plane.write_kubeconfig(f"kubeconfig-{name}", user)
                self.assertEqual(self.discover(kubeconfig=kubeconfig), self.ALL)

    def test_a_denied_request_is_an_error(self):
        token = objects.account("listed", "powerless")
        result = self.attempt(kubeconfig=control_plane.write_kubeconfig("kubeconfig-powerless", {"token": token}))
        self.assertEqual((result.returncode != 0, result.stdout), (True, ""))
        self.assertIn("forbidden", result.stderr.lower())

    def test_a_kubeconfig_in_a_join_string_shows_the_command_to_use(self):
        config = host.STATE / "join.json"
        config.write_text(json.dumps({"data_dir": "/run/unused", "retry_join": ["provider=k8s kubeconfig=/config"]}))
        result = host.attempt("tribune", "validate", config)
        self.assertNotEqual(result.returncode, 0)
        self.assertIn("exec=tribune-kubernetes discover", result.stdout + result.stderr)


class Join(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        objects.account(objects.namespace("joining"), "pod-lister", objects.rule("list", "pods"))

    def start(self, name, labels, *flags, annotated=None):
        """Starts an agent that gossips on a port that only the annotation can reveal."""
        command = ["/bin/tribune", "agent", "-data-dir=/data", "-client=0.0.0.0", "-serf-lan-port=9301", *flags]
        command.append("-unauthenticated-networks=10.244.0.0/16")
        probe = {"httpGet": {"path": "/v1/tribune/ready", "port": 8500}}
        container = {
            "name": "tribune",
            "image": "tribune",
            "command": command,
            "ports": [{"name": "gossip", "containerPort": 9301}],
            "readinessProbe": probe,
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }
        spec = {"serviceAccountName": "pod-lister", "containers": [container], "volumes": [{"name": "data"}]}
        kube.create("pods", "joining", name, labels, objects.annotations(annotated or {}), spec=spec)
        self.addCleanup(kube.delete, "pods", "joining", name, gracePeriodSeconds=0)

    def test_servers_that_are_not_ready_find_each_other(self):
        join = '-retry-join=provider=k8s namespace=joining label_selector="app=registry,role in (server)"'
        for index, port in enumerate(("9301", "gossip", "gossip")):
            labels, flags = {"app": "registry", "role": "server"}, ("-server", "-bootstrap-expect=3", join)
            self.start(f"server-{index}", labels, *flags, annotated={PORT_ANNOTATION: port})
        command = "tribune-kubernetes discover -namespace=joining -label-selector=role=server"
        self.start("client", {}, f"-retry-join=exec={command}")

        becomes(lambda: [pod.ready for pod in kubelet.pods("joining")], [True] * 4, timeout=60)
        client, *servers = kubelet.pods("joining")
        becomes(Registry(client.address).voters, {pod.name: pod.address for pod in servers})
