"""What the tests of join strings share."""

import re
import unittest

from agents import DEADLINE_SECONDS, PORTS, issue_certificate, new_directory, start_agent, wait_for

SERVER = {"server": True, "bootstrap": True}


def wan_server(datacenter="dc1", **config):
    """Returns the configuration of a server that can federate."""
    return {**SERVER, "datacenter": datacenter, **issue_certificate("-server", f"-dc={datacenter}"), **config}


def gossip(*hosts):
    """Returns the LAN gossip addresses of `hosts`."""
    return {f"{host}:{PORTS['serf_lan']}" for host in hosts}


def script(text):
    """Returns the path of a new shell script."""
    file = new_directory() / "discover"
    file.write_text(f"#!/bin/sh\n{text}\n")
    file.chmod(0o755)
    return file


class JoinTest(unittest.TestCase):
    maxDiff = None

    def attempt(self, *strings, env=None):
        """Runs an agent that tries once to join, and fails. Returns the addresses tried, and sets `self.log`."""
        agent = start_agent(self, {"retry_join": strings, "retry_max": 1, "log_level": "trace"}, env=env)
        agent.process.wait(DEADLINE_SECONDS)
        self.log = agent.log()
        self.assertIn("(retry_max)", self.log)
        return set(re.findall(r"failed to join .*?address=(\S+)", self.log))

    def assert_joins(self, agent, other, query=""):
        wait_for(lambda: agent.members(query), {agent.address, other.address})
