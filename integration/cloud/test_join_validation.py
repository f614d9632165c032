"""Join strings that the configuration or the HTTP API must reject."""

import json
import os
from pathlib import Path
from urllib.parse import quote

from agents import DEADLINE_SECONDS, Agent, start_agent, tribune
from joining import JoinTest, script, wan_server

AWS = "provider=aws tag_key=cluster tag_value=production secret_access_key=hidden-secret access_key_id=id"
VALID = [
    AWS,
    f"{AWS} region=eu-west-1 addr_type=public_v6 endpoint=https://ec2.example.test",
    'provider=aws tag_key="a key" tag_value="a \\"value\\""',
    "provider=srv service=tribune domain=example.test proto=tcp nameserver=127.0.0.1:53",
    "exec=/not/installed/yet argument",
]
# Each string, and what its error must mention.
INVALID = [
    ("provider=azure tag_name=cluster secret_access_key=hidden-secret", "exec="),
    ("provider=k8s kubeconfig=/etc/kubeconfig", "exec=tribune-kubernetes discover"),
    (f"{AWS} tag_kye=cluster", "tag_kye"),
    (f"{AWS} addr_type=private_v5", "addr_type"),
    ("provider=aws tag_key=cluster", "tag_value"),
    ('provider=aws tag_key=k tag_value=v secret_access_key="hidden-secret', "quote"),
    ("provider=aws tag_key=k tag_value=v secret_access_key= hidden-secret", "retry_join"),
    ("tag_key=k tag_value=v secret_access_key=hidden-secret", "provider"),
    ("provider=srv service=tribune", "domain"),
    ("provider=srv service=tribune domain=example.test nameserver=nowhere", "nameserver"),
    ("exec=", "exec"),
]


def validate(key, string):
    result = tribune("validate", Agent({**wan_server(), key: [string]}, address="127.0.0.1").config_file, check=False)
    return result.returncode, result.stdout + result.stderr


class ValidationTest(JoinTest):
    def test_validate_accepts_valid_strings(self):
        for string in VALID:
            with self.subTest(string):
                status, output = validate("retry_join", string)
                self.assertEqual(status, 0, output)

    def test_validate_explains_invalid_strings_without_showing_secrets(self):
        for string, explanation in INVALID:
            with self.subTest(string):
                status, output = validate("retry_join", string)
                self.assertEqual(status, 1, output)
                self.assertIn(explanation, output)
                self.assertNotIn("hidden-secret", output)

    def test_every_list_is_validated(self):
        for key in ["retry_join", "retry_join_wan", "start_join", "start_join_wan"]:
            with self.subTest(key):
                status, output = validate(key, "provider=gce tag_value=cluster")
                self.assertEqual(status, 1, output)
                self.assertIn(key, output)

    def test_an_agent_does_not_start_with_an_invalid_string(self):
        agent = start_agent(self, {"retry_join": [INVALID[0][0]]})
        self.assertEqual(agent.process.wait(DEADLINE_SECONDS), os.EX_CONFIG)
        self.assertIn("exec=", agent.log())
        self.assertNotIn("hidden-secret", agent.log())

    def test_the_api_does_not_accept_join_strings(self):
        agent = start_agent(self, wan_server(log_level="trace")).wait_for_leader()
        program = script('touch "$0.ran"')
        for string in [f"exec={program}", f" exec={program}", f"{AWS} region=eu-west-1 endpoint=127.0.0.1:1"]:
            for query in ["", "?wan=1"]:
                with self.subTest(string=string, query=query):
                    status, text = agent.request("PUT", f"/v1/agent/join/{quote(string, safe='')}{query}")
                    self.assertGreaterEqual(status, 400)
                    self.assertIn("configuration", text)
                    self.assertNotIn("hidden-secret", text)
        self.assertFalse(Path(f"{program}.ran").exists())
        self.assertNotIn("hidden-secret", json.dumps(agent.get("/v1/tribune/datacenters")))
