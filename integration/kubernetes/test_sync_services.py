"""The Services and EndpointSlices that the sync creates for the services of the registry."""

import contextlib
import select
import socket

from harness import host, kube, kubelet, objects
from harness.registry import Registry, dig
from harness.sync import NODE, SyncTest, active_pod, endpoints_of
from harness.waiting import becomes, stays, until


def service(name, namespace="imported"):
    return kube.get("services", namespace, name)


def slices(name, namespace="imported"):
    return kube.items("endpointslices", namespace, f"kubernetes.io/service-name={name}")


def endpoints(name, namespace="imported"):
    return {each["addresses"][0]: each for part in slices(name, namespace) for each in part.get("endpoints") or []}


def readiness(name, namespace="imported"):
    return {address: each["conditions"]["ready"] for address, each in endpoints(name, namespace).items()}


def ports(manifest):
    return {port["name"]: port["port"] for port in manifest["ports"]}


def named_ports(**numbers):
    return [{"Name": name, "Port": port, "Default": index == 0} for index, (name, port) in enumerate(numbers.items())]


class Services(SyncTest):
    def register(self, *arguments, **fields):
        return self.registry.register("vm", *arguments, **fields)

    def converge(self):
        """Waits until the sync has processed a new change, and therefore everything before it."""
        name = f"zz-marker-{len(kube.items('services', 'imported'))}"
        self.register(name, "10.9.0.1")
        until(name, lambda: readiness(name))

    def test_the_cluster_ip_balances_over_the_healthy_instances(self):
        with contextlib.ExitStack() as stack:
            addresses = list(kubelet.NODES.values())[:3]
            listeners = [stack.enter_context(socket.create_server((each, 7000), backlog=1000)) for each in addresses]
            for address, status in zip(addresses, ("passing", "warning", "critical")):
                self.register("billing", address, 7000, status)
            becomes(lambda: readiness("billing"), dict(zip(addresses, (True, True, False))))
            created = service("billing")
            cluster_ip = created["spec"]["clusterIP"]
            becomes(lambda: dig(host.ADDRESS, "billing.imported.svc.cluster.local"), [cluster_ip])

            def reached():
                found = set()
                for _ in range(30):
                    with socket.create_connection((cluster_ip, 7000), timeout=2):
                        for listener in select.select(listeners, [], [], 2)[0]:
                            listener.accept()[0].close()
                            found.add(listener.getsockname()[0])
                return found

            becomes(reached, set(addresses[:2]))
        self.assertEqual(created["metadata"]["labels"]["app.kubernetes.io/managed-by"], "tribune-sync")
        self.assertNotIn("selector", created["spec"])
        [part] = slices("billing")
        self.assertEqual(part["metadata"]["labels"]["endpointslice.kubernetes.io/managed-by"], "tribune")
        self.assertEqual([owner["uid"] for owner in part["metadata"]["ownerReferences"]], [created["metadata"]["uid"]])

    def test_readiness_follows_the_checks_of_the_instance_and_its_node(self):
        self.registry.register("flaky", "checked", "10.9.0.1", status="passing")
        becomes(lambda: readiness("checked"), {"10.9.0.1": True})
        check = {"CheckID": "disk", "Name": "disk", "Status": "critical"}
        self.registry.put("catalog/register", {"Node": "flaky", "Address": "192.0.2.1", "Check": check})
        becomes(lambda: readiness("checked"), {"10.9.0.1": False})

    def test_names_are_made_valid(self):
        for name, expected in {"My_App.v2": "my-app-v2", "3scale": "s-3scale", "x" * 70: "x" * 63}.items():
            with self.subTest(name):
                self.register(name, "10.9.0.1")
                becomes(lambda: readiness(expected), {"10.9.0.1": True}, timeout=15)

    def test_the_first_of_two_colliding_names_wins(self):
        self.register("same_name", "10.9.0.2")
        becomes(lambda: list(endpoints("same-name")), ["10.9.0.2"])
        self.register("same-name", "10.9.0.1")
        becomes(lambda: list(endpoints("same-name")), ["10.9.0.1"])

    def test_the_service_port_is_the_lowest_at_creation_and_never_changes(self):
        self.converge()
        instances = [
            {"ID": f"lowest-{port}", "Service": "lowest", "Address": address, "Port": port}
            for address, port in (("10.9.0.1", 8082), ("10.9.0.2", 8081))
        ]
        self.registry.put("txn", [{"Service": {"Verb": "set", "Node": "vm", "Service": each}} for each in instances])
        self.assertEqual(ports(until("the Service", lambda: service("lowest"))["spec"]), {"default": 8081})
        self.register("lowest", "10.9.0.3", 8080)
        self.registry.deregister("vm", "lowest-8081")
        becomes(lambda: sorted(ports(part)["default"] for part in slices("lowest")), [8080, 8082])
        self.assertEqual(ports(service("lowest")["spec"]), {"default": 8081})

    def test_metadata_sets_the_port_and_the_protocol(self):
        self.register("described", "10.9.0.1", 31000, Meta={"k8s-port": "80", "protocol": "grpc"})
        [port] = until("the Service", lambda: service("described"))["spec"]["ports"]
        self.assertEqual((port["port"], port["appProtocol"]), (80, "grpc"))
        becomes(lambda: [ports(part) for part in slices("described")], [{"default": 31000}])

    def test_named_ports_become_ports_of_the_service(self):
        self.register("multi", "10.9.0.1", 0, Ports=named_ports(http=8080, admin=9090))
        becomes(lambda: [ports(part) for part in slices("multi")], [{"http": 8080, "admin": 9090}])
        self.assertEqual(ports(service("multi")["spec"]), {"http": 8080, "admin": 9090})

    def test_there_is_one_slice_per_family_port_set_and_hundred_endpoints(self):
        for index in range(130):
            self.register("wide", f"10.9.1.{index + 1}")
        self.register("wide", "10.9.2.1", 8081)
        self.register("wide", "fd00::1")
        becomes(lambda: len(endpoints("wide")), 132)
        found = sorted((each["addressType"], ports(each)["default"], len(each["endpoints"])) for each in slices("wide"))
        self.assertEqual([shape[:2] for shape in found], [("IPv4", 8080)] * 2 + [("IPv4", 8081), ("IPv6", 8080)])
        self.assertLessEqual(max(shape[2] for shape in found), 100)

    def test_the_zone_comes_from_the_instance_and_then_from_its_node(self):
        self.registry.put("catalog/register", {"Node": "zoned", "Address": "192.0.2.1", "NodeMeta": {"zone": "node"}})
        self.registry.register("zoned", "zones", "10.9.0.1", Locality={"Zone": "locality"}, Meta={"zone": "meta"})
        self.registry.register("zoned", "zones", "10.9.0.2", Meta={"zone": "meta"})
        self.registry.register("zoned", "zones", "10.9.0.3", Meta={"external-k8s-topology-zone": "synced"})
        self.registry.register("zoned", "zones", "")
        expected = {"10.9.0.1": "locality", "10.9.0.2": "meta", "10.9.0.3": "synced", "192.0.2.1": "node"}
        becomes(lambda: {address: each.get("zone") for address, each in endpoints("zones").items()}, expected)

    def test_addresses_that_a_slice_cannot_hold_are_left_out(self):
        for address in ("db.example.com", "127.0.0.1", "169.254.0.1", "224.0.0.1", "::1", "fe80::1", "10.9.0.1"):
            self.register("mixed", address)
        self.converge()
        becomes(lambda: list(endpoints("mixed")), ["10.9.0.1"])

    def test_nothing_returns_to_where_it_came_from(self):
        objects.backed_service(objects.namespace("origin"), "native", "10.9.0.1")
        objects.backed_service("origin", "hybrid", "10.9.0.1")
        until("the instances", lambda: self.ports("native-origin") and self.ports("hybrid-origin"))
        self.register("hybrid-origin", "10.9.0.2")
        other = {"external-source": "kubernetes", "external-k8s-cluster": "another-uid"}
        self.registry.put("catalog/register", {"Node": "k8s-far", "Address": "127.0.0.1", "NodeMeta": other})
        self.registry.register("k8s-far", "hybrid-origin", "10.9.0.3", Meta={"external-source": "kubernetes"})
        becomes(lambda: sorted(endpoints("hybrid-origin")), ["10.9.0.2", "10.9.0.3"])
        self.converge()
        self.assertEqual((service("native-origin"), service("consul")), (None, None))

        objects.backed_service("origin", "later", "10.9.0.1")
        until("a later instance", lambda: self.ports("later-origin"))
        self.assertEqual([name for name in self.names(NODE) if name.endswith("-imported")], [])

    def test_objects_without_the_label_are_never_modified(self):
        before = objects.service("imported", "handmade", {"service-sync": "false"})
        self.register("handmade", "10.9.0.1")
        extra = objects.endpoint_slice("imported", "extended", [objects.endpoint("10.9.0.7")], suffix="-by-hand")
        self.register("extended", "10.9.0.1")
        becomes(lambda: sorted(endpoints("extended")), ["10.9.0.1", "10.9.0.7"])
        self.converge()
        self.assertEqual((service("handmade"), slices("handmade")), (before, []))
        self.assertEqual(kube.get("endpointslices", "imported", "extended-by-hand"), extra)

    def test_deleted_and_edited_objects_are_restored(self):
        self.register("restored", "10.9.0.1")
        [part] = until("the slice", lambda: slices("restored"))
        objects.set_endpoints("imported", part["metadata"]["name"], [objects.endpoint("10.9.0.8")])
        becomes(lambda: list(endpoints("restored")), ["10.9.0.1"])
        deleted = kube.delete("services", "imported", "restored")["metadata"]["uid"]
        recreated = until("a new Service", lambda: service("restored"))["metadata"]["uid"]
        self.assertNotEqual(recreated, deleted)
        becomes(lambda: [each["metadata"]["ownerReferences"][0]["uid"] for each in slices("restored")], [recreated])

    def test_nothing_is_written_in_steady_state_or_after_a_takeover(self):
        self.register("steady", "10.9.0.1", 0, Ports=named_ports(http=8080, admin=9090), Meta={"protocol": "http"})
        self.converge()
        active = active_pod()
        [standby] = (endpoints_of(pod) for pod in self.release.pods("sync") if pod is not active)
        written = standby.metric("kubernetes_writes_total")
        kube.delete("pods", "tribune", active.name)
        becomes(lambda: standby.metric("active"), 1)
        stays(lambda: standby.metric("kubernetes_writes_total"), written, seconds=4)


