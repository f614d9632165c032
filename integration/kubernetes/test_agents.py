"""Client agents in a DaemonSet, which are reached through host ports."""

import contextlib
import socket
import subprocess
import unittest
from pathlib import Path

from harness import container, host, kube, kubelet
from harness.registry import Registry, dig
from harness.release import Release
from harness.waiting import becomes, stays, until

# The nodes of one zone.
NODES = {name: kubelet.NODES[name] for name in ("node-a", "node-d")}


class Agents(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.agents = {"enabled": True, "pod": {"nodeSelector": {kubelet.ZONE: "zone-1"}}}
        cls.release = Release("agents", "privileged", server={"replicas": 1}, agents=cls.agents, xds={"enabled": True})
        cls.addClassCleanup(cls.release.discard)
        # The output ends with a newline.
        kube.create("secrets", "agents", "gossip", stringData={"key": host.run("tribune", "keygen")})
        cls.registry = cls.release.apply(gossip={"existingSecret": "gossip"}).registry()
        cls.agent = Registry(NODES["node-a"], cls.registry.token)

    def setUp(self):
        self.wait_for_agents()

    def wait_for_agents(self):
        def nodes():
            passing = {check["Node"] for check in self.registry.get("health/state/passing")}
            return {name: node["Address"] for name, node in self.registry.nodes().items() if name in passing & {*NODES}}

        becomes(lambda: [pod.ready for pod in self.release.pods("agent")], [True, True], timeout=60)
        becomes(nodes, NODES, timeout=60)

    def login_tokens(self):
        return [token for token in self.registry.get("acl/tokens") if token.get("AuthMethod") == "kubernetes"]

    def register(self, name):
        self.agent.put("agent/service/register", {"Name": name, "Port": 80})
        becomes(lambda: dig(NODES["node-d"], f"{name}.service.consul", "-p8600"), [NODES["node-a"]])

    def test_agents_log_in_and_get_a_certificate(self):
        tokens = self.login_tokens()
        templates = [[policy["TemplateName"] for policy in token["TemplatedPolicies"]] for token in tokens]
        self.assertEqual(templates, [["builtin/dns"]] * 2)
        self.assertFalse(any(token.get("Policies") for token in tokens))
        self.assertTrue(all(token["ExpirationTime"] for token in tokens))
        for pod in self.release.pods("agent"):
            self.assertEqual((pod.restarts, list(pod.volumes["ca"].files)), (0, ["ca.crt"]))
            self.assertIn("obtained an auto_encrypt certificate", pod.log())

    def test_an_agent_token_writes_only_its_own_node(self):
        tokens = {token["NodeIdentities"][0]["NodeName"]: token["AccessorID"] for token in self.login_tokens()}
        self.assertEqual({*tokens}, {*NODES})
        stolen = self.registry.using(self.registry.get(f"acl/token/{tokens['node-a']}")["SecretID"])
        for node in ("node-d", "database"):
            self.assertEqual(stolen.status("PUT", "catalog/register", {"Node": node, "Address": "192.0.2.1"}), 403)

    def test_host_ports_serve_http_dns_and_xds(self):
        self.register("web")
        self.assertEqual(dig(NODES["node-a"], "web.service.consul", "-p8600", "+tcp"), [NODES["node-a"]])
        for address in (NODES["node-a"], self.release.address()):
            socket.create_connection((address, 8504), timeout=5).close()

    def test_requests_without_a_token_do_not_use_the_login_token(self):
        anonymous = self.agent.using("")
        self.assertEqual(anonymous.get("catalog/nodes"), [])
        self.assertEqual(anonymous.status("PUT", "catalog/register", {"Node": "forged", "Address": "192.0.2.1"}), 403)

    def test_agents_log_in_again_when_their_token_is_deleted(self):
        for token in self.login_tokens():
            self.registry.call("DELETE", f"acl/token/{token['AccessorID']}")
        becomes(lambda: len(self.login_tokens()), 2, timeout=90)
        self.register("after-login")

    def test_a_killed_agent_is_replaced(self):
        self.register("before-replacement")
        [old] = (pod for pod in self.release.pods("agent") if pod.host_address == NODES["node-a"])
        node_id = self.registry.nodes()["node-a"]["ID"]
        kubelet.destroy(old)
        until("the pod to end", lambda: old.gone)
        self.wait_for_agents()
        self.register("after-replacement")
        self.assertIn("before-replacement", self.agent.get("agent/services"))
        self.assertEqual(self.registry.nodes()["node-a"]["ID"], node_id)

    def test_agents_keep_their_registrations_across_an_upgrade(self) -> None:
        self.register("kept")
        before = {pod.uid for pod in self.release.pods("agent")}
        self.release.apply(agents=self.agents | {"config": {"session_ttl_min": "5s"}})
        until("new pods", lambda: before.isdisjoint(pod.uid for pod in self.release.pods("agent")), timeout=90)
        self.wait_for_agents()
        self.assertIn("kept", self.agent.get("agent/services"))
        self.assertEqual(dig(NODES["node-d"], "kept.service.consul", "-p8600"), [NODES["node-a"]])

    def test_orphans_of_script_checks_are_reaped(self):
        # The image has neither a shell nor libraries.
        program = container.PROGRAMS / "forks"
        source = b"#include <unistd.h>\nint main(void) { return fork() < 0; }"
        subprocess.run(["cc", "-static", "-x", "c", "-o", program, "-"], input=source, check=True)
        self.addCleanup(program.unlink)
        check = {"name": "forks", "args": ["/bin/forks"], "interval": "1s"}
        self.release.apply(agents=self.agents | {"config": {"enable_local_script_checks": True, "checks": [check]}})
        becomes(lambda: self.agent.get("agent/checks")["forks"]["Status"], "passing")
        pids = [pod.container.pid() for pod in self.release.pods("agent")]
        stays(lambda: zombies_of(pids) <= len(pids), True, seconds=6)

    def test_agents_find_a_server_that_has_a_new_address(self):
        [old] = self.release.pods()
        kubelet.destroy(old)
        until("the pod to end", lambda: old.gone)
        self.release.wait_until_healthy(1)
        until("a write through an agent", lambda: self.agent.put("kv/key", 1))

    def test_agents_discard_the_data_of_a_deleted_datacenter(self) -> None:
        self.register("outdated")
        self.release.uninstall()
        kube.delete("persistentvolumeclaims", "agents", "data-tribune-server-0")
        for name in ("tribune-ca", "tribune-acl", "tribune-dns-token"):
            kube.delete("secrets", "agents", name)
        becomes(lambda: kube.items("persistentvolumeclaims", "agents"), [])
        type(self).registry = self.release.apply().registry()
        type(self).agent = self.agent.using(self.registry.token)
        self.wait_for_agents()
        self.assertEqual(self.agent.get("agent/services"), {})

    def test_disabling_agents_removes_their_binding_rules(self):
        self.assertEqual(len(self.registry.get("acl/binding-rules")), 2)
        self.release.apply(agents={"enabled": False})
        becomes(lambda: self.registry.get("acl/binding-rules"), [])


def zombies_of(parents):
    count = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, parent = stat.read_text().rpartition(")")[2].split()[:2]
            count += state == "Z" and int(parent) in parents
    return count
