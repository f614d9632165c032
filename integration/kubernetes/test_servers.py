"""The servers of a release with default values, through upgrades, failures and scaling."""

import json
import os
import socket
import ssl
import unittest

from harness import host, kube, kubelet, network
from harness.registry import Registry, dig
from harness.release import Release
from harness.waiting import becomes, no_failures, stays, until

SECRETS = ("tribune-ca", "tribune-gossip", "tribune-acl", "tribune-dns-token")


class Servers(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.release = Release("servers", dns={"clusterIP": "10.96.0.53"})
        cls.addClassCleanup(cls.release.discard)
        registry = cls.release.apply().registry()
        cls.secrets = {name: cls.release.secret(name) for name in SECRETS}
        until("the management token", lambda: registry.put("kv/kept", "value"))
        registry.put("catalog/register", {"Node": "db1", "Address": "192.0.2.1", "Service": {"Service": "db"}})

    def setUp(self):
        self.release.wait_until_healthy(3)
        self.registry = self.release.registry()

    def assert_keys_and_data_are_kept(self, servers=3):
        self.release.wait_until_healthy(servers)
        self.assertEqual({name: self.release.secret(name) for name in SECRETS}, self.secrets)
        for pod in self.release.pods():
            becomes(lambda: Registry(pod.address, self.registry.token).get("kv/kept?raw&stale"), "value")
        addresses = sorted(pod.address for pod in self.release.pods())
        becomes(lambda: dig("10.96.0.53", "consul.service.consul", "+tcp"), addresses)

    def destroy_all(self, next_addresses=()):
        pods = self.release.pods()
        with kubelet.nothing_starts():
            for pod in pods:
                kubelet.destroy(pod)
            until("the pods to end", lambda: all(pod.gone for pod in pods))
            for pod, address in zip(pods, next_addresses):
                network.reserved[pod.namespace, pod.name] = address

    def test_servers_start_at_the_first_attempt_on_separate_nodes(self):
        pods = self.release.pods()
        self.assertEqual([(pod.init_failures, pod.restarts) for pod in pods], [(0, 0)] * 3)
        self.assertEqual(len({pod.host_address for pod in pods}), 3)

    def test_only_probes_and_dns_work_without_a_token(self):
        anonymous = self.registry.using("")
        self.assertEqual(anonymous.status("PUT", "kv/denied", 1), 403)
        self.assertEqual(anonymous.status("GET", "tribune/live"), 200)
        self.assertEqual(anonymous.send("GET", "tribune/ready")[1].strip(), "ready")
        for transport in ("+notcp", "+tcp"):
            becomes(lambda: dig("10.96.0.53", "db.service.consul", transport), ["192.0.2.1"])

    def test_servers_update_their_nodes_without_an_agent_token(self):
        for pod in self.release.pods():
            until("the node's addresses", lambda: self.registry.nodes()[pod.name]["TaggedAddresses"])
            self.assertNotIn("blocked by ACLs", pod.log())

    def test_https_is_valid_for_the_names_of_the_service(self):
        context = ssl.create_default_context(cadata=self.secrets["tribune-ca"]["ca.crt"])
        for name in ("tribune", "tribune.servers.svc", "tribune.servers.svc.cluster.local", "server.dc1.consul"):
            with socket.create_connection((self.registry.address, 8501), timeout=5) as connection:
                context.wrap_socket(connection, server_hostname=name).close()

    def test_the_service_has_no_unencrypted_port(self) -> None:
        ports = kube.get("services", "servers", "tribune")["spec"]["ports"]
        self.assertEqual([port["port"] for port in ports], [8501])

    def test_names_of_the_service_are_accepted_from_a_sidecar(self):
        def status(name):
            script = (
                "import http.client; c = http.client.HTTPConnection('127.0.0.1', 8500);"
                f"c.request('GET', '/v1/status/leader', headers={{'Host': '{name}'}}); print(c.getresponse().status)"
            )
            return int(host.run("ip", "netns", "exec", self.release.pods()[0].uid, "python3", "-c", script))

        self.assertEqual(status("tribune.servers.svc:8500"), 200)
        self.assertEqual(status("other.example.com"), 403)

    def test_secrets_appear_in_no_manifest_or_log(self):
        texts = [json.dumps(kube.items(resource, "servers")) for resource in ("pods", "configmaps")]
        texts += [pod.log(container) for pod in self.release.pods() for container in ("init", "tribune")]
        for name, key in (("tribune-gossip", "key"), ("tribune-acl", "token"), ("tribune-dns-token", "token")):
            self.assertFalse(any(self.secrets[name][key] in text for text in texts), name)

    def test_the_stub_domain_in_the_notes_works_in_coredns(self):
        notes = self.release.helm("get", "notes", "tribune")
        block = notes[notes.index("consul:53 {") :].partition("}")[0] + "bind 127.0.0.53\n}\n"
        (host.STATE / "Corefile.stub").write_text(block)
        coredns = host.spawn("coredns-stub", "coredns", "-conf", "Corefile.stub")
        self.addCleanup(coredns.wait)
        self.addCleanup(coredns.kill)
        becomes(lambda: dig("127.0.0.53", "db.service.consul"), ["192.0.2.1"])

    def test_a_reloadable_key_takes_effect_without_a_restart(self):
        before = [(pod.uid, pod.restarts) for pod in self.release.pods()]
        self.release.apply(server={"config": {"node_meta": {"rack": "r1"}}})
        for pod in self.release.pods():
            becomes(lambda: Registry(pod.address, self.registry.token).get("agent/self")["Meta"]["rack"], "r1", 10)
        self.assertEqual([(pod.uid, pod.restarts) for pod in self.release.pods()], before)

    def test_no_request_fails_during_a_rolling_restart(self):
        def write_and_read():
            self.registry.put("kv/rolling", 1)
            self.registry.get("health/service/db")

        before = {pod.uid for pod in self.release.pods()}
        with no_failures("rolling restart", write_and_read):
            self.release.apply(server={"config": {"session_ttl_min": "5s"}})
        self.assertTrue(before.isdisjoint(pod.uid for pod in self.release.pods()))
        self.assert_keys_and_data_are_kept()

    def test_dns_works_through_the_service_without_a_leader(self):
        survivor, *others = self.release.pods()
        with kubelet.nothing_starts():
            for pod in others:
                pod.container.kill()
            becomes(lambda: Registry(survivor.address).get("status/leader"), "")
            # Several in a row, so that the Service has dropped the other pods.
            becomes(lambda: [dig("10.96.0.53", "db.service.consul") for _ in range(9)], [["192.0.2.1"]] * 9)
            # Longer than the readiness probe takes to fail.
            stays(lambda: (survivor.ready, dig("10.96.0.53", "db.service.consul")), (True, ["192.0.2.1"]), 8)
            self.assertEqual(self.registry.get("kv/kept?raw&stale"), "value")

    def test_the_budget_allows_one_eviction_at_a_time(self):
        def evict(name):
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
            return kube.request("POST", kube.path("pods", "servers", f"{name}/eviction"), eviction)

        first = self.release.pods()[0]
        until("an eviction", lambda: evict(first.name))
        with self.assertRaisesRegex(kube.Error, "^429"):
            evict("tribune-server-1")
        until("the pod to end", lambda: first.gone)

    def test_servers_recover_when_all_get_new_addresses(self):
        self.destroy_all()
        self.assert_keys_and_data_are_kept()

    def test_servers_recover_when_all_swap_addresses(self):
        first, second, third = (pod.address for pod in self.release.pods())
        self.destroy_all([second, third, first])
        self.assert_keys_and_data_are_kept()
        self.assertEqual([pod.address for pod in self.release.pods()], [second, third, first])

    def test_a_server_recovers_from_the_loss_of_its_volume(self):
        lost = self.release.pods()[1]
        kube.delete("persistentvolumeclaims", "servers", f"data-{lost.name}")
        kubelet.destroy(lost)
        until("the pod to end", lambda: lost.gone)
        self.assert_keys_and_data_are_kept()
        self.assertNotEqual(self.release.pods()[1].volumes["data"].directory, lost.volumes["data"].directory)

    def test_scaling_to_five_and_back_leaves_no_problem(self):
        before, server = [pod.uid for pod in self.release.pods()], self.release.values.get("server", {})
        for replicas in (5, 3):
            self.release.apply(server=server | {"replicas": replicas})
            self.assert_keys_and_data_are_kept(replicas)
        self.assertEqual([pod.uid for pod in self.release.pods()], before)

    def test_keys_and_data_survive_a_reinstall(self):
        self.release.uninstall()
        self.release.apply()
        self.assert_keys_and_data_are_kept()

    def test_a_missing_secret_is_never_replaced_for_existing_data(self):
        kube.delete("secrets", "servers", "tribune-gossip")
        self.destroy_all()
        becomes(lambda: [pod.init_failures > 0 for pod in self.release.pods()], [True] * 3)
        self.assertIn("tribune-gossip", self.release.pods()[0].log("init").strip().splitlines()[-1])
        self.assertIsNone(kube.get("secrets", "servers", "tribune-gossip"))

        # A server with an empty volume generates a new one, which the others reject.
        first, *others = self.release.pods()
        for name in set(SECRETS) - {"tribune-gossip"}:
            kube.patch("secrets", "servers", name, metadata={"annotations": {"tribune/generated": None}})
        for pod in others:
            os.utime(pod.volumes["data"].directory / "node-id", (0, 0))
        kube.delete("persistentvolumeclaims", "servers", f"data-{first.name}")
        kubelet.destroy(first)
        for pod in others:
            until("the rejection", lambda: "tribune-gossip was generated after" in pod.log("init"), timeout=60)

        kube.delete("secrets", "servers", "tribune-gossip")
        kube.create("secrets", "servers", "tribune-gossip", stringData=self.secrets["tribune-gossip"])
        kube.delete("persistentvolumeclaims", "servers", f"data-{first.name}")
        kubelet.destroy(self.release.pods()[0])
        self.assert_keys_and_data_are_kept()
