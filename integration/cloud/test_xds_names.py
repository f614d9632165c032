"""Which instances a resource name stands for, and at which priorities."""

from ads import Endpoint, Stream, endpoints
from agents import wait_for
from deployment import AGENT_ZONE, DeploymentTest, new_name
from grpc_clients import UNAVAILABLE, Clients, backends

A, B, C, D = (f"127.0.0.1:{port}" for port in range(1, 5))


class NamesTest(DeploymentTest):
    def expect(self, expected, *view, **node):
        """Checks the assignments at the client agent and at a server."""
        for agent in self.deployment.entry_points:
            with self.subTest(agent=agent.name):
                Stream(self, agent.xds, **node).watch(*expected).expect(expected, *view)

    def create_group(self, name, **fields):
        group = {"Kind": "sameness-group", "Name": name, "IncludeLocal": True, "Members": [{"Peer": "dc2"}], **fields}
        self.deployment.client.put("/v1/config", group)
        self.addCleanup(self.deployment.client.call, "DELETE", f"/v1/config/sameness-group/{name}")

    def test_every_form_of_a_dns_name_resolves(self):
        name = self.name
        self.register(A, Tags=["v1"])
        ports = [{"Name": "http", "Port": 2, "Default": True}, {"Name": "grpc", "Port": 3}]
        self.register(B, Port=0, Ports=ports)
        self.register_in_dc2(D)
        query = self.create_failover_query()
        self.create_group("europe")
        self.expect(
            {
                name: [{A, B}],
                name.upper(): [{A, B}],
                f"{name}.service": [{A, B}],
                f"{name}.service.consul": [{A, B}],
                f"{name}.service.consul.": [{A, B}],
                f"{name}.service.dc1": [{A, B}],
                f"v1.{name}.service": [{A}],
                f"v2.{name}.service": [],
                f"_{name}._v1.service": [{A}],
                f"{name}.service.grpc.port": [{C}],
                f"{name}.service.other.port": [],
                f"{name}.service.dc2": [{D}],
                f"{name}.service.dc2.consul": [{D}],
                f"{name}.service.dc9": [],
                f"{name}.service._all": [{A, B}, {D}],
                f"{name}.service.europe.sg": [{A, B}, {D}],
                query: [{A, B}, {D}],
                f"{query}.consul": [{A, B}, {D}],
                "missing": [],
                "missing.query": [],
            }
        )

    def test_a_name_outside_the_grammar_is_a_service_name(self):
        name = f"com.example.{self.name}"
        self.register(A, name=name)
        self.expect({name: [{A}]})

    def test_real_clients_dial_dns_names(self):
        tagged, untagged, remote = backends()
        self.register(tagged, Tags=["v1"])
        self.register(untagged)
        self.register_in_dc2(remote)
        clients = Clients(self, self.deployment.entry_points)
        clients.converge(f"v1.{self.name}.service.consul", {tagged}, meanwhile={UNAVAILABLE})
        clients.converge(f"{self.name}.service.dc2", {remote}, meanwhile={UNAVAILABLE})

    def test_a_warning_has_its_own_weight_and_a_critical_instance_is_omitted(self):
        weights = {"Passing": 5, "Warning": 2}
        for address, status in [(A, "passing"), (B, "passing"), (C, "warning"), (D, "critical")]:
            self.register(address, status, Weights=weights)
        expected = {Endpoint(A, 0, "dc1", "", 5, 10), Endpoint(B, 0, "dc1", "", 5, 10), Endpoint(C, 0, "dc1", "", 2, 2)}
        self.expect({self.name: expected}, lambda found: set(endpoints(found)))

    def test_an_instance_without_an_address_has_that_of_its_node(self):
        self.register(":1", node={"Node": new_name("host"), "Address": "127.0.0.7"})
        self.register("[::1]:2")
        self.expect({self.name: [{"127.0.0.7:1", "::1:2"}]})

    def test_remote_instances_have_their_wan_addresses(self):
        tagged = {"wan": {"Address": "127.0.0.9", "Port": 9}}
        self.register(A, TaggedAddresses=tagged)
        self.register_in_dc2(B, TaggedAddresses=tagged)
        self.expect({self.name: [{A}], f"{self.name}.service.dc2": [{"127.0.0.9:9"}]})

    def test_the_zone_of_an_instance_comes_from_the_most_specific_source(self):
        node = {"Node": new_name("host"), "Locality": {"Zone": "node-locality"}, "NodeMeta": {"zone": "node-meta"}}
        meta = {"zone": "meta", "external-k8s-topology-zone": "kubernetes"}
        self.register("127.0.0.1:1", node=node, Meta=meta, Locality={"Region": "ignored", "Zone": "locality"})
        self.register("127.0.0.1:2", node=node, Meta=meta)
        self.register("127.0.0.1:3", node=node, Meta={"external-k8s-topology-zone": "kubernetes"})
        self.register("127.0.0.1:4", node=node)
        self.register("127.0.0.1:5", node={"Node": new_name("host"), "NodeMeta": {"zone": "node-meta"}})
        self.register("127.0.0.1:6")
        zones = ["locality", "meta", "kubernetes", "node-locality", "node-meta", ""]
        self.expect({self.name: zones}, lambda found: [endpoint.zone for endpoint in sorted(endpoints(found))])

    def test_services_of_an_agent_are_in_its_zone_unless_they_name_one(self):
        agent = self.deployment.client
        for port, fields in [(1, {}), (2, {"Locality": {"Zone": "own"}})]:
            agent.put(
                "/v1/agent/service/register", {"ID": f"{self.name}-{port}", "Name": self.name, "Port": port, **fields}
            )
            self.addCleanup(agent.put, f"/v1/agent/service/deregister/{self.name}-{port}")
        self.expect({self.name: [AGENT_ZONE, "own"]}, lambda found: [it.zone for it in sorted(endpoints(found))])
        wait_for(lambda: agent.get(f"/v1/catalog/node/{agent.name}")["Node"].get("Locality"), {"Zone": AGENT_ZONE})

    def test_the_zone_of_a_client_defaults_to_that_of_its_agent(self):
        self.register(A, Locality={"Zone": AGENT_ZONE})
        self.register(B, Locality={"Zone": "b"})
        self.register(C)
        client, server = self.deployment.entry_points
        for agent, node, expected in [
            (client, {}, [{A}, {B, C}]),
            (client, {"zone": "b"}, [{B}, {A, C}]),
            (client, {"zones": "any"}, [{A, B, C}]),
            (server, {}, [{A, B, C}]),
            (server, {"zone": "b"}, [{B}, {A, C}]),
        ]:
            with self.subTest(agent=agent.name, node=node):
                Stream(self, agent.xds, **node).watch(self.name).expect({self.name: expected})

    def test_other_datacenters_come_after_other_zones(self):
        self.register(A, Locality={"Zone": "a"})
        self.register(B, Locality={"Zone": "b"})
        self.register_in_dc2(C, Locality={"Zone": "a"})
        self.register_in_dc2(D, Locality={"Zone": "b"})
        self.expect({self.create_failover_query(): [{A}, {B}, {C, D}]}, zone="a")

    def test_a_local_standby_precedes_a_failover_but_not_the_rest_of_all(self):
        self.register(A)
        self.register(B, Meta={"tribune-priority": "2"})
        self.register_in_dc2(C, Meta={"tribune-priority": "0"})
        self.register_in_dc2(D)
        union = f"{self.name}.service._all"
        self.expect({self.create_failover_query(): [{A}, {B}, {C}, {D}], union: [{C}, {A}, {D}, {B}]})

        # A drained datacenter is the last resort whatever its priorities.
        streams = [Stream(self, agent.xds).watch(union) for agent in self.deployment.entry_points]
        for stream in streams:
            stream.expect({union: [{C}, {A}, {D}, {B}]})
        drain = "/v1/tribune/datacenters/dc2/drain"
        self.addCleanup(self.deployment.dc2.call, "DELETE", drain)
        for method, expected in [("PUT", [{A}, {B}, {C}, {D}]), ("DELETE", [{C}, {A}, {D}, {B}])]:
            self.deployment.dc2.call(method, drain)
            for stream in streams:
                stream.expect({union: expected})

    def test_a_prepared_query_is_followed_from_creation_to_deletion(self):
        self.register(A)
        self.register(B, "warning")
        name, server = f"{self.name}.query", self.deployment.server
        streams = [Stream(self, agent.xds).watch(name) for agent in self.deployment.entry_points]

        def expect(expected):
            for stream in streams:
                stream.expect({name: expected})

        expect([])
        query = server.call("POST", "/v1/query", {"Name": self.name, "Service": {"Service": self.name}})["ID"]
        expect([{A, B}])
        server.put(f"/v1/query/{query}", {"Name": self.name, "Service": {"Service": self.name, "OnlyPassing": True}})
        expect([{A}])
        server.call("DELETE", f"/v1/query/{query}")
        expect([])

    def test_a_default_sameness_group_makes_plain_names_fail_over(self):
        local, remote, _ = backends()
        self.register(local)
        self.register_in_dc2(remote)
        clients = Clients(self, self.deployment.entry_points)
        clients.converge(self.name, {local}, meanwhile={UNAVAILABLE})
        self.create_group("everywhere", DefaultForFailover=True)
        self.expect({self.name: [{local}, {remote}], f"{self.name}.service.dc1": [{local}]})
        self.register(local, "critical")
        clients.converge(self.name, {remote}, meanwhile={local})
        self.register(local)
        clients.converge(self.name, {local}, meanwhile={remote})