class Options(SyncTest):
    """Each test runs a sync with its own target namespace."""

    def import_into(self, namespace, *flags, **options):
        target = f"-to-namespace={objects.namespace(namespace)}"
        only_tagged = f'-to-filter="{namespace}" in Service.Tags'
        return self.start_sync(namespace, "-default-sync=false", target, only_tagged, *flags, **options)

    def register(self, namespace, name, address="10.9.0.1"):
        return self.registry.register("vm", name, address, Tags=[namespace])

    def imported(self, namespace):
        names = (each["metadata"]["name"] for each in kube.items("services", namespace))
        return {name: readiness(name, namespace) for name in names}

    def test_the_filter_selects_instances(self):
        self.register("filtered", "selected")
        self.register("other", "selected", "10.9.0.2")
        self.register("other", "rejected")
        self.import_into("filtered")
        becomes(lambda: self.imported("filtered"), {"selected": {"10.9.0.1": True}})

    def test_external_names_point_into_the_domain(self):
        self.register("aliases", "ledger")
        self.import_into("aliases", "-to-type=ExternalName")
        spec = until("the Service", lambda: service("ledger", "aliases"))["spec"]
        self.assertEqual((spec["type"], spec["externalName"].rstrip(".")), ("ExternalName", "ledger.service.consul"))
        self.assertEqual(slices("ledger", "aliases"), [])

    def test_a_service_without_instances_keeps_its_cluster_ip_for_the_grace_period(self):
        instance = self.register("grace", "brief")
        self.import_into("grace", "-to-grace=6s")
        until("the endpoints", lambda: endpoints("brief", "grace"))
        cluster_ip = service("brief", "grace")["spec"]["clusterIP"]
        self.registry.deregister("vm", instance)
        becomes(lambda: endpoints("brief", "grace"), {})
        stays(lambda: service("brief", "grace")["spec"]["clusterIP"], cluster_ip, seconds=3)
        becomes(lambda: (service("brief", "grace"), slices("brief", "grace")), (None, []))

    def test_nothing_is_deleted_after_a_filtered_response(self):
        rules = """node_prefix "" { policy = "write" } session_prefix "" { policy = "write" }
            key_prefix "" { policy = "write" } service_prefix "" { policy = "write" }"""
        for name in ("hidden", "visible"):
            self.register("denied", name)
        self.import_into("denied", "-to-grace=1s", token=self.registry.new_token("importer", rules))
        expected = dict.fromkeys(("hidden", "visible"), {"10.9.0.1": True})
        becomes(lambda: self.imported("denied"), expected)

        policy = self.registry.get("acl/policy/name/importer")
        for denied in ('service "hidden" { policy = "deny" }', 'node "vm" { policy = "deny" }'):
            self.registry.put(f"acl/policy/{policy['ID']}", policy | {"Rules": f"{rules} {denied}"})
            # Wakes the blocking queries.
            for name in ("hidden", "visible", "unrelated"):
                self.registry.register("vm", name, "10.9.0.9", Meta={"denied": denied})
            stays(lambda: self.imported("denied"), expected, seconds=4)

    def test_nothing_is_deleted_without_a_leader_or_without_servers(self):
        self.register("outage", "kept")
        survivor, *others = self.release.pods()
        self.import_into("outage", "-to-grace=1s", f"-http-addr={survivor.address}:8500")
        expected = {"kept": {"10.9.0.1": True}}
        becomes(lambda: self.imported("outage"), expected)
        with kubelet.nothing_starts():
            for pod in others:
                pod.container.kill()
            becomes(lambda: Registry(survivor.address).get("status/leader"), "")
            stays(lambda: self.imported("outage"), expected, seconds=4)
            survivor.container.kill()
            stays(lambda: self.imported("outage"), expected, seconds=4)
        until("the servers", lambda: all(pod.ready for pod in self.release.pods()) and self.register("outage", "new"))
        becomes(lambda: self.imported("outage"), expected | {"new": {"10.9.0.1": True}}, timeout=60)
