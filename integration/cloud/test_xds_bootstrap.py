"""The output of `tribune xds bootstrap`. The other modules pass it to real clients."""

import json
import unittest

from agents import new_directory, tribune


def bootstrap(*options, env=None):
    return json.loads(tribune("xds", "bootstrap", *options, env=env).stdout)


class BootstrapTest(unittest.TestCase):
    def test_the_default_is_the_local_agent_without_a_zone_or_token(self):
        config = bootstrap()
        server = {
            "server_uri": "127.0.0.1:8504",
            "channel_creds": [{"type": "insecure"}],
            "server_features": ["xds_v3"],
        }
        self.assertEqual(config["xds_servers"], [server])
        self.assertTrue(config["node"]["id"])
        self.assertEqual(config["node"]["locality"], {}, "Node.js requires the field")
        self.assertNotIn("token", config["node"].get("metadata", {}))

    def test_options_describe_the_node(self):
        node = bootstrap("-node-id=host1", "-zone=a", "-token=secret")["node"]
        expected = {"id": "host1", "locality": {"zone": "a"}, "metadata": {"token": "secret"}}
        self.assertEqual(node, expected)
        self.assertEqual(bootstrap("-any-zone")["node"]["metadata"], {"zones": "any"})

    def test_a_token_in_an_option_precedes_the_environment(self):
        file = new_directory() / "token"
        file.write_text("from-file\n")
        for options, expected in [([], "from-env"), ([f"-token-file={file}"], "from-file"), (["-token=flag"], "flag")]:
            config = bootstrap(*options, env={"CONSUL_HTTP_TOKEN": "from-env"})
            self.assertEqual(config["node"]["metadata"]["token"], expected)

    def test_a_missing_token_file_is_an_error(self):
        result = tribune("xds", "bootstrap", f"-token-file={new_directory()}/missing", check=False)
        self.assertEqual((result.returncode, result.stdout), (1, ""))
