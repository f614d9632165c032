"""Two datacenters whose servers share one WAN address each: a load balancer's for dc1, and a hostname for dc2."""

import unittest

from harness import host, kube
from harness.registry import Registry, dig
from harness.release import Release
from harness.waiting import becomes, no_failures, stays, until

LOAD_BALANCER = "198.51.100.1"


class Federation(unittest.TestCase):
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
            "join": [LOAD_BALANCER],
            "service": {"type": "ClusterIP"},
        }
        cls.dc2 = Release("dc2", datacenter="dc2", primaryDatacenter="dc1", wan=wan)
        cls.addClassCleanup(cls.dc2.discard)
        cls.dc2.apply(wait=False)
        until("the init container to fail", lambda: cls.dc2.pods()[0].init_failures)
        cls.error = cls.dc2.pods()[0].log("init").strip().splitlines()[-1]
        cls.dc2.uninstall()
        if kube.get("secrets", "dc2", "tribune-dns-token"):
            kube.delete("secrets", "dc2", "tribune-dns-token")

        for name in ("tribune-ca", "tribune-dns-token"):
            kube.create("secrets", "dc2", name, stringData=cls.dc1.secret(name))
        cls.dc2.apply()
        host.output_of(cls.dc1.execute("acl", "datacenter", "admit", "dc2"))
        cls.first = cls.dc1.registry()
        cls.second = Registry(cls.dc2.address(), cls.first.token)
        until("requests in both directions", cls.request_across, timeout=90)

    @classmethod
    def request_across(cls):
        return cls.first.put("kv/from-dc1?dc=dc2", 1) and cls.second.put("kv/from-dc2?dc=dc1", 2)

    def test_a_secondary_requires_the_ca_and_has_no_management_token(self):
        self.assertRegex(self.error, "(?i)copy")
        self.assertIn("tribune-ca", self.error)
        self.assertIsNone(kube.get("secrets", "dc2", "tribune-acl"))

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

    def test_no_request_fails_while_a_datacenter_restarts(self):
        for release in (self.dc2, self.dc1):
            with no_failures(f"?dc= while {release.namespace} restarts", self.request_across):
                release.restart_servers()
        self.dc1.wait_until_healthy(3)

    def test_the_sync_logs_in_to_a_secondary(self):
        self.dc2.apply(sync={"enabled": True, "cluster": "second", "allowNamespaces": ["dc2"]})
        becomes(lambda: len(self.first.get("health/service/tribune-dns-dc2?dc=dc2&passing")), 3, timeout=60)

    def test_servers_follow_a_hostname_to_its_new_address(self):
        spec = kube.delete("services", "dc2", "tribune-wan")["spec"]
        spec = {"selector": spec["selector"], "ports": spec["ports"], "clusterIP": "10.96.0.82"}
        kube.create("services", "dc2", "tribune-wan", spec=spec)

        def addresses():
            return {each["Addr"] for each in self.first.get("agent/members?wan=1") if each["Name"].endswith(".dc2")}

        becomes(addresses, {"10.96.0.82"}, timeout=60)
        until("requests in both directions", self.request_across)
