"""Two datacenters that federate by invitation, and two that have certificates from one CA."""

import base64
import tempfile
import unittest
from pathlib import Path

from harness import host, kube, kubelet
from harness.registry import Registry, dig
from harness.release import Release
from harness.waiting import becomes, no_failures, stays, until

LOAD_BALANCER = "198.51.100.1"


class Federation(unittest.TestCase):
    """The servers share one WAN address each: a load balancer's for dc1, and a hostname for dc2."""

    @classmethod
    def setUpClass(cls):
        cls.dc1 = Release("dc1")
        cls.addClassCleanup(cls.dc1.discard)
        cls.dc1.apply().apply(wait=False, wan={"enabled": True})

        def running():
            return [pod.container and pod.container.spec["name"] for pod in cls.dc1.pods()]

        # The first pod that the upgrade replaces waits for the load balancer.
        becomes(running, ["tribune", "tribune", "init"])
        stays(running, ["tribune", "tribune", "init"], seconds=2)
        kube.set_status("services", "dc1", "tribune-wan", loadBalancer={"ingress": [{"ip": LOAD_BALANCER}]})
        cls.dc1.apply().wait_until_healthy(3)

        wan = {
            "enabled": True,
            "address": "tribune-wan.dc2.svc.cluster.local",
            "invitationSecret": "invitation",
            "service": {"type": "ClusterIP"},
        }
        cls.dc2 = Release("dc2", "privileged", datacenter="dc2", primaryDatacenter="dc1", wan=wan)
        cls.addClassCleanup(cls.dc2.discard)
        cls.dc2.apply(wait=False)
        until("the init container to fail", lambda: cls.dc2.pods()[0].init_failures)
        cls.error = cls.dc2.pods()[0].log("init").strip().splitlines()[-1]
        cls.secrets_after_error = kube.items("secrets", "dc2", "!owner")

        cls.invitation = host.output_of(cls.dc1.execute("invite", "-datacenter=dc2"))
        kube.create("secrets", "dc2", "invitation", stringData={"invitation": cls.invitation})
        cls.dc2.apply()
        cls.first = cls.dc1.registry()
        cls.second = cls.dc2.client(cls.first.token)
        until("requests in both directions", cls.request_across, timeout=90)

    @classmethod
    def request_across(cls):
        return cls.first.put("kv/from-dc1?dc=dc2", 1) and cls.second.put("kv/from-dc2?dc=dc1", 2)

    def test_a_new_secondary_requires_its_invitation(self):
        self.assertIn("Secret invitation is missing", self.error)
        self.assertIn("tribune invite -datacenter=dc2", self.error)
        self.assertEqual(self.secrets_after_error, [])

    def test_the_invitation_has_only_the_address_of_the_load_balancer(self):
        # Pod addresses would work here too, but not between two clusters.
        body = base64.urlsafe_b64decode(self.invitation.strip().removeprefix("tribune-invite-") + "==")
        self.assertEqual(body[40:-4].decode().splitlines()[5:], [f"{LOAD_BALANCER}:8302"])

    def test_the_datacenters_share_no_secret(self):
        for name in ("tribune-ca", "tribune-gossip", "tribune-acl", "tribune-dns-token"):
            self.assertFalse({*self.dc1.secret(name).values()} & {*self.dc2.secret(name).values()}, name)

    def test_the_management_token_of_a_secondary_is_local(self):
        local = self.dc2.registry()
        until("the local management token", lambda: local.put("kv/local", 1))
        self.assertTrue(local.get("acl/token/self")["Local"])
        self.assertEqual(local.status("PUT", "kv/local?dc=dc1", 1), 403)
        self.assertEqual(self.first.using(local.token).status("PUT", "kv/local", 1), 403)
        self.dc2.wait_until_healthy(3)

    def test_all_servers_of_a_datacenter_advertise_one_address(self):
        expected = {
            f"tribune-server-{index}.{datacenter}": (address, 1)
            for datacenter, address in (("dc1", LOAD_BALANCER), ("dc2", self.dc2.address("tribune-wan")))
            for index in range(3)
        }

        def members():
            return {each["Name"]: (each["Addr"], each["Status"]) for each in self.first.get("agent/members?wan=1")}

        becomes(members, expected)

    def test_dns_resolves_services_of_the_other_datacenter(self):
        self.first.register("db1", "db", "192.0.2.11")
        self.second.register("db2", "db", "192.0.2.12")
        becomes(lambda: dig(self.dc1.address("tribune-dns"), "db.service.dc2.consul"), ["192.0.2.12"])
        becomes(lambda: dig(self.dc2.address("tribune-dns"), "db.service.dc1.consul"), ["192.0.2.11"])

    def test_no_server_behind_a_shared_address_is_suspected(self):
        def suspicions():
            lines = (line for pod in self.dc1.pods() + self.dc2.pods() for line in pod.log().splitlines())
            return [line for line in lines if "suspected" in line]

        stays(suspicions, suspicions(), seconds=20)

    def test_no_request_fails_while_a_datacenter_restarts_without_the_invitation(self):
        kube.delete("secrets", "dc2", "invitation")
        for release in (self.dc2, self.dc1):
            with no_failures(f"?dc= while {release.namespace} restarts", self.request_across):
                release.restart_servers()
        self.dc1.wait_until_healthy(3)

    def test_the_sync_logs_in_to_a_secondary(self):
        self.dc2.apply(sync={"enabled": True, "cluster": "second", "allowNamespaces": ["dc2"]})
        becomes(lambda: len(self.first.get("health/service/tribune-dns-dc2?dc=dc2&passing")), 3, timeout=60)

    def test_an_agent_of_a_secondary_resolves_services_of_the_primary(self):
        self.first.register("cache1", "cache", "192.0.2.13")
        self.dc2.apply(agents={"enabled": True, "pod": {"nodeSelector": {kubelet.HOSTNAME: "node-e"}}})
        becomes(lambda: dig(kubelet.NODES["node-e"], "cache.service.dc1.consul", "-p8600"), ["192.0.2.13"], timeout=60)

    def test_a_server_is_added_without_the_invitation(self):
        if kube.get("secrets", "dc2", "invitation"):
            kube.delete("secrets", "dc2", "invitation")
        self.dc2.apply(server=self.dc2.values.get("server", {}) | {"replicas": 5})

        def servers():
            return [each["Status"] for each in self.first.get("agent/members?wan=1") if each["Name"].endswith(".dc2")]

        becomes(servers, [1] * 5, timeout=60)

    def test_servers_follow_a_hostname_to_its_new_address(self):
        spec = kube.delete("services", "dc2", "tribune-wan")["spec"]
        spec = {"selector": spec["selector"], "ports": spec["ports"], "clusterIP": "10.96.0.82"}
        kube.create("services", "dc2", "tribune-wan", spec=spec)

        def addresses():
            return {each["Addr"] for each in self.first.get("agent/members?wan=1") if each["Name"].endswith(".dc2")}

        becomes(addresses, {"10.96.0.82"}, timeout=60)
        until("requests in both directions", self.request_across)


