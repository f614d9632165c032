"""Clients keep working while an agent or a datacenter is unreachable.

These tests disturb the shared deployment. The name of the module sorts last, so no other waits for the recovery.
"""

import queue
import socket

from ads import Stream, priorities
from agents import PORTS, eventually, wait_for
from deployment import DeploymentTest, register
from grpc_clients import UNAVAILABLE, Clients, backends


class UnreachableTest(DeploymentTest):
    def test_calls_continue_without_the_agent_and_updates_resume_when_it_restarts(self):
        old, new, _ = backends()
        self.register(old)
        agents = self.deployment.entry_points
        clients = Clients(self, agents)
        clients.converge(self.name, {old}, meanwhile={UNAVAILABLE})
        for agent in agents:
            agent.kill()
        try:
            survivor = next(server for server in self.deployment.servers if server not in agents)
            survivor.wait_for_leader()
            register(survivor, self.name, new)
            register(survivor, self.name, old, "critical")
            clients.expect(self.name, {old})
        finally:
            for agent in agents:
                agent.start()
        # A server that has just started must not take back what it sent before.
        eventually(lambda: socket.create_connection((self.deployment.server.address, PORTS["xds"])).close())
        stream = Stream(self, self.deployment.server.xds).watch(self.name)
        self.assertNotEqual(priorities(stream.receive().resources[self.name]), [])
        clients.converge(self.name, {new}, meanwhile={old})

    def test_calls_fail_over_to_another_datacenter_even_while_its_servers_are_unreachable(self):
        self.deployment.wait_until_healthy()
        local, remote, _ = backends()
        self.register(local)
        self.register_in_dc2(remote)
        query, agents = self.create_failover_query(), self.deployment.entry_points
        streams = [Stream(self, agent.xds).watch(query) for agent in agents]
        for stream in streams:
            stream.expect({query: [{local}, {remote}]})
        clients = Clients(self, agents)
        clients.converge(query, {local})
        self.register(local, "critical")
        clients.converge(query, {remote}, meanwhile={local})

        self.deployment.dc2.freeze()
        self.addCleanup(self.deployment.dc2.thaw)
        wait_for(lambda: self.deployment.server.request("GET", "/v1/catalog/nodes?dc=dc2")[0], 500)
        names = ["uncached.service.dc2", "uncached-too.service._all"]
        uncached = [(Stream(self, agent.xds).watch(name), name) for agent in agents for name in names]
        clients.expect(query, {remote})
        # Local changes still arrive, and new clients get the cached instances too.
        self.register(local)
        clients.converge(query, {local}, meanwhile={remote})
        self.register(local, "critical")
        clients.converge(query, {remote}, meanwhile={local})
        Clients(self, agents, "-zone=new").expect(query, {remote})
        # An empty assignment would claim that the service has no instances.
        for stream, _ in uncached:
            self.assertRaises(queue.Empty, stream.receive, timeout=0)

        self.deployment.dc2.thaw()
        for stream, name in uncached:
            stream.expect({name: []})
