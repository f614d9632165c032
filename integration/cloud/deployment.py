"""The deployment that the xDS tests share, with mutual TLS, gossip encryption and default-deny ACLs.

dc1 has three servers and a client agent, and dc2 has one server. Tests use service names of their own.
"""

import functools
import itertools
import unittest
import uuid

from agents import PORTS, Agent, eventually, issue_certificate, new_address, tribune, wait_for

MANAGEMENT_TOKEN = str(uuid.uuid4())
AGENT_TOKEN = str(uuid.uuid4())
# Reads all services, nodes and prepared queries.
APP_TOKEN = str(uuid.uuid4())
# The agents' `dns` token, which reads only the services whose names start with `public`.
DNS_TOKEN = str(uuid.uuid4())
# The zone of the client agent. The servers have none.
AGENT_ZONE = "agent-zone"

READ_NODES = 'node_prefix "" { policy = "read" }\n'
READ_ALL = READ_NODES + 'service_prefix "" { policy = "read" }\nquery_prefix "" { policy = "read" }\n'

_names = itertools.count()


def new_name(prefix="web"):
    return f"{prefix}{next(_names)}"


def read_service(name):
    """Returns the rules for discovering one service."""
    return READ_NODES + f'service "{name}" {{ policy = "read" }}'


def register(agent, name, address, status="passing", node=None, **service):
    """Registers or updates the instance at `address` ("IP:PORT"). `node` and `service` hold further fields."""
    host, port = address.rsplit(":", 1)
    service = {"ID": f"{name}-{address}", "Service": name, "Address": host.strip("[]"), "Port": int(port), **service}
    check = {"CheckID": service["ID"], "Name": "test", "ServiceID": service["ID"], "Status": status}
    node = {"Node": "host", "Address": "127.0.0.1", **(node or {})}
    agent.put("/v1/catalog/register", {**node, "Service": service, "Check": check})


class Deployment:
    """The running agents."""

    def __init__(self):
        self.keys = {datacenter: tribune("keygen").stdout.strip() for datacenter in ("dc1", "dc2")}
        addresses = [new_address() for _ in range(3)]
        server = {"server": True, "bootstrap_expect": 3, "retry_join": addresses}
        self.servers = [self._start("dc1", server, address) for address in addresses]
        eventually(lambda: self.servers[0].get("/v1/acl/token/self"))
        self.create_token('node_prefix "" { policy = "write" }\nservice_prefix "" { policy = "read" }', AGENT_TOKEN)
        self.create_token(READ_ALL, APP_TOKEN)
        self.create_token(READ_NODES + 'service_prefix "public" { policy = "read" }', DNS_TOKEN)
        self.servers[0].run("federation", "add", "dc2")
        self.client = self._start("dc1", {"retry_join": addresses, "locality": {"zone": AGENT_ZONE}}, new_address())
        self.dc2 = self._start("dc2", {"server": True, "bootstrap": True, "retry_join_wan": addresses}, new_address())
        self.wait_until_healthy()
        leader = self.client.get("/v1/status/leader").split(":")[0]
        self.server = next(server for server in self.servers if server.address != leader)
        # The agents to which xDS clients connect.
        self.entry_points = [self.client, self.server]

    def wait_until_healthy(self):
        """Waits until every agent of dc1 has a leader and reaches dc2, and dc2 has replicated the tokens."""
        for agent in [*self.servers, self.client]:
            agent.wait_for_leader()
            eventually(lambda: agent.get("/v1/catalog/nodes?dc=dc2"))
        wait_for(lambda: len(self.dc2.get("/v1/acl/tokens")) > 4, True)

    def create_token(self, rules, secret=None):
        """Creates a token with one policy of its own, and returns it."""
        policy = self.servers[0].put("/v1/acl/policy", {"Name": new_name("policy"), "Rules": rules})
        body = {"SecretID": secret or str(uuid.uuid4()), "Policies": [{"ID": policy["ID"]}]}
        return self.servers[0].put("/v1/acl/token", body)

    def set_rules(self, token, rules):
        """Replaces the rules of a token from `create_token`."""
        policy = token["Policies"][0]
        self.servers[0].put(f"/v1/acl/policy/{policy['ID']}", {"Name": policy["Name"], "Rules": rules})

    def _start(self, datacenter, config, address):
        role = "-server" if config.get("server") else "-client"
        files = issue_certificate(role, f"-dc={datacenter}", f"-additional-ipaddress={address}")
        verification = {"verify_incoming": True, "verify_outgoing": True, "verify_server_hostname": True}
        tokens = {"agent": AGENT_TOKEN, "dns": DNS_TOKEN}
        if (datacenter, role) == ("dc1", "-server"):
            tokens["initial_management"] = MANAGEMENT_TOKEN
        shared = {
            "datacenter": datacenter,
            "primary_datacenter": "dc1",
            "encrypt": self.keys[datacenter],
            "tls": {"defaults": files, "internal_rpc": verification},
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
            "ports": {"xds": PORTS["xds"], "xds_tls": PORTS["xds_tls"]},
            "translate_wan_addrs": True,
            "telemetry": {"prometheus_retention_time": "1h", "disable_hostname": True},
        }
        return Agent({**shared, **config}, address, token=MANAGEMENT_TOKEN).start()


@functools.cache
def shared_deployment():
    return Deployment()


class DeploymentTest(unittest.TestCase):
    """A test on the shared deployment. `self.name` is a service name that no other test uses."""

    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.deployment = shared_deployment()

    def setUp(self):
        self.name = new_name()

    def register(self, address, status="passing", name=None, **fields):
        """Registers or updates an instance in dc1."""
        register(self.deployment.servers[0], name or self.name, address, status, **fields)

    def register_in_dc2(self, address, status="passing", **fields):
        register(self.deployment.dc2, self.name, address, status, **fields)

    def create_failover_query(self):
        """Creates a prepared query that fails over to dc2, and returns its resource name."""
        service = {"Service": self.name, "Failover": {"Datacenters": ["dc2"]}}
        self.deployment.servers[0].call("POST", "/v1/query", {"Name": f"{self.name}-anywhere", "Service": service})
        return f"{self.name}-anywhere.query"
