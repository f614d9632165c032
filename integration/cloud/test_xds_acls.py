"""Which token a stream uses, and what happens when its permissions change."""

import uuid

from ads import CLUSTER, DENIED, LISTENER, Stream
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
            ]:
                with self.subTest(agent=agent.name, tokens=list(tokens), readable=readable):
                    expected = {name: [{ADDRESS}] if name == readable else DENIED for name in names}
                    Stream(self, agent.xds, **tokens).watch(*names).expect(expected)
            for tokens in [{"token": str(uuid.uuid4())}, {"header": str(uuid.uuid4()), "token": metadata}]:
                Stream(self, agent.xds, **tokens).request(LISTENER, names).expect_denial("ACL not found")

    def test_streams_with_different_tokens_do_not_share_an_assignment(self):
        self.register(ADDRESS)
        for stream in self.streams(APP_TOKEN, self.name):
            stream.expect({self.name: [{ADDRESS}]})
        service = f'service "{self.name}" {{ policy = "read" }}\n'
        for rules in [READ_NODES, service, service + 'node "other" { policy = "read" }']:
            for stream in self.streams(self.deployment.create_token(rules)["SecretID"], self.name):
                stream.expect_denial("Permission denied")

    def test_a_denied_name_does_not_affect_the_others(self):
        other, remote = new_name(), f"{self.name}.service.dc2"
        self.register(ADDRESS)
        self.register_in_dc2(ADDRESS)
        both = f'{read_service(other)}\nservice "{self.name}" {{ policy = "read" }}'
        token = self.deployment.create_token(both)
        streams = self.streams(token["SecretID"], self.name, remote, other)
        for rules, expected in [(both, [{ADDRESS}]), (read_service(other), DENIED), (both, [{ADDRESS}])]:
            self.deployment.set_rules(token, rules)
            for stream in streams:
                stream.expect({self.name: expected, remote: expected, other: []})

    def test_calls_fail_at_once_without_permission_and_continue_after_it_is_revoked(self):
        backend = backends()[0]
        self.register(backend)
        token = self.deployment.create_token(READ_NODES)
        clients = Clients(self, self.deployment.entry_points, token=token["SecretID"])
        clients.expect(self.name, {UNAVAILABLE})
        self.assertIn("service:read", clients.log())
        self.deployment.set_rules(token, read_service(self.name))
        clients.converge(self.name, {backend}, meanwhile={UNAVAILABLE})
        streams = self.streams(token["SecretID"], self.name)
        for stream in streams:
            stream.expect({self.name: [{backend}]})
        self.deployment.set_rules(token, READ_NODES)
        for stream in streams:
            stream.expect_denial("service:read")
        clients.expect(self.name, {backend})
        self.assertNotIn(token["SecretID"], clients.log())

    def test_deleting_the_token_ends_the_stream_without_emptying_an_assignment(self):
        self.register(ADDRESS)
        self.register_in_dc2(ADDRESS)
        names = self.name, f"{self.name}.service.dc2"
        token = self.deployment.create_token(read_service(self.name))
        streams = self.streams(token["SecretID"], *names)
        for stream in streams:
            stream.expect({name: [{ADDRESS}] for name in names})
        self.deployment.server.call("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        for stream in streams:
            stream.expect_denial("ACL not found")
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
        for stream in streams:
            stream.expect_denial("ACL not found")
