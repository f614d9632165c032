"""Envoy with the output of `tribune xds bootstrap -envoy`. Needs `envoy` in PATH."""

import collections
import http.client
import http.server
import json
import shutil
import subprocess
import threading

from agents import PORTS, ca_file, free_port, new_directory, tribune, wait_for
from deployment import DeploymentTest, read_service


class Backend(http.server.BaseHTTPRequestHandler):
    """Responds with its own address."""

    def do_GET(self):
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n127.0.0.1:%d" % self.server.server_port)


def get(port, path="/"):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    try:
        connection.request("GET", path)
        return connection.getresponse().read().decode()
    finally:
        connection.close()


def loopback(port):
    return {"socket_address": {"address": "127.0.0.1", "port_value": port}}


def setUpModule():
    if not shutil.which("envoy"):
        raise RuntimeError("these tests need Envoy: install it, and add `envoy` to PATH")


class EnvoyTest(DeploymentTest):
    def start_backend(self):
        server = http.server.HTTPServer(("127.0.0.1", 0), Backend)
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        return f"127.0.0.1:{server.server_port}"

    def start_envoy(self, *options):
        """Starts Envoy with a listener that forwards to the service."""
        self.port, self.admin_port = free_port(), free_port()
        token = self.deployment.create_token(read_service(self.name))["SecretID"]
        config = json.loads(tribune("xds", "bootstrap", "-envoy", f"-token={token}", *options).stdout)
        proxy_type = "type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy"
        proxy = {"name": "proxy", "typed_config": {"@type": proxy_type, "stat_prefix": "test", "cluster": self.name}}
        listener = {"address": loopback(self.port), "filter_chains": [{"filters": [proxy]}]}
        config["static_resources"]["listeners"] = [listener]
        config["admin"] = {"address": loopback(self.admin_port)}
        file = new_directory() / "envoy.json"
        file.write_text(json.dumps(config))
        envoy = subprocess.Popen(["envoy", "-c", file, "--concurrency", "1", "--disable-hot-restart", "-l", "error"])
        self.addCleanup(envoy.wait)
        self.addCleanup(envoy.kill)

    def responders(self, count=20):
        return collections.Counter(get(self.port) for _ in range(count))

    def test_envoy_follows_weights_zones_and_health(self):
        light, heavy, far = (self.start_backend() for _ in range(3))
        self.register(light, Locality={"Zone": "a"})
        self.register(heavy, Locality={"Zone": "a"}, Weights={"Passing": 3, "Warning": 1})
        self.register(far, Locality={"Zone": "b"})
        self.register("localhost:1", Locality={"Zone": "a"})
        self.start_envoy(f"-xds-addr={self.deployment.client.xds}", "-zone=a")
        wait_for(lambda: set(self.responders()), {light, heavy})
        counts = self.responders(400)
        self.assertEqual(counts[light] + counts[heavy], 400)
        self.assertTrue(80 <= counts[light] <= 120, counts)

        self.register(light, "critical")
        self.register(heavy, "critical")
        wait_for(lambda: set(self.responders()), {far})
        self.register(light, Locality={"Zone": "a"})
        wait_for(lambda: set(self.responders()), {light})
        rejections = get(self.admin_port, "/stats?filter=update_rejected").splitlines()
        self.assertEqual({line.split()[-1] for line in rejections}, {"0"}, rejections)

    def test_envoy_connects_with_tls_and_learns_of_a_new_service(self):
        address = f"{self.deployment.server.address}:{PORTS['xds_tls']}"
        self.start_envoy(f"-xds-addr={address}", f"-ca-file={ca_file()}")
        wait_for(lambda: get(self.admin_port, "/ready").strip(), "LIVE")
        backend = self.start_backend()
        self.register(backend)
        wait_for(lambda: set(self.responders()), {backend})
