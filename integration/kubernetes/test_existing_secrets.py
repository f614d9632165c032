"""Releases with Secrets that the operator provides, with external servers, and without ACLs."""

import socket
import ssl
import tempfile
import unittest
import uuid
from pathlib import Path

from harness import host, kube, kubelet, objects
from harness.registry import Registry, dig
from harness.release import Release
from harness.waiting import becomes, until


class ExistingSecrets(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.directory = Path(tempfile.mkdtemp(dir=host.STATE))
        host.run("tribune", "tls", "ca", "create", "-domain=example", cwd=cls.directory)
        cls.ca = (cls.directory / "example-agent-ca.pem").read_text()
        cls.gossip, cls.token = {"key": host.run("tribune", "keygen").strip()}, {"token": str(uuid.uuid4())}
        cls.release = Release(
            "existing",
            domain="example",
            server={"replicas": 1},
            tls={"existingSecret": "certificate"},
            gossip={"existingSecret": "gossip"},
            acl={"existingSecret": "token"},
        )
        cls.addClassCleanup(cls.release.discard)
        kube.create("secrets", "existing", "certificate", type="kubernetes.io/tls", stringData=cls.issue())
        kube.create("secrets", "existing", "token", stringData=cls.token)

        cls.release.apply(wait=False)
        until("the init container to fail", lambda: cls.release.pods()[0].init_failures)
        cls.error = cls.release.pods()[0].log("init").strip().splitlines()[-1]
        kube.create("secrets", "existing", "gossip", stringData=cls.gossip)
        cls.release.wait_until_healthy(1)

    @classmethod
    def issue(cls):
        host.run("tribune", "tls", "cert", "create", "-server", "-domain=example", cwd=cls.directory)
        files = {"tls.crt": "dc1-server-example-0.pem", "tls.key": "dc1-server-example-0-key.pem"}
        data = {key: (cls.directory / name).read_text() for key, name in files.items()}
        for name in files.values():
            (cls.directory / name).unlink()
        return data | {"ca.crt": cls.ca}

    def test_an_existing_secret_that_is_missing_is_reported_and_not_generated(self):
        self.assertIn("gossip", self.error)
        names = {secret["metadata"]["name"] for secret in kube.items("secrets", "existing", "!owner")}
        self.assertEqual(names, {"certificate", "gossip", "token", "tribune-dns-token"})

    def test_the_given_key_token_and_domain_are_used(self):
        registry = self.release.registry()
        self.assertEqual(registry.get("acl/token/self")["Policies"][0]["Name"], "global-management")
        self.assertIn(self.gossip["key"], host.output_of(self.release.execute("keyring", "-list")))
        dns = self.release.address("tribune-dns")
        becomes(lambda: dig(dns, "consul.service.example"), [self.release.pods()[0].address])

    def test_a_renewed_certificate_is_used_without_a_restart(self):
        def presented():
            with socket.create_connection((self.release.address(), 8501), timeout=5) as connection:
                context = ssl.create_default_context(cadata=self.ca)
                with context.wrap_socket(connection, server_hostname="server.dc1.example") as secured:
                    return secured.getpeercert(binary_form=True)

        [pod], renewed = self.release.pods(), self.issue()
        kube.patch("secrets", "existing", "certificate", stringData=renewed)
        becomes(lambda: pod.volumes["tls"].files, renewed)
        becomes(presented, ssl.PEM_cert_to_DER_cert(renewed["tls.crt"]), timeout=10)
        self.assertEqual((self.release.pods(), pod.restarts), ([pod], 0))

    def test_the_sync_uses_external_servers(self):
        registry = self.release.registry()
        registry.put("acl/auth-method", {"Name": "edge", "Type": "kubernetes", "MaxTokenTTL": "24h"})
        selector = 'serviceaccount.namespace == "edge" and serviceaccount.object_name == "tribune-sync"'
        for kind, name in (("policy", "kubernetes-sync"), ("node", "k8s-edge")):
            rule = {"AuthMethod": "edge", "Selector": selector, "BindType": kind, "BindName": name}
            registry.put("acl/binding-rule", rule)
        edge = Release(
            "edge",
            domain="example",
            server={"enabled": False},
            externalServers=["tribune.existing.svc"],
            tls={"existingSecret": "ca"},
            acl={"authMethod": "edge"},
            sync={"enabled": True, "cluster": "edge", "allowNamespaces": ["edge"]},
        )
        self.addCleanup(edge.discard)
        kube.create("secrets", "edge", "ca", stringData={"ca.crt": self.ca})
        objects.backed_service("edge", "web", "10.1.0.1")
        edge.apply()
        becomes(lambda: list(registry.instances("web-edge", "k8s-edge")), ["10.1.0.1"])


class WithoutAcls(unittest.TestCase):
    def test_servers_agents_and_the_sync_need_no_token(self):
        release = Release(
            "open",
            "privileged",
            acl={"enabled": False},
            server={"replicas": 1},
            agents={"enabled": True, "pod": {"nodeSelector": {kubelet.HOSTNAME: "node-e"}}},
            sync={"enabled": True, "cluster": "open", "allowNamespaces": ["open"]},
        )
        self.addCleanup(release.discard)
        objects.backed_service("open", "web", "10.1.0.1")
        release.apply()
        becomes(lambda: list(Registry(kubelet.NODES["node-e"]).instances("web-open", "k8s-open")), ["10.1.0.1"])
        host.output_of(release.execute("status"))
