"""The instances that each type of Service, each annotation and each flag produces in the registry."""

from harness import host, kube, kubelet, objects
from harness.objects import HTTP, endpoint
from harness.registry import dig
from harness.sync import NODE, Process, SyncTest, active_pod, endpoints_of
from harness.waiting import becomes, stays, until

TWO_PORTS = [HTTP, {"name": "admin", "port": 90}]
# In the opposite order.
TWO_SLICE_PORTS = [{"name": "admin", "port": 9090}, {"name": "http", "port": 8080}]


def node_port_service(namespace, name, endpoints):
    objects.endpoint_slice(namespace, name, endpoints)
    return objects.service(namespace, name, type="NodePort")["spec"]["ports"][0]["nodePort"]


def load_balancer_service(namespace, name, *ingress, annotated=None):
    objects.backed_service(namespace, name, "10.1.0.1", type="LoadBalancer", annotated=annotated)
    kube.set_status("services", namespace, name, loadBalancer={"ingress": ingress})


class ServiceTypes(SyncTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        objects.namespace("shop")

    def test_a_pod_becomes_an_instance_with_ports_and_metadata(self):
        objects.idle_pod("shop", "web-1", {"app": "web"}, "10.1.0.1", node="node-b")
        ports = [{"name": "http", "port": 80, "targetPort": 8080}, {"name": "admin", "port": 90, "targetPort": 9090}]
        objects.service("shop", "web", ports=ports, selector={"app": "web"})
        becomes(lambda: self.health("web-shop"), {"10.1.0.1": "passing"})

        entry = self.registry.instances("web-shop", NODE)["10.1.0.1"]
        instance = entry["Service"]
        self.assertRegex(instance["ID"], r"^web-shop-[0-9a-f]{12}$")
        self.assertEqual((instance["Port"], instance["Tags"]), (8080, ["k8s"]))
        self.assertEqual({port["Name"]: port["Port"] for port in instance["Ports"]}, {"http": 8080, "admin": 9090})
        metadata = {
            "external-source": "kubernetes",
            "external-k8s-ns": "shop",
            "external-k8s-ref-kind": "Pod",
            "external-k8s-ref-name": "web-1",
            "external-k8s-node-name": "node-b",
            "external-k8s-topology-zone": "zone-2",
            "port-http": "8080",
            "port-admin": "9090",
        }
        self.assertEqual(instance["Meta"], metadata)
        cluster = kube.get("namespaces", None, "kube-system")["metadata"]["uid"]
        self.assertEqual(entry["Node"]["Meta"]["external-k8s-cluster"], cluster)
        for name, expected in (("web-shop.service", ["8080"]), ("web-shop.service.admin.port", ["9090"])):
            becomes(lambda: [record.split()[2] for record in dig(self.dns, f"{name}.consul", "SRV")], expected)

        objects.set_running("shop", "web-1", "10.1.0.1", ready=False)
        becomes(lambda: self.health("web-shop"), {"10.1.0.1": "not ready"})
        becomes(lambda: dig(self.dns, "web-shop.service.consul"), [])
        kube.delete("pods", "shop", "web-1", gracePeriodSeconds=0)
        becomes(lambda: self.health("web-shop"), {})

    def test_the_check_follows_the_conditions(self):
        endpoints = [
            endpoint("10.1.0.1"),
            endpoint("10.1.0.2", ready=None),
            endpoint("10.1.0.3", ready=False),
            endpoint("10.1.0.4", ready=False, terminating=True),
        ]
        objects.endpoint_slice("shop", "states", endpoints)
        objects.service("shop", "states")
        expected = {"10.1.0.1": "passing", "10.1.0.2": "passing", "10.1.0.3": "not ready", "10.1.0.4": "terminating"}
        becomes(lambda: self.health("states-shop"), expected)
        for entry in self.registry.instances("states-shop", NODE).values():
            self.assertEqual(entry["Checks"][0]["CreateIndex"], entry["Service"]["CreateIndex"])

    def test_endpoints_of_a_headless_service_are_deduplicated_across_slices(self):
        objects.endpoint_slice("shop", "headless", [endpoint("10.1.0.1", ready=False), endpoint("10.1.0.2")])
        objects.endpoint_slice("shop", "headless", [endpoint("10.1.0.1"), endpoint("10.1.0.3")], suffix="-2")
        objects.service("shop", "headless", clusterIP="None")
        becomes(lambda: self.health("headless-shop"), dict.fromkeys(("10.1.0.1", "10.1.0.2", "10.1.0.3"), "passing"))
        kube.delete("endpointslices", "shop", "headless-2")
        becomes(lambda: self.health("headless-shop"), {"10.1.0.1": "not ready", "10.1.0.2": "passing"})
        kube.delete("services", "shop", "headless")
        becomes(lambda: self.health("headless-shop"), {})

    def test_both_addresses_of_a_pod_form_one_instance(self):
        pod = {"kind": "Pod", "namespace": "shop", "name": "dual-1", "uid": "6f1c1c1e-0000-4000-8000-000000000001"}
        objects.endpoint_slice("shop", "dual", [endpoint("10.1.0.1", targetRef=pod)])
        objects.endpoint_slice("shop", "dual", [endpoint("fd00::1", targetRef=pod)], suffix="-6", family="IPv6")
        objects.service("shop", "dual")

        def tagged():
            [entry] = self.registry.get("health/service/dual-shop")
            return [entry["Service"]["TaggedAddresses"][tag]["Address"] for tag in ("lan_ipv4", "lan_ipv6")]

        becomes(tagged, ["10.1.0.1", "fd00::1"])

    def test_an_unnamed_port_is_port1(self):
        objects.endpoint_slice("shop", "unnamed", [endpoint("10.1.0.1")], ports=[{"name": "", "port": 8080}])
        objects.service("shop", "unnamed", ports=[{"port": 80}])
        instance = until("the instance", lambda: self.registry.instances("unnamed-shop", NODE)["10.1.0.1"]["Service"])
        self.assertEqual([(port["Name"], port["Port"]) for port in instance["Ports"]], [("port1", 8080)])
        self.assertEqual(instance["Meta"]["port-port1"], "8080")

    def test_external_ips_take_precedence_for_any_type(self):
        for kind, last in (("ClusterIP", 1), ("NodePort", 3)):
            addresses = [f"203.0.113.{last}", f"203.0.113.{last + 1}"]
            objects.backed_service("shop", f"external-{last}", "10.1.0.1", type=kind, externalIPs=addresses)
            becomes(lambda: self.ports(f"external-{last}-shop"), dict.fromkeys(addresses, 80))

    def test_a_node_port_has_one_instance_per_node_with_an_endpoint(self):
        endpoints = [
            endpoint("10.1.0.1", ready=False, nodeName="node-a"),
            endpoint("10.1.0.2", nodeName="node-a"),
            endpoint("10.1.0.3", ready=False, nodeName="node-c"),
        ]
        port = node_port_service("shop", "nodes", endpoints)
        first, second = kubelet.EXTERNAL_ADDRESS, kubelet.NODES["node-c"]
        becomes(lambda: self.ports("nodes-shop"), {first: port, second: port})
        self.assertEqual(self.health("nodes-shop"), {first: "passing", second: "not ready"})

        internal = {"type": "InternalIP", "address": second}
        external = {"type": "ExternalIP", "address": "203.0.113.13"}
        kube.set_status("nodes", None, "node-c", addresses=[internal, external])
        self.addCleanup(kube.set_status, "nodes", None, "node-c", addresses=[internal])
        becomes(lambda: self.ports("nodes-shop"), {first: port, "203.0.113.13": port})

    def test_a_load_balancer_has_one_instance_per_address_or_hostname(self):
        load_balancer_service("shop", "balanced", {"ip": "198.51.100.7"}, {"hostname": "lb.example.com"})
        becomes(lambda: self.ports("balanced-shop"), {"198.51.100.7": 80, "lb.example.com": 80})
        self.assertEqual(set(self.health("balanced-shop").values()), {"passing"})
        objects.set_endpoints("shop", "balanced", [endpoint("10.1.0.1", ready=False)])
        becomes(lambda: set(self.health("balanced-shop").values()), {"not ready"})

    def test_an_external_name_is_one_instance(self):
        for name, ports, port in (("alias", [HTTP], 80), ("portless", [], 0)):
            objects.service("shop", name, ports=ports, type="ExternalName", externalName="db.example.com")
            becomes(lambda: self.ports(f"{name}-shop"), {"db.example.com": port})
            self.assertEqual(self.health(f"{name}-shop"), {"db.example.com": "passing"})


class Annotations(SyncTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        objects.namespace("notes")

    def instance(self, service, address="10.1.0.1"):
        return self.registry.instances(service, NODE)[address]["Service"]

    def warnings(self, service):
        events = (each for each in kube.items("events", "notes") if each["involvedObject"]["name"] == service)
        return [each["message"] for each in events if (each["type"], each["reason"]) == ("Warning", "SyncFailed")]

    def test_service_sync_false_deregisters_the_instances(self):
        objects.backed_service("notes", "optional", "10.1.0.1")
        becomes(lambda: self.ports("optional-notes"), {"10.1.0.1": 8080})
        objects.annotate("notes", "optional", {"service-sync": "false"})
        becomes(lambda: self.ports("optional-notes"), {})

    def test_several_services_share_a_name_and_can_be_renamed(self):
        for name in ("blue", "green"):
            objects.backed_service("notes", name, "10.1.0.1", annotated={"service-name": "colors"})
        becomes(lambda: len(self.registry.get("health/service/colors")), 2)
        objects.annotate("notes", "green", {"service-name": None})
        becomes(lambda: (self.ports("colors"), self.ports("green-notes")), ({"10.1.0.1": 8080},) * 2)

    def test_an_unlisted_namespace_cannot_add_instances_to_another_service(self) -> None:
        objects.backed_service("notes", "ledger", "10.1.0.1")
        objects.namespace("unlisted")
        objects.backed_service("unlisted", "other", "10.1.0.2", annotated={"service-name": "ledger-notes"})
        # It would count as a failed Service in later tests.
        self.addCleanup(kube.delete, "services", "unlisted", "other")
        until("the Event", lambda: any("may not add" in each["message"] for each in kube.items("events", "unlisted")))
        becomes(lambda: self.ports("ledger-notes"), {"10.1.0.1": 8080})

    def test_the_default_port_is_the_first_of_the_service_or_the_annotated_one(self):
        objects.endpoint_slice("notes", "ports", [endpoint("10.1.0.1")], ports=TWO_SLICE_PORTS)
        objects.service("notes", "ports", ports=TWO_PORTS)
        for annotation, port in ((None, 8080), ("admin", 9090), ("http", 8080), ("9090", 9090)):
            objects.annotate("notes", "ports", {"service-port": annotation})
            becomes(lambda: self.ports("ports-notes"), {"10.1.0.1": port})

    def test_tags_and_metadata(self):
        annotated = {"service-tags": r"v2,a\,b", "service-meta-team": "payments"}
        objects.backed_service("notes", "tagged", "10.1.0.1", annotated=annotated)
        instance = until("the instance", lambda: self.instance("tagged-notes"))
        self.assertEqual((sorted(instance["Tags"]), instance["Meta"]["team"]), (["a,b", "k8s", "v2"], "payments"))

    def test_the_weight_applies_to_every_type(self):
        weight = {"service-weight": "7"}
        objects.backed_service("notes", "heavy-pods", "10.1.0.1", annotated=weight)
        objects.backed_service("notes", "heavy-ips", "10.1.0.1", annotated=weight, externalIPs=["203.0.113.9"])
        objects.service("notes", "heavy-alias", weight, type="ExternalName", externalName="db.example.com")
        load_balancer_service("notes", "heavy-balancer", {"ip": "198.51.100.8"}, annotated=weight)
        node_port_service("notes", "heavy-nodes", [endpoint("10.1.0.1", nodeName="node-a")])
        objects.annotate("notes", "heavy-nodes", weight)

        def weights():
            instances = (each for each in self.registry.services(NODE) if each["Service"].startswith("heavy-"))
            return [instance["Weights"]["Passing"] for instance in instances]

        becomes(weights, [7] * 5)

    def test_a_service_that_cannot_be_registered_gets_an_event_and_affects_no_other(self):
        invalid = {
            "bad-weight": {"service-weight": "heavy"},
            "bad-port": {"service-port": "missing"},
            "bad-metadata": {"service-meta-long": "x" * 600},
            "bad-key": {"service-meta-consul-reserved": "x"},
        }
        for name, annotated in invalid.items():
            objects.backed_service("notes", name, "10.1.0.1", annotated=annotated)
            objects.backed_service("notes", f"{name}-neighbor", "10.1.0.2")
        for name in invalid:
            becomes(lambda: self.ports(f"{name}-neighbor-notes"), {"10.1.0.2": 8080})
            until(f"an event for {name}", lambda: self.warnings(name), timeout=20)
            self.assertEqual((self.ports(f"{name}-notes"), self.warnings(f"{name}-neighbor")), ({}, []))
        self.assertIn("service-weight", self.warnings("bad-weight")[0])
        metrics = endpoints_of(active_pod())
        becomes(lambda: metrics.metric("failed_services"), len(invalid))
        stays(lambda: [len(self.warnings(name)) for name in invalid], [1] * len(invalid), seconds=3)

        for name, annotated in invalid.items():
            objects.annotate("notes", name, dict.fromkeys(annotated))
            becomes(lambda: self.ports(f"{name}-notes"), {"10.1.0.1": 8080})
        becomes(lambda: metrics.metric("failed_services"), 0)

    def test_a_service_that_the_registry_rejects_gets_an_event_and_affects_no_other(self):
        rules = """node_prefix "" { policy = "write" } session_prefix "" { policy = "write" }
            key_prefix "" { policy = "write" } service_prefix "" { policy = "write" }
            service "forbidden-notes" { policy = "read" }"""
        token_file = host.STATE / "restricted.token"
        token_file.write_text(self.registry.new_token("restricted", rules))
        for name in ("earlier", "forbidden", "later"):
            objects.backed_service("notes", name, "10.1.0.1")
        node = self.start_sync("restricted", "-allow-namespace=notes", f"-token-file={token_file}", token="").node
        self.assertIn("Permission denied", until("an event", lambda: self.warnings("forbidden"), timeout=20)[0])
        names = {"earlier-notes", "forbidden-notes", "later-notes"}
        becomes(lambda: names - self.names(node), {"forbidden-notes"})

    def test_existing_instances_follow_their_endpoints_while_an_annotation_is_invalid(self):
        objects.backed_service("notes", "typo", "10.1.0.1", "10.1.0.2")
        self.addCleanup(kube.delete, "services", "notes", "typo")
        becomes(lambda: len(self.ports("typo-notes")), 2)
        objects.annotate("notes", "typo", {"service-weight": "heavy"})
        until("an event", lambda: self.warnings("typo"), timeout=20)
        objects.set_endpoints("notes", "typo", [endpoint("10.1.0.1", ready=False), endpoint("10.1.0.3")])
        becomes(lambda: self.health("typo-notes"), {"10.1.0.1": "not ready"})


class Flags(SyncTest):
    """Each test runs a sync with its own node."""

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        objects.namespace("flags")
        objects.backed_service("flags", "plain", "10.1.0.1")
        objects.backed_service("flags", "chosen", "10.1.0.1", annotated={"service-sync": "true"})
        objects.backed_service("flags", "named", "10.1.0.1", annotated={"service-name": "exact"})
        load_balancer_service("flags", "balanced", {"ip": "198.51.100.9"})
        hosts = [endpoint("10.1.0.1", nodeName="node-a"), endpoint("10.1.0.2", nodeName="node-b")]
        node_port_service("flags", "nodes", hosts)

    def node_for(self, cluster, *flags):
        return self.start_sync(cluster, "-allow-namespace=flags", "-service-name-namespace=flags", *flags).node

    def test_system_namespaces_are_denied_by_default(self):
        for namespace in ("kube-system", "kube-public", "private"):
            objects.backed_service(namespace, "denied", "10.1.0.1", annotated={"service-sync": "true"})
        node = self.start_sync("defaults").node
        becomes(lambda: {name for name in self.names(node) if name.startswith("denied")}, {"denied-private"})
        self.assertEqual({name for name in self.names() if name.startswith("denied")}, set())

    def test_denying_a_namespace_overrides_allowing_it(self):
        node = self.node_for("lists", "-allow-namespace=default,other", "-deny-namespace=flags")
        becomes(lambda: self.names(node), {"kubernetes-default"})

    def test_default_sync_false_requires_the_annotation(self):
        node = self.node_for("opt-in", "-default-sync=false")
        becomes(lambda: self.names(node), {"chosen-flags"})

    def test_prefix_suffix_tag_and_node(self):
        self.addCleanup(self.registry.deregister, "custom")
        self.node_for("naming", "-prefix=k-", "-namespace-suffix=false", "-tag=east", "-node=custom")
        becomes(lambda: self.names("custom"), {"k-plain", "k-chosen", "exact", "k-balanced", "k-nodes"})
        self.assertEqual({tuple(instance["Tags"]) for instance in self.registry.services("custom")}, {("east",)})

    def test_cluster_ip_services_can_be_left_out(self):
        node = self.node_for("no-cluster-ip", "-cluster-ip-services=false")
        becomes(lambda: self.names(node), {"balanced-flags", "nodes-flags"})

    def test_load_balancer_endpoints(self):
        node = self.node_for("lb-endpoints", "-load-balancer-endpoints")
        becomes(lambda: self.ports("balanced-flags", node), {"10.1.0.1": 8080})

    def test_node_port_address(self):
        for choice, addresses in {
            "ExternalOnly": {kubelet.EXTERNAL_ADDRESS},
            "InternalOnly": {kubelet.NODES["node-a"], kubelet.NODES["node-b"]},
        }.items():
            node = self.node_for(choice.lower(), f"-node-port-address={choice}")
            becomes(lambda: set(self.ports("nodes-flags", node)), addresses)

    def test_a_dry_run_prints_and_writes_nothing(self):
        result = Process("dry", "-allow-namespace=flags").run_once("-dry-run")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertIn("plain-flags", result.stdout)
        self.assertEqual(self.registry.history("node=k8s-dry"), [])
