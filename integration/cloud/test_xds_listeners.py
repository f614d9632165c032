"""The xDS ports, their TLS settings and limits, and what an agent reports about its streams."""

import queue
import unittest
from pathlib import Path

import grpc

from ads import Stream
from agents import PORTS, ca_file, eventually, issue_certificate, new_address, start_agent, wait_for
from deployment import DeploymentTest, register
from grpc_clients import UNAVAILABLE, Clients, backends

A, B = "127.0.0.1:1", "127.0.0.1:2"
SERVER = {"server": True, "bootstrap": True, "ports": {"xds": PORTS["xds"]}}


def statistics(agent):
    return {key: int(value) for key, value in agent.get("/v1/agent/self")["Stats"]["xds"].items()}


def programs(agent, name):
    """Returns the programs that have looked up a service."""
    services = agent.get(f"/v1/tribune/clients?service={name}")["Services"]
    return {client["Program"] for service in services for client in service.get("Clients", [])}


class DeployedListenerTest(DeploymentTest):
    def test_a_client_agent_reports_its_clients_to_the_servers(self):
        self.register(A)
        Stream(self, self.deployment.client.xds).watch(self.name).expect({self.name: [{A}]})
        wait_for(lambda: programs(self.deployment.server, self.name), {"xDS"})

    def test_real_clients_connect_with_tls(self):
        self.register(backends()[0])
        clients = Clients(self, self.deployment.entry_points, f"-ca-file={ca_file()}", port=PORTS["xds_tls"])
        clients.converge(self.name, {backends()[0]}, meanwhile={UNAVAILABLE})

    def test_the_tls_port_rejects_plaintext(self):
        stream = Stream(self, f"{self.deployment.client.address}:{PORTS['xds_tls']}").watch(self.name)
        self.assertRaises(grpc.RpcError, stream.receive)


class ListenerTest(unittest.TestCase):
    def test_the_tls_port_requires_a_client_certificate_if_https_does(self):
        address = new_address()
        https = {**issue_certificate("-server", f"-additional-ipaddress={address}"), "verify_incoming": True}
        config = {**SERVER, "ports": {"xds_tls": PORTS["xds_tls"]}, "tls": {"https": https}}
        start_agent(self, config, address=address).wait_for_leader()
        target = f"{address}:{PORTS['xds_tls']}"

        files = {key: Path(path).read_bytes() for key, path in issue_certificate("-cli").items()}
        identified = grpc.ssl_channel_credentials(files["ca_file"], files["key_file"], files["cert_file"])
        Stream(self, target, credentials=identified).watch("web").expect({"web": []})
        anonymous = grpc.ssl_channel_credentials(files["ca_file"])
        self.assertRaises(grpc.RpcError, Stream(self, target, credentials=anonymous).watch("web").receive)

    def test_an_agent_reports_its_port_streams_and_clients(self):
        address = new_address()
        telemetry = {"prometheus_retention_time": "1h", "disable_hostname": True}
        config = {**SERVER, "ports": {"xds": "auto"}, "addresses": {"xds": address}, "telemetry": telemetry}
        agent = start_agent(self, config).wait_for_leader()
        self.assertEqual(agent.get("/v1/agent/self")["DebugConfig"]["GRPCPort"], -1)
        port = statistics(agent)["port"]
        register(agent, "web", A)
        streams = [Stream(self, f"{address}:{port}").watch("web") for _ in range(3)]
        for stream in streams:
            stream.expect({"web": [{A}]})
        self.assertEqual(statistics(agent), {"port": port, "streams": 3, "watches": 1})
        wait_for(lambda: programs(agent, "web"), {"xDS"})
        for stream in streams:
            stream.close()
        wait_for(lambda: statistics(agent), {"port": port, "streams": 0, "watches": 0})

    def test_only_passing_omits_warnings(self):
        agent = start_agent(self, {**SERVER, "dns_config": {"only_passing": True}}).wait_for_leader()
        register(agent, "web", B, "warning")
        register(agent, "web", A)
        Stream(self, agent.xds).watch("web").expect({"web": [{A}]})

    def test_connections_count_toward_the_limit_per_client(self):
        agent = start_agent(self, {**SERVER, "limits": {"http_max_conns_per_client": 3}}).wait_for_leader()

        def connect():
            stream = Stream(self, agent.xds).watch("web")
            try:
                stream.receive()
            except grpc.RpcError as error:
                raise ConnectionError(error) from None
            return stream

        streams = [eventually(connect) for _ in range(3)]
        self.assertRaises(ConnectionError, connect)
        streams[0].close()
        eventually(connect)

    def test_an_agent_without_servers_sends_no_assignment_until_it_has_one(self):
        server = start_agent(self, SERVER).wait_for_leader()
        register(server, "web", A)
        agent = start_agent(self, {"ports": {"xds": PORTS["xds"]}, "performance": {"rpc_hold_timeout": "100ms"}})
        eventually(agent.members)
        stream = Stream(self, agent.xds).watch("web")
        self.assertRaises(queue.Empty, stream.receive, timeout=0.5)
        agent.put(f"/v1/agent/join/{server.address}")
        self.assertEqual(len(stream.receive().resources["web"].all(2)), 1)
