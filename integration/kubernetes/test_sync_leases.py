"""The lease that removes the node of a sync that has stopped for good."""

import time

from harness import objects
from harness.sync import NODE, Process, SyncTest
from harness.waiting import becomes, stays, until

FLAGS = ("-allow-namespace=leases", "-lease=10s")


class Leases(SyncTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        objects.backed_service(objects.namespace("leases"), "web", "10.5.0.1")
        # Created here, so that its minute passes while the other tests run.
        cls.lease("neglected", "1h")
        cls.addClassCleanup(cls.registry.deregister, "neglected")

    @classmethod
    def lease(cls, node, ttl):
        cls.registry.register(node, "leased", "10.5.0.2")
        cls.registry.put(f"tribune/lease/{node}?ttl={ttl}")

    def leases(self):
        return {lease["Node"]: lease for lease in self.registry.get("tribune/leases")}

    def start_and_wait(self, cluster, *flags):
        sync = self.start_sync(cluster, *flags)
        becomes(lambda: self.names(sync.node), {"web-leases"})
        return sync

    def test_a_lease_requires_write_access_to_the_node(self):
        self.lease("guarded", "1h")
        self.addCleanup(self.registry.deregister, "guarded")
        for access, status in (("read", 403), ("write", 200)):
            client = self.registry.using(self.registry.new_token(access, f'node "guarded" {{ policy = "{access}" }}'))
            self.assertEqual(client.status("PUT", "tribune/lease/guarded?ttl=1h"), status)
            self.assertEqual(client.status("DELETE", "tribune/lease/guarded"), status)

    def test_renewal_keeps_the_node_without_a_write_and_release_keeps_it_too(self):
        sync = self.start_and_wait("renewed", *FLAGS)
        until("the lease", lambda: self.leases()[sync.node])
        self.lease("released", "10s")
        self.addCleanup(self.registry.deregister, "released")
        self.registry.call("DELETE", "tribune/lease/released")
        self.assertNotIn("released", self.leases())

        def nodes():
            return [self.registry.get(f"catalog/node-services/{node}") for node in (sync.node, "released")]

        # More than twice the TTL.
        stays(nodes, nodes(), seconds=23)
        self.assertLessEqual(self.leases()[NODE]["IdleSeconds"], 15)

    def test_sigterm_deregisters_nothing_and_expiry_everything(self):
        sync = self.start_and_wait("expiring", *FLAGS)
        until("the lease", lambda: self.leases()[sync.node])
        self.assertEqual(sync.terminate(), 0)
        stays(lambda: self.names(sync.node), {"web-leases"}, seconds=3)
        until("the node to expire", lambda: sync.node not in self.registry.nodes(), timeout=30)
        self.assertEqual(self.ports("web-leases", sync.node), {})
        changes = self.registry.history(f"node={sync.node}")
        self.assertIn(("node", "removed"), [(change["Kind"], change["What"]) for change in changes])
        self.assertIn(("Lease expired", "critical"), [(each.get("CheckName"), each.get("To")) for each in changes])

        sync.start()
        becomes(lambda: self.names(sync.node), {"web-leases"})

    def test_a_lease_can_be_disabled_and_remove_deregisters_everything(self):
        sync = self.start_and_wait("removed", "-allow-namespace=leases", "-lease=0s")
        self.assertNotIn(sync.node, self.leases())
        sync.terminate()
        result = Process("removed").run_once("-remove")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertNotIn(sync.node, self.registry.nodes())

    def test_status_reports_a_node_after_a_minute_without_renewal(self):
        def reported():
            return "neglected" in self.release.execute("status").stdout

        until("status to report the node", reported, timeout=75, interval=1)
        self.assertGreaterEqual(self.leases()["neglected"]["IdleSeconds"], 60)
        self.registry.put("tribune/lease/neglected?ttl=1h")
        becomes(reported, False)

    def test_a_new_leader_restarts_the_timer(self):
        self.lease("inherited", "10s")
        stays(lambda: "inherited" in self.registry.nodes(), True, seconds=6)
        address = self.registry.get("status/leader").removesuffix(":8300")
        [leader] = (pod for pod in self.release.pods() if pod.address == address)
        leader.container.kill()
        killed = time.monotonic()
        until("the node to expire", lambda: "inherited" not in self.registry.nodes())
        self.assertGreaterEqual(time.monotonic() - killed, 10)
        until("the server", lambda: leader.restarts and leader.ready)
