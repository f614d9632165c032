"""Starts Tribune agents on loopback addresses, and waits for conditions.

Each agent has its own address, and all use the same ports, as hosts do. The ports lie below the ephemeral range, so no
outgoing connection can take one while its agent restarts.
"""

import atexit
import functools
import http.client
import itertools
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path

BINARY = str(Path(os.environ["TRIBUNE_PROGRAM"]).resolve())
DEADLINE_SECONDS = 45
NETWORK = f"127.{random.randrange(100, 200)}.{random.randrange(256)}"

_root = tempfile.mkdtemp(prefix="tribune-cloud-")
atexit.register(shutil.rmtree, _root, ignore_errors=True)
_hosts = itertools.count(10)
_ports = itertools.count(random.randrange(20000, 30000))
# Proxies would take requests off loopback.
for _name in [name for name in os.environ if name.lower().endswith("_proxy")]:
    del os.environ[_name]


def new_address():
    """Returns a loopback address that nothing in this process has used."""
    return f"{NETWORK}.{next(_hosts)}"


def new_directory():
    """Returns an empty directory that is removed at exit."""
    return Path(tempfile.mkdtemp(dir=_root))


def free_port():
    """Returns a port that is free for TCP and UDP on all addresses."""
    for port in _ports:
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("", port))
                udp.bind(("", port))
            except OSError:
                continue
        return port


PORTS = {name: free_port() for name in ("http", "server", "serf_lan", "serf_wan", "xds", "xds_tls")}


def eventually(check):
    """Calls `check` until it raises no assertion or connection error, and returns its result."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while True:
        try:
            return check()
        except (AssertionError, OSError, http.client.HTTPException):
            if time.monotonic() > deadline:
                raise
        time.sleep(0.05)


def wait_for(read, expected):
    """Waits until `read` returns `expected`."""

    def check():
        found = read()
        assert found == expected, f"expected {expected!r}, found {found!r}"

    eventually(check)


def environment(extra=None):
    """Returns an environment without the caller's Consul, AWS or gRPC settings."""
    return {"PATH": os.environ["PATH"], "HOME": _root, **(extra or {})}


def tribune(*arguments, env=None, cwd=None, check=True):
    """Runs a command to its end."""
    options = {"capture_output": True, "text": True, "timeout": DEADLINE_SECONDS}
    result = subprocess.run([BINARY, *map(str, arguments)], env=environment(env), cwd=cwd, **options)
    assert not check or result.returncode == 0, f"{arguments}: {result.stdout}{result.stderr}"
    return result


@functools.cache
def ca_file():
    """Returns the certificate of the CA that all agents trust."""
    directory = new_directory()
    tribune("tls", "ca", "create", cwd=directory)
    return directory / "consul-agent-ca.pem"


def issue_certificate(*options):
    """Returns the TLS configuration keys for a new certificate."""
    directory = new_directory()
    ca = [f"-ca={ca_file()}", f"-key={ca_file().with_name('consul-agent-ca-key.pem')}"]
    tribune("tls", "cert", "create", *ca, *options, cwd=directory)
    certificate, key = next(directory.glob("*-0.pem")), next(directory.glob("*-key.pem"))
    return {"ca_file": str(ca_file()), "cert_file": str(certificate), "key_file": str(key)}


class Agent:
    """An agent process. `config` holds its configuration keys; `token` is sent with API requests."""

    def __init__(self, config, address=None, env=None, token=""):
        self.address = address or new_address()
        self.name = config.get("node_name", "node-" + self.address.replace(".", "-"))
        self.xds = f"{self.address}:{PORTS['xds']}"
        self.env, self.token = env, token
        self.directory = new_directory()
        self.config_file = self.directory / "agent.json"
        ports = {name: PORTS[name] for name in ("http", "server", "serf_lan", "serf_wan")}
        defaults = {
            "node_name": self.name,
            "data_dir": str(self.directory / "data"),
            "bind_addr": self.address,
            "client_addr": self.address,
            "retry_interval": "1s",
            "retry_interval_wan": "1s",
        }
        ports = {**ports, "dns": -1, **config.get("ports", {})}
        self.config_file.write_text(json.dumps({**defaults, **config, "ports": ports}))
        self.process = None
        atexit.register(self.kill)

    def start(self):
        """Starts the process without waiting for it."""
        with open(self.directory / "log", "a") as log:
            command = [BINARY, "agent", f"-config-file={self.config_file}"]
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=environment(self.env))
        return self

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def freeze(self):
        """Stops the process with its connections open, which looks like a partition to its peers."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def log(self):
        return (self.directory / "log").read_text()

    def request(self, method, path, body=None):
        """Returns the status and the text of a response."""
        if self.process.poll() is not None:
            raise RuntimeError(f"{self.name} has exited:\n{self.log()}")
        connection = http.client.HTTPConnection(self.address, PORTS["http"], timeout=DEADLINE_SECONDS)
        try:
            connection.request(method, path, body and json.dumps(body), {"X-Consul-Token": self.token})
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def call(self, method, path, body=None):
        """Returns the JSON of a response, which must have status 200."""
        status, text = self.request(method, path, body)
        assert status == 200, f"{method} {path} on {self.name}: {status} {text}"
        return json.loads(text or "null")

    def get(self, path):
        return self.call("GET", path)

    def put(self, path, body=None):
        return self.call("PUT", path, body)

    def run(self, *arguments):
        """Runs a command against this agent."""
        env = {"CONSUL_HTTP_ADDR": f"{self.address}:{PORTS['http']}", "CONSUL_HTTP_TOKEN": self.token}
        return tribune(*arguments, env=env)

    def wait_for_leader(self):
        """Waits until a read through this agent reaches a leader."""
        eventually(lambda: self.get("/v1/catalog/nodes"))
        return self

    def members(self, query=""):
        """Returns the addresses of the live members."""
        return {member["Addr"] for member in self.get(f"/v1/agent/members{query}") if member["Status"] == 1}

    def metric(self, suffix):
        """Returns the value of the Prometheus series whose name ends in `suffix`, or 0 if there is none."""
        lines = self.request("GET", "/v1/agent/metrics?format=prometheus")[1].splitlines()
        series = (line.rsplit(" ", 1) for line in lines if line and not line.startswith("#"))
        return sum(float(value) for name, value in series if name.split("{")[0].endswith(suffix))


def start_agent(test, config, **options):
    """Starts an agent that is killed at the end of `test`."""
    agent = Agent(config, **options).start()
    test.addCleanup(agent.kill)
    return agent