class SharedCa(unittest.TestCase):
    def install(self, directory, datacenter, **wan):
        namespace = f"shared-ca-{datacenter}"
        address = f"tribune-wan.{namespace}.svc.cluster.local"
        wan |= {"enabled": True, "address": address, "service": {"type": "ClusterIP"}}
        values = {"server": {"replicas": 1}, "tls": {"existingSecret": "certificate"}, "wan": wan}
        release = Release(namespace, datacenter=datacenter, primaryDatacenter="dc1", **values)
        self.addCleanup(release.discard)
        host.run("tribune", "tls", "cert", "create", "-server", f"-dc={datacenter}", cwd=directory)
        server = f"{datacenter}-server-consul-0"
        files = {"ca.crt": "consul-agent-ca.pem", "tls.crt": f"{server}.pem", "tls.key": f"{server}-key.pem"}
        data = {key: (directory / name).read_text() for key, name in files.items()}
        kube.create("secrets", namespace, "certificate", stringData=data)
        return release.apply()

    def test_a_secondary_joins_by_address_and_is_admitted(self):
        directory = Path(tempfile.mkdtemp(dir=host.STATE))
        host.run("tribune", "tls", "ca", "create", cwd=directory)
        dc1 = self.install(directory, "dc1")
        dc2 = self.install(directory, "dc2", join=[dc1.address("tribune-wan")])
        host.output_of(dc1.execute("federation", "add", "dc2"))
        dc1.registry().register("db1", "db", "192.0.2.11")
        becomes(lambda: dig(dc2.address("tribune-dns"), "db.service.dc1.consul"), ["192.0.2.11"], timeout=90)
        until("the local management token", lambda: dc2.registry().put("kv/local", 1))
