"""`exec=`, which takes addresses from the output of a program."""

from pathlib import Path

from agents import new_address, new_directory, start_agent, wait_for
from joining import SERVER, JoinTest, gossip, script, wan_server


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().split()[2] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


class ExecTest(JoinTest):
    def test_the_program_runs_again_on_every_attempt(self):
        file = new_directory() / "addresses"
        agent = start_agent(self, {"retry_join": [f"exec=cat {file}"]})
        wait_for(lambda: "will retry" in agent.log(), True)
        server = start_agent(self, SERVER)
        file.write_text(server.address)
        self.assert_joins(agent, server)

    def test_start_join_accepts_it(self):
        server = start_agent(self, SERVER).wait_for_leader()
        self.assert_joins(start_agent(self, {"start_join": [f"exec=echo {server.address}"]}), server)

    def test_datacenters_federate(self):
        for key in ["start_join_wan", "retry_join_wan"]:
            with self.subTest(key):
                first = start_agent(self, wan_server()).wait_for_leader()
                second = start_agent(self, {**wan_server("dc2"), key: [f"exec=echo {first.address}"]})
                self.assert_joins(second, first, "?wan=1")

    def test_addresses_are_separated_by_any_whitespace(self):
        a, b, c = (new_address() for _ in range(3))
        program = script(rf"printf ' {a}\t{b}:1\r\n\n{c}'; echo {new_address()} >&2")
        self.assertEqual(self.attempt(f"exec={program}"), gossip(a, c) | {f"{b}:1"})

    def test_an_invalid_address_does_not_hide_the_others(self):
        address = new_address()
        self.assertEqual(self.attempt(f"exec=echo 127.0.0.1:port {address}"), gossip(address))

    def test_arguments_reach_the_program_without_a_shell(self):
        program = script('printf "%s\\n" "$@" > "$0.arguments"')
        self.attempt(f'exec={program} $HOME ; key=value "two words" *')
        self.assertEqual(
            Path(f"{program}.arguments").read_text().splitlines(), ["$HOME", ";", "key=value", "two words", "*"]
        )

    def test_output_is_not_another_join_string(self):
        inner = script('touch "$0.ran"')
        self.assertEqual(self.attempt(f"exec=echo exec={inner}"), set())
        self.assertFalse(Path(f"{inner}.ran").exists())

    def test_the_output_of_a_program_that_fails_is_ignored(self):
        program = script(f"echo {new_address()}; echo no credentials >&2; exit 3")
        self.assertEqual(self.attempt(f"exec={program}"), set())
        self.assertIn("no credentials", self.log)

    def test_a_missing_program_is_reported(self):
        self.assertEqual(self.attempt("exec=/missing/discover"), set())
        self.assertRegex(self.log, "WARN.*/missing/discover")

    def test_endless_output_is_an_error(self):
        self.assertEqual(self.attempt(f"exec=yes {new_address()}"), set())

    def test_a_program_that_hangs_is_killed_with_its_children_and_other_addresses_are_tried(self):
        program = script('sleep 100 & echo $! > "$0.pid"; wait')
        server = start_agent(self, SERVER)
        self.assert_joins(start_agent(self, {"retry_join": [f"exec={program}", server.address]}), server)
        wait_for(lambda: is_running(int(Path(f"{program}.pid").read_text())), False)

    def test_arguments_are_neither_logged_nor_shown(self):
        strings = ["exec=false secret_access_key=hidden-secret --password hidden-secret"]
        agent = start_agent(self, wan_server(retry_join_wan=strings, log_level="trace")).wait_for_leader()
        wait_for(lambda: "failed to join" in agent.log(), True)
        # A server does not bootstrap while it cannot look up its join addresses.
        waiting = start_agent(self, {**SERVER, "retry_join": strings, "log_level": "trace"})
        wait_for(lambda: "not bootstrapping" in waiting.log(), True)
        reports = [agent.get("/v1/agent/self"), agent.get("/v1/tribune/datacenters"), agent.log()]
        for report in [*reports, waiting.get("/v1/agent/self"), waiting.log()]:
            self.assertNotIn("hidden-secret", str(report))
