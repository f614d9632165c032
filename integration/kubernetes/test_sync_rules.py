"""What the sync writes, and what it leaves alone, across restarts, outages and conflicts."""

import contextlib
import signal

from harness import control_plane, host, kube, objects
from harness.objects import endpoint, rule
from harness.sync import NODE, Process, SyncTest, active_pod, endpoints_of
from harness.waiting import becomes, stays, until

STABLE = {"10.3.0.1": 8080, "10.3.0.2": 8080}
ONLY_RULES = "-allow-namespace=rules"


class Rules(SyncTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        objects.backed_service(objects.namespace("rules"), "stable", *STABLE)
        becomes(lambda: set(cls.registry.instances("stable-rules", NODE)), set(STABLE))

    @contextlib.contextmanager
    def unchanged(self, node=NODE, service="stable-rules"):
        """Asserts that a service is not written during the block. Watchers wake up when the index changes."""

        def state():
            response, _ = self.registry.send("GET", f"health/service/{service}?consistent")
            instances = [each for each in self.registry.services(node) if each["Service"] == service]
            return response.getheader("X-Consul-Index"), instances

        before = state()
        yield
        self.assertEqual(state(), before)

    def converge(self, node=NODE):
        """Waits until the sync has processed a new change, and therefore everything before it."""
        name = f"marker-{len(kube.items('endpointslices', 'rules'))}"
        objects.backed_service("rules", name, "10.3.0.9")
        until(f"{name} on {node}", lambda: self.ports(f"{name}-rules", node), timeout=90)

    def test_nothing_is_written_in_steady_state_or_on_restart(self):
        # These have tags, metadata, weights and tagged addresses, which have to compare equal after a round trip.
        annotated = {"service-tags": "b,a", "service-meta-team": "x", "service-weight": "3"}
        objects.backed_service("rules", "annotated", "10.3.0.3", annotated=annotated)
        objects.service("rules", "alias", ports=[], type="ExternalName", externalName="db.example.com")
        self.converge()
        before = self.registry.get(f"catalog/node-services/{NODE}")
        for pod in self.release.pods("sync"):
            restarts = pod.restarts
            pod.container.signal(signal.SIGTERM)
            until("the restart", lambda: pod.restarts > restarts)
        active = endpoints_of(active_pod())
        becomes(lambda: active.metric("instances"), len(before["Services"]))
        # Longer than the interval at which the lease is renewed.
        stays(lambda: (active.metric("transactions_total"), active.metric("kubernetes_writes_total")), (0, 0), 12)
        self.assertEqual(self.registry.get(f"catalog/node-services/{NODE}"), before)

    def test_only_the_difference_is_written(self):
        objects.backed_service("rules", "partial", "10.3.1.1", "10.3.1.2")
        becomes(lambda: len(self.ports("partial-rules")), 2)
        before = self.registry.instances("partial-rules", NODE)
        objects.set_endpoints("rules", "partial", [endpoint("10.3.1.1"), endpoint("10.3.1.2", ready=False)])
        becomes(lambda: self.health("partial-rules")["10.3.1.2"], "not ready")
        after = self.registry.instances("partial-rules", NODE)
        self.assertEqual(after["10.3.1.1"], before["10.3.1.1"])
        self.assertEqual(after["10.3.1.2"]["Service"], before["10.3.1.2"]["Service"])

    def test_what_another_client_removes_is_restored_within_five_seconds(self):
        entry = self.registry.instances("stable-rules", NODE)["10.3.0.1"]
        for removal in ({"ServiceID": entry["Service"]["ID"]}, {"CheckID": entry["Checks"][0]["CheckID"]}, {}):
            with self.subTest(removal):
                self.registry.put("catalog/deregister", {"Node": NODE, **removal})
                becomes(lambda: self.health("stable-rules"), dict.fromkeys(STABLE, "passing"), timeout=5)
        becomes(lambda: self.registry.nodes()[NODE]["Meta"]["consul-lease-ttl"][:2], "1h", timeout=15)

    def test_instances_of_other_clients_are_left_alone(self):
        foreign = self.registry.register(NODE, "stable-rules", "10.3.9.1")
        self.addCleanup(self.registry.deregister, NODE, foreign)
        self.registry.register("elsewhere", "stable-rules", "10.3.9.2", Meta={"external-source": "kubernetes"})
        self.addCleanup(self.registry.deregister, "elsewhere")
        self.registry.register(NODE, "stable-rules", "10.3.9.3", Meta={"external-source": "kubernetes"})
        becomes(lambda: self.ports("stable-rules"), STABLE | {"10.3.9.1": 8080})
        self.assertEqual(self.ports("stable-rules", "elsewhere"), {"10.3.9.2": 8080})

    def test_the_token_of_the_sync_cannot_write_to_another_node(self):
        status, token = self.registry.login(kube.account_token("tribune", "tribune-sync"))
        self.assertEqual(status, 200, token)
        sync = self.registry.using(token["SecretID"])
        self.assertEqual(sync.status("PUT", "catalog/register", {"Node": "other", "Address": "192.0.2.1"}), 403)
        self.assertEqual(sync.status("PUT", "kv/other", 1), 403)

    def test_the_node_of_an_agent_or_of_another_cluster_is_rejected(self):
        other = {"external-source": "kubernetes", "external-k8s-cluster": "another-uid"}
        self.registry.put("catalog/register", {"Node": "k8s-taken", "Address": "127.0.0.1", "NodeMeta": other})
        self.addCleanup(self.registry.deregister, "k8s-taken")
        for node, reason in (("k8s-taken", "another-uid"), ("tribune-server-0", "serfHealth")):
            with self.subTest(node):
                before = self.registry.get(f"catalog/node-services/{node}")
                for flags in ([], ["-remove"]):
                    result = Process("taken", ONLY_RULES, f"-node={node}").run_once(*flags)
                    self.assertNotEqual(result.returncode, 0)
                    self.assertIn(reason, result.stderr)
                self.assertEqual(self.registry.get(f"catalog/node-services/{node}"), before)

    def test_a_node_of_consuls_sync_is_adopted_without_a_gap(self):
        source = {"external-source": "kubernetes"}
        self.registry.put("catalog/register", {"Node": "k8s-sync", "Address": "127.0.0.1", "NodeMeta": source})
        # More than one transaction holds.
        addresses = [f"10.3.2.{index}" for index in range(1, 151)]
        objects.backed_service("rules", "adopted", *addresses, clusterIP="None")
        self.addCleanup(kube.delete, "services", "rules", "adopted")
        meta = source | {"external-k8s-ns": "rules"}
        old = {self.registry.register("k8s-sync", "adopted-rules", each, Meta=meta) for each in addresses[::15]}

        self.start_sync("sync", ONLY_RULES)
        until("the old instances to go", lambda: old.isdisjoint(i["ID"] for i in self.registry.services("k8s-sync")))
        self.assertEqual(set(self.ports("adopted-rules", "k8s-sync")), set(addresses))
        changes = self.registry.history("node=k8s-sync&kind=instance&service=adopted-rules&limit=1000")
        indexes = {what: [each["Index"] for each in changes if each["What"] == what] for what in ("added", "removed")}
        self.assertLessEqual(max(indexes["added"]), min(indexes["removed"]))

    def test_nothing_is_deregistered_until_everything_is_listed(self):
        first = self.start_sync("partial", ONLY_RULES)
        objects.backed_service("rules", "obsolete", "10.3.0.8")
        self.converge(first.node)
        first.terminate()
        kube.delete("services", "rules", "obsolete")
        before = self.registry.services(first.node)

        resources = {"services", "endpointslices", "nodes"}
        token = objects.account("rules", "limited", rule("get", "namespaces"))
        kubeconfig = control_plane.write_kubeconfig("kubeconfig-limited", {"token": token})

        def allow(names):
            rules = [rule("get", "namespaces"), rule("list watch", " ".join(names))]
            kube.patch("clusterroles", None, "limited", rules=rules)

        sync = first
        for withheld in sorted(resources):
            sync.kill()
            allow(resources - {withheld})
            sync = self.start_sync("partial", ONLY_RULES, f"-kubeconfig={kubeconfig}")
            becomes(lambda: sync.status("/live"), 200)
            stays(lambda: (sync.status("/ready"), self.registry.services(sync.node)), (503, before), seconds=3)
        allow(resources)
        becomes(lambda: (sync.status("/ready"), self.ports("obsolete-rules", sync.node)), (200, {}), timeout=60)

    def test_the_sync_logs_in_again_when_its_token_is_deleted(self):
        restarts = [pod.restarts for pod in self.release.pods("sync")]
        for token in self.registry.get("acl/tokens?authmethod=kubernetes"):
            self.registry.call("DELETE", f"acl/token/{token['AccessorID']}")
        with self.unchanged():
            self.converge()
        pods = self.release.pods("sync")
        becomes(lambda: len(self.registry.get("acl/tokens?authmethod=kubernetes")), len(pods))

        def errors():
            return [endpoints_of(pod).metric("errors_total") for pod in pods]

        def errors_have_stopped():
            stays(errors, errors(), seconds=2)
            return True

        # The standby retries every second, so it is waiting for the lock again once its errors have stopped.
        until("both pods to recover", errors_have_stopped, timeout=30)
        self.assertEqual([pod.restarts for pod in self.release.pods("sync")], restarts)

    def test_the_standby_is_ready_and_takes_over_at_once_after_sigterm(self):
        active = active_pod()
        [standby] = (endpoints_of(pod) for pod in self.release.pods("sync") if pod is not active)
        written = standby.metric("transactions_total")
        self.converge()
        self.assertEqual((standby.status("/ready"), standby.metric("transactions_total")), (200, written))
        self.assertTrue(self.registry.get("kv/tribune/kubernetes/prod/.lock")[0]["Session"])
        with self.unchanged():
            kube.delete("pods", "tribune", active.name)
            # Less than the TTL of the session.
            becomes(lambda: standby.metric("active"), 1, timeout=8)
            self.converge()

    def test_a_watcher_sees_no_change_when_the_sync_is_killed(self):
        with self.unchanged():
            active_pod().container.kill()
            self.converge()

    def test_a_watcher_sees_no_change_when_the_api_server_is_killed(self):
        # More slices than one page of a list holds.
        for index in range(600):
            address = f"10.4.{index // 200}.{index % 200}"
            objects.endpoint_slice("rules", "paged", [endpoint(address)], suffix=f"-{index}")
        version = objects.service("rules", "paged", clusterIP="None")["metadata"]["resourceVersion"]
        self.addCleanup(kube.delete, "services", "rules", "paged")
        becomes(lambda: len(self.ports("paged-rules")), 600, timeout=60)
        objects.namespace("newer-than-every-service")
        restarts = [pod.restarts for pod in self.release.pods("sync")]
        token = kube.account_token("tribune", "tribune-sync")

        with self.unchanged(), self.unchanged(service="paged-rules"):
            with control_plane.api_server_killed():
                self.assertEqual(self.registry.login(token)[0], 500)
                stays(lambda: self.ports("stable-rules"), STABLE, seconds=5)
            # The watches cannot resume, so the sync has to list everything again.
            self.assertEqual(next(kube.watch(f"/api/v1/services?resourceVersion={version}"))["object"]["code"], 410)
            self.converge()
        self.assertEqual([pod.restarts for pod in self.release.pods("sync")], restarts)
        wait_for_controllers()


def wait_for_controllers():
    """Waits until the controllers and kube-proxy have reconnected, so that later tests do not depend on it."""
    objects.idle_pod(objects.namespace("reconnected"), "pod", {"app": "any"}, "10.3.0.7")
    objects.service("reconnected", "any", selector={"app": "any"})
    until("kube-proxy", lambda: "10.3.0.7" in host.run("nft", "list", "table", "ip", "kube-proxy"), 90, interval=1)
