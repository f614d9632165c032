"""Which token a stream uses, and what happens when its permissions change."""

import uuid

from ads import CLUSTER, Stream
from deployment import APP_TOKEN, READ_NODES, DeploymentTest, new_name, read_service
from grpc_clients import UNAVAILABLE, Clients, backends

ADDRESS = "127.0.0.1:1"


class AclTest(DeploymentTest):
    def streams(self, token, *names):
        return [Stream(self, agent.xds, token).watch(*names) for agent in self.deployment.entry_points]

    def test_the_header_precedes_the_metadata_which_precedes_the_dns_token(self):
        names = by_header, by_metadata, by_default = new_name(), new_name(), new_name("public")
        for name in names:
            self.register(ADDRESS, name=name)
        header, metadata = (self.deployment.create_token(read_service(name))["SecretID"] for name in names[:2])
        for agent in self.deployment.entry_points:
            for tokens, readable in [
                ({"header": header, "token": metadata}, by_header),
                ({"token": metadata}, by_metadata),
                ({"token": None}, by_default),
                ({"token": str(uuid.uuid4())}, None),
                ({"header": str(uuid.uuid4()), "token": metadata}, None),
            ]:
                with self.subTest(agent=agent.name, tokens=list(tokens), readable=readable):
                    expected = {name: [{ADDRESS}] if name == readable else [] for name in names}
                    Stream(self, agent.xds, **tokens).watch(*names).expect(expected)

    def test_streams_with_different_tokens_do_not_share_an_assignment(self):
        self.register(ADDRESS)
        for stream in self.streams(APP_TOKEN, self.name):
            stream.expect({self.name: [{ADDRESS}]})
        for rules in [READ_NODES, f'service "{self.name}" {{ policy = "read" }}']:
            for stream in self.streams(self.deployment.create_token(rules)["SecretID"], self.name):
                self.assertEqual(stream.receive().resources[self.name].all(2), [], rules)

    def test_calls_fail_at_once_while_the_token_lacks_permission(self):
        backend = backends()[0]
        self.register(backend)
        token = self.deployment.create_token(READ_NODES)
        clients = Clients(self, self.deployment.entry_points, token=token["SecretID"])
        clients.expect(self.name, {UNAVAILABLE})
        self.deployment.set_rules(token, read_service(self.name))
        clients.converge(self.name, {backend}, meanwhile={UNAVAILABLE})
        self.deployment.set_rules(token, READ_NODES)
        clients.converge(self.name, {UNAVAILABLE}, meanwhile={backend})
        self.assertNotIn(token["SecretID"], clients.log())

    def test_deleting_the_token_empties_local_and_remote_assignments(self):
        self.register(ADDRESS)
        self.register_in_dc2(ADDRESS)
        names = self.name, f"{self.name}.service.dc2"
        token = self.deployment.create_token(read_service(self.name))
        streams = self.streams(token["SecretID"], *names)
        for stream in streams:
            stream.expect({name: [{ADDRESS}] for name in names})
        self.deployment.server.call("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        for stream in streams:
            stream.expect({name: [] for name in names})
        for agent in self.deployment.entry_points:
            self.assertNotIn(token["SecretID"], agent.log())

    def test_wildcard_clusters_follow_the_permissions(self):
        other = new_name()
        self.register(ADDRESS)
        self.register(ADDRESS, name=other)
        token = self.deployment.create_token(read_service(self.name))
        agents = self.deployment.entry_points
        streams = [Stream(self, agent.xds, token["SecretID"]).request(CLUSTER, []) for agent in agents]

        def expect(names):
            for stream in streams:
                stream.wait_until(lambda response: set(response.resources), names)

        expect({self.name})
        self.deployment.set_rules(token, read_service(other))
        expect({other})
        self.deployment.server.call("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        expect(set())
