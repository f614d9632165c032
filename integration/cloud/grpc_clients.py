"""Runs the real gRPC clients, grpc-go and grpcio, and the backends that they call."""

import atexit
import functools
import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from agents import DEADLINE_SECONDS, environment, new_directory, tribune
from deployment import APP_TOKEN

PROGRAMS = {
    "grpc-go": [Path(os.environ["TRIBUNE_TEST_CLOUD_CLIENTS"]) / "go-client"],
    "grpcio": [sys.executable, "-B", Path(__file__).with_name("client.py")],
}
# The result of a call that fails at once. One that hangs has status 4.
UNAVAILABLE = "status 14"


def start_backend():
    """Starts a gRPC server that names its address in the trailer `backend`, and returns that address."""

    def check(_request, context):
        context.set_trailing_metadata([("backend", address)])
        return b""

    methods = {"Check": grpc.unary_unary_rpc_method_handler(check)}
    server = grpc.server(
        ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("grpc.health.v1.Health", methods)]
    )
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    atexit.register(server.stop, None)
    return address


@functools.cache
def backends():
    """Returns the addresses of three backends that all tests share."""
    return [start_backend() for _ in range(3)]


class Clients:
    """One process of each library for each of `agents`, configured by `tribune xds bootstrap` with `options`."""

    def __init__(self, test, agents, *options, token=APP_TOKEN, port=None):
        self.processes = {}
        self.log_file = new_directory() / "log"
        test.addCleanup(self.stop)
        for agent in agents:
            address = f"{agent.address}:{port}" if port else agent.xds
            bootstrap = tribune("xds", "bootstrap", f"-xds-addr={address}", *options, env={"CONSUL_HTTP_TOKEN": token})
            env = environment({"GRPC_XDS_BOOTSTRAP_CONFIG": bootstrap.stdout})
            for library, command in PROGRAMS.items():
                with open(self.log_file, "a") as log:
                    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log, "text": True}
                    self.processes[f"{library} at {agent.name}"] = subprocess.Popen(command, env=env, **pipes)

    def stop(self):
        for process in self.processes.values():
            with process:
                process.kill()

    def log(self):
        """Returns the errors that the clients have reported."""
        return self.log_file.read_text()

    def call(self, name, count):
        """Makes all clients call `name` concurrently, and returns the results of each."""
        for process in self.processes.values():
            print(name, count, file=process.stdin, flush=True)
        lines = {client: process.stdout.readline() for client, process in self.processes.items()}
        assert all(lines.values()), f"a client has exited: {lines}\n{self.log()}"
        return {client: json.loads(line) for client, line in lines.items()}

    def expect(self, name, expected):
        """Asserts that 40 calls of each client have only the `expected` results."""
        results = self.call(name, 40)
        assert all(set(found) <= expected for found in results.values()), f"{results}\n{self.log()[-2000:]}"

    def converge(self, name, expected, meanwhile=frozenset()):
        """Calls until every client has exactly the `expected` results. Until then, `meanwhile` may occur too."""
        deadline = time.monotonic() + DEADLINE_SECONDS
        while True:
            results = self.call(name, 20)
            if all(set(found) == expected for found in results.values()):
                return
            is_allowed = all(set(found) <= expected | meanwhile for found in results.values())
            assert is_allowed and time.monotonic() < deadline, f"not {expected}: {results}\n{self.log()[-2000:]}"
