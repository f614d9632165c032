"""How grpc-go and grpcio distribute calls: weights, zones, and instances that they would reject."""

from ads import Stream, endpoints
from agents import free_port
from deployment import AGENT_ZONE, DeploymentTest
from grpc_clients import UNAVAILABLE, Clients, backends


class BalancingTest(DeploymentTest):
    def clients(self, *options):
        return Clients(self, self.deployment.entry_points, *options)

    def test_calls_follow_the_weights(self):
        light, heavy, _ = backends()
        self.register(light, Weights={"Passing": 1, "Warning": 1})
        self.register(heavy, Weights={"Passing": 3, "Warning": 1})
        clients = Clients(self, [self.deployment.client])
        clients.converge(self.name, {light, heavy}, meanwhile={UNAVAILABLE})
        # The bounds are five standard deviations from the mean.
        for client, results in clients.call(self.name, 2000).items():
            self.assertEqual(results[light] + results[heavy], 2000, client)
            self.assertTrue(400 <= results[light] <= 600, (client, results))

    def test_calls_follow_a_traffic_rule_from_every_zone_and_switch_without_errors(self):
        def set_shares(**shares):
            rule = [{"Tag": tag, "Share": share} for tag, share in shares.items()]
            entry = {"Kind": "service-traffic", "Name": self.name, "Shares": rule}
            self.deployment.servers[0].call("PUT", "/v1/config", entry)

        near, far, canary = backends()
        set_shares(blue=90, green=10)
        self.register(near, Tags=["blue"], Locality={"Zone": "a"})
        self.register(far, Tags=["blue"], Locality={"Zone": "b"})
        self.register(canary, Tags=["green"], Locality={"Zone": "b"})
        clients = Clients(self, [self.deployment.client], "-zone=a")
        clients.converge(self.name, {near, canary}, meanwhile={UNAVAILABLE})
        # The bounds are five standard deviations from the mean.
        for client, results in clients.call(self.name, 2500).items():
            self.assertEqual(results[near] + results[canary], 2500, client)
            self.assertTrue(175 <= results[canary] <= 325, (client, results))
        for blue, green, expected in [(0, 1, canary), (1, 0, near)]:
            set_shares(blue=blue, green=green)
            clients.converge(self.name, {expected}, meanwhile={near, canary})
            clients.expect(self.name, {expected})

    def test_calls_stay_in_the_zone_and_fail_over_and_back_without_errors(self):
        near, far, _ = backends()
        self.register(near, Locality={"Zone": "a"})
        self.register(far, Locality={"Zone": "b"})
        clients = self.clients("-zone=a")
        clients.converge(self.name, {near}, meanwhile={UNAVAILABLE})
        clients.expect(self.name, {near})
        self.register(near, "critical", Locality={"Zone": "a"})
        clients.converge(self.name, {far}, meanwhile={near})
        self.register(near, Locality={"Zone": "a"})
        clients.converge(self.name, {near}, meanwhile={far})
        clients.expect(self.name, {near})

    def test_calls_move_to_the_other_zone_then_to_the_standby_and_back(self):
        near, far, standby = backends()
        self.register(near, Locality={"Zone": "a"})
        self.register(far, Locality={"Zone": "b"})
        self.register(standby, Locality={"Zone": "a"}, Meta={"tribune-priority": "10"})
        clients = self.clients("-zone=a")
        clients.converge(self.name, {near}, meanwhile={UNAVAILABLE})
        clients.expect(self.name, {near})
        self.register(near, "critical", Locality={"Zone": "a"})
        clients.converge(self.name, {far}, meanwhile={near})
        self.register(far, "critical", Locality={"Zone": "b"})
        clients.converge(self.name, {standby}, meanwhile={far})
        self.register(near, Locality={"Zone": "a"})
        clients.converge(self.name, {near}, meanwhile={standby})
        clients.expect(self.name, {near})

    def test_calls_reach_the_standby_before_the_checks_of_the_primary_fail(self):
        standby = backends()[0]
        self.register(standby, Meta={"tribune-priority": "2"})
        self.register(f"127.0.0.1:{free_port()}")
        self.clients().converge(self.name, {standby}, meanwhile={UNAVAILABLE})

    def test_calls_leave_a_zone_that_refuses_connections_before_its_checks_fail(self):
        far = backends()[0]
        self.register(far, Locality={"Zone": "b"})
        self.register(f"127.0.0.1:{free_port()}", Locality={"Zone": "a"})
        self.clients("-zone=a").converge(self.name, {far}, meanwhile={UNAVAILABLE})

    def test_any_zone_spreads_calls_over_all_zones(self):
        near, far, _ = backends()
        self.register(near, Locality={"Zone": AGENT_ZONE})
        self.register(far, Locality={"Zone": "b"})
        self.clients("-any-zone").converge(self.name, {near, far}, meanwhile={UNAVAILABLE})

    def test_calls_fail_at_once_until_the_service_has_an_instance(self):
        clients = self.clients()
        clients.expect(self.name, {UNAVAILABLE})
        self.register(backends()[0])
        clients.converge(self.name, {backends()[0]}, meanwhile={UNAVAILABLE})

    def test_invalid_instances_do_not_block_updates(self):
        first, second, unused = backends()
        nacks = [agent.metric("tribune_xds_nacks") for agent in self.deployment.entry_points]
        # No instance is in the clients' zone, which would leave a gap in the priorities.
        self.register(first)
        clients = self.clients("-zone=a")
        clients.converge(self.name, {first}, meanwhile={UNAVAILABLE})

        self.register(first, ID=f"{self.name}-duplicate")
        self.register(first, ID=f"{self.name}-duplicate-in-zone", Locality={"Zone": "b"})
        self.register(unused.replace("127.0.0.1", "localhost"))
        self.register(unused, "warning", Weights={"Passing": 1, "Warning": 0})
        self.register("127.0.0.1:0")
        self.register(second)
        clients.converge(self.name, {first, second})
        stream = Stream(self, self.deployment.client.xds).watch(self.name)
        stream.expect({self.name: sorted([first, second])}, lambda found: sorted(it.address for it in endpoints(found)))

        # The same address is now at two priorities.
        self.register(second, ID=f"{self.name}-duplicate-nearby", Locality={"Zone": "a"})
        clients.converge(self.name, {second}, meanwhile={first})
        self.assertEqual([agent.metric("tribune_xds_nacks") for agent in self.deployment.entry_points], nacks)
