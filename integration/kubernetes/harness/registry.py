"""Clients for Tribune's HTTP API and DNS."""

import http.client
import json
import ssl
from dataclasses import dataclass, replace

from . import host


@dataclass(frozen=True)
class Registry:
    address: str
    token: str = ""
    # The PEM certificate of the CA, to use HTTPS. The chart's Service has no other port, unlike its pods.
    authority: str = ""

    def using(self, token):
        return replace(self, token=token)

    def send(self, method, path, body=None, headers=None):
        """Returns the response and its body. Each request has a new connection, so that a Service balances them."""
        connection = self._connect()
        try:
            headers = {"X-Consul-Token": self.token} | (headers or {})
            connection.request(method, f"/v1/{path}", None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return response, response.read().decode()
        finally:
            connection.close()

    def _connect(self) -> http.client.HTTPConnection:
        if not self.authority:
            return http.client.HTTPConnection(self.address, 8500, timeout=15)
        context = ssl.create_default_context(cadata=self.authority)
        # The certificate names the Service, but the tests connect to its address.
        context.check_hostname = False
        return http.client.HTTPSConnection(self.address, 8501, timeout=15, context=context)

    def status(self, method, path, body=None):
        return self.send(method, path, body)[0].status

    def call(self, method, path, body=None):
        response, text = self.send(method, path, body)
        assert response.status == 200, f"{method} {path}: {response.status} {text}"
        return json.loads(text) if text else None

    def get(self, path):
        return self.call("GET", path)

    def put(self, path, body=None):
        return self.call("PUT", path, body)

    def voters(self):
        """Returns the address of each voter by name, and asserts that there are no other Raft peers."""
        servers = self.get("operator/raft/configuration")["Servers"]
        assert all(server["Voter"] for server in servers), servers
        return {server["Node"]: server["Address"].removesuffix(":8300") for server in servers}

    def instances(self, service, node):
        """Returns the health entries of a service on a node, by address."""
        entries = [entry for entry in self.get(f"health/service/{service}") if entry["Node"]["Node"] == node]
        by_address = {entry["Service"]["Address"]: entry for entry in entries}
        assert len(by_address) == len(entries), f"several instances have the same address: {entries}"
        return by_address

    def services(self, node):
        """Returns all instances on a node."""
        return (self.get(f"catalog/node-services/{node}") or {}).get("Services") or []

    def nodes(self):
        return {node["Node"]: node for node in self.get("catalog/nodes")}

    def history(self, query):
        """Returns the newest changes that match, newest first."""
        return self.get(f"tribune/history?reverse&{query}")["Changes"]

    def register(self, node, service, address, port=8080, status=None, **fields):
        """Registers an instance through the catalog, with a check if `status` is given."""
        instance = {"ID": f"{service}-{address}-{port}", "Service": service, "Address": address, "Port": port, **fields}
        body = {"Node": node, "Address": "192.0.2.1", "SkipNodeUpdate": True, "Service": instance}
        if status:
            body["Check"] = {"CheckID": instance["ID"], "Name": "health", "ServiceID": instance["ID"], "Status": status}
        self.put("catalog/register", body)
        return instance["ID"]

    def deregister(self, node, instance=""):
        self.put("catalog/deregister", {"Node": node, "ServiceID": instance})

    def login(self, bearer_token, method="kubernetes"):
        """Returns the status and the body of the response."""
        response, text = self.using("").send("POST", "acl/login", {"AuthMethod": method, "BearerToken": bearer_token})
        return response.status, json.loads(text) if response.status == 200 else text

    def new_token(self, name, rules):
        """Creates a policy and a token that has it, and returns the secret."""
        self.put("acl/policy", {"Name": name, "Rules": rules})
        return self.put("acl/token", {"Policies": [{"Name": name}]})["SecretID"]


def dig(server, name, *options):
    """Returns the sorted answers."""
    return sorted(host.run("dig", "+short", "+time=2", "+tries=1", f"@{server}", name, *options).splitlines())
