"""The life of one fleet, as the examples set it up. Each step starts from the state that the previous one has left.

Every run of Ansible has -vvv and --diff. The last step searches all their output for secrets.
"""

import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from hosts import ADMIN_ADDRESS, KEY, LOGS, WORK, Host, create_network, eventually, run

EXAMPLES = Path(__file__).parents[2] / "examples"
PLAYBOOKS = WORK / "ansible"
PACKAGE = PLAYBOOKS / "tribune.deb"
INVITATION_PREFIX = "tribune-invite-"
PLAYBOOK_SECONDS_MAX = 1200

DC1 = [Host(f"server{number}", f"10.0.1.1{number}") for number in [1, 2, 3]]
DC2 = [Host(f"server{number + 3}", f"10.0.2.1{number}") for number in [1, 2, 3]]
server1, server2, server3 = DC1
server4, server5, server6 = DC2
web1 = Host("web1", "10.0.1.21")
web2 = Host("web2", "10.0.2.21")
web3 = Host("web3", "10.0.2.22")
scaled = Host("scaled1", "10.0.1.31")
fleet = [*DC1, *DC2, web1, web2]

# What no secret may appear in, by its source: the output of Ansible, and the journal and command lines of each host.
records = []
secrets = set()


class Playbook:
    """A run of ansible-playbook, which starts at once."""

    def __init__(self, name, *arguments):
        self.log = LOGS / f"{len(list(LOGS.glob('*.log'))) + 1:02}-{name}.log"
        with self.log.open("w") as output:
            command = ["ansible-playbook", "-vvv", "--diff", f"{name}.yml", *arguments]
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            self.process = subprocess.Popen(command, cwd=PLAYBOOKS, start_new_session=True, **streams)

    def finish(self):
        self.process.wait(PLAYBOOK_SECONDS_MAX)
        text = self.log.read_text()
        records.append((self.log, text))
        return text

    def succeeds(self):
        """Returns the names of the hosts that have changed."""
        text = self.finish()
        assert self.process.returncode == 0, f"{self.log}:\n{text[-6000:]}"
        return set(re.findall(r"^(\S+) +: ok=\d+ +changed=[1-9]", text, re.MULTILINE))

    def fails(self, reason):
        text = self.finish()
        errors = "".join(re.findall(r"^fatal: .*?^}", text, re.MULTILINE | re.DOTALL))
        assert self.process.returncode != 0 and reason in errors, f"no {reason!r} in {self.log}:\n{errors[-6000:]}"


def query(host, command):
    return json.loads(host.shell(f"tribune {command} -format=json"))


def open_invitations(server):
    return [invitation for invitation in query(server, "invite list") if invitation["Status"] == "open"]


def cluster_ids(server):
    return {datacenter["Name"]: datacenter["ClusterID"] for datacenter in query(server, "federation")["Datacenters"]}


def agent_pid(host):
    return host.shell("systemctl show --property=MainPID --value tribune")


def is_set_up(host):
    return host.succeeds("test -e /etc/tribune.d/00-agent.hcl")


def wait_for_name(host, name, answer):
    lookup = f"dig +short @127.0.0.1 -p 8600 {name} SRV | grep -F '{answer}'"
    eventually(f"{host.name} resolves {name}", lambda: host.succeeds(lookup))


def intercept(host, pattern, script):
    """Runs a script in place of the `tribune` commands that match a pattern, until `stop_intercepting`."""
    wrapper = f'#!/bin/sh\ncase "$*" in {pattern}) {script};; esac\nexec /usr/bin/tribune "$@"\n'
    host.shell("install /dev/stdin /usr/local/bin/tribune", stdin=wrapper)


def stop_intercepting(host):
    host.shell("rm /usr/local/bin/tribune")


def keep_records(host):
    records.append((f"the journal of {host.name}", host.shell("journalctl --no-pager --all --output=export")))
    records.append((f"the commands of {host.name}", host.shell("cat /var/log/commands")))


def reinstall(host):
    if host.pid:
        keep_records(host)
        host.power_off()
    host.install()
    host.power_on()


def repack(suffix):
    """Provides the package under test, with a suffix on its version."""
    tree = WORK / "package"
    shutil.rmtree(tree, ignore_errors=True)
    run("dpkg-deb", "--raw-extract", os.environ["TRIBUNE_TEST_DEB"], tree)
    control = tree / "DEBIAN/control"
    control.write_text(re.sub(r"^Version: .*", rf"\g<0>{suffix}", control.read_text(), flags=re.MULTILINE))
    run("dpkg-deb", "-Znone", "--build", tree, PACKAGE)


def boot_the_hosts():
    create_network()
    shutil.copytree(EXAMPLES / "ansible", PLAYBOOKS)
    repack("")
    os.environ.update(
        LC_ALL="C.UTF-8",
        ANSIBLE_HOME=str(WORK / "home"),
        ANSIBLE_SSH_CONTROL_PATH_DIR=str(WORK / "ssh"),
        ANSIBLE_REMOTE_USER="admin",
        ANSIBLE_PRIVATE_KEY_FILE=str(KEY),
        # The keepalives end a shared connection to a host that has lost power.
        ANSIBLE_SSH_COMMON_ARGS="-F /dev/null -o UserKnownHostsFile=/dev/null -o StrictHostKeyChecking=no "
        "-o ServerAliveInterval=2 -o ServerAliveCountMax=10",
        ANSIBLE_TIMEOUT="30",
    )
    for host in fleet:
        reinstall(host)


def a_failed_join_shows_its_error_and_leaves_no_invitation_open():
    Playbook("site", "-e", json.dumps({"tribune_primary": "dc3"})).fails("must each have a host in tribune_servers")

    # Something else has the gossip port, so `join` fails before it uses the invitation.
    server3.shell("systemd-run --unit=squatter python3 -m http.server 8301")
    Playbook("site").fails("8301")
    assert is_set_up(server2) and not is_set_up(server3)
    assert "revoked" in [invitation["Status"] for invitation in query(server1, "invite list")]
    assert open_invitations(server1) == []
    server3.shell("systemctl stop squatter")


def the_next_run_federates_two_datacenters():
    assert Playbook("site").succeeds() == {"server3", "server5", "server6", "web1", "web2"}
    for servers, client in [(DC1, web1), (DC2, web2)]:
        first = servers[0]
        assert {member["Name"] for member in query(first, "members")} == {host.name for host in [*servers, client]}
        assert query(first, "status")["Status"]["FailureTolerance"] == 1
        assert open_invitations(first) == []
        assert {invitation["MaxUses"] for invitation in query(first, "invite list")} == {1}
        first.shell("tribune kv put kept yes")
        secrets.add(first.shell("cat /etc/tribune.d/management.token"))
        secrets.add(first.shell("tribune backup secret"))
        secrets.add(re.search(r"\S{43}=", first.shell("tribune keyring -list").split("(LAN)")[1])[0])
    assert len(secrets) == 6

    server2.shell("tribune services register -name=db -port=5432")
    server5.shell("tribune services register -name=cache -port=6379")
    wait_for_name(web2, "db.service.dc1.consul", "5432 server2.node.dc1.consul.")
    wait_for_name(web1, "cache.service.dc2.consul", "6379 server5.node.dc2.consul.")


def another_run_changes_nothing():
    def state():
        files = "find /etc/tribune.d /usr/bin/tribune -printf '%p %C@\\n'"
        invitations = [query(server, "invite list") for server in [server1, server4]]
        return invitations, [(agent_pid(host), host.shell(files)) for host in fleet]

    before = state()
    assert Playbook("site").succeeds() == set()
    assert state() == before


def a_host_is_added_after_a_power_failure_and_a_killed_run():
    reinstall(web3)
    fleet.append(web3)
    with (PLAYBOOKS / "inventory.yml").open("a") as inventory:
        inventory.write(f"        web3: {{ ansible_host: {web3.address}, tribune_datacenter: dc2 }}\n")
    limit = "--limit=web3,server5"

    def start_until_join():
        web3.shell("rm -f /joining")
        playbook = Playbook("site", limit)
        eventually("web3 is joining", lambda: web3.succeeds("test -e /joining"))
        assert len(open_invitations(server5)) == 1
        return playbook

    intercept(web3, "join*", "touch /joining; exec sleep infinity")
    playbook = start_until_join()
    web3.power_off()
    playbook.fails("did not finish `tribune join`")
    assert open_invitations(server5) == []

    web3.power_on()
    playbook = start_until_join()
    # Ansible's workers have their own sessions, and end with the connection.
    os.killpg(playbook.process.pid, signal.SIGKILL)
    playbook.finish()
    web3.shell("pkill -x sleep")
    stop_intercepting(web3)
    assert len(open_invitations(server5)) == 1

    assert Playbook("site", limit).succeeds() == {"web3"}
    assert open_invitations(server5) == []
    wait_for_name(web3, "db.service.dc1.consul", "5432 server2.node.dc1.consul.")


def reinstalled_first_servers_join_and_create_nothing():
    before = cluster_ids(server2)
    keep_records(server1)
    server1.power_off()
    Playbook("site", "--limit=server1,server2", "-e", "tribune_wait=1s").fails("[server1]: UNREACHABLE")
    assert cluster_ids(server2) == before

    reinstall(server1)
    reinstall(server4)

    # Here, nothing that Ansible can see says that the datacenters exist.
    Playbook("site", "--limit=server1,server4").fails("Not creating dc1")
    assert not is_set_up(server1) and not is_set_up(server4)

    assert Playbook("site").succeeds() == {"server1", "server4"}
    for server in [server1, server4]:
        assert cluster_ids(server) == before
        assert server.shell("tribune kv get kept") == "yes"
        assert open_invitations(server) == []


def an_upgrade_stops_at_a_server_that_does_not_come_back():
    repack("+1")
    before = {host: agent_pid(host) for host in fleet}
    # The agent starts, but cannot reach the other servers, so systemd reports no failure.
    drop_in = "/etc/systemd/system/tribune.service.d/isolated.conf"
    isolation = "[Service]\nExecStartPre=+/usr/sbin/ip route add prohibit 10.0.2.0/24\n"
    server5.shell(f"install -D -m 0644 /dev/stdin {drop_in}; systemctl daemon-reload", stdin=isolation)

    Playbook("upgrade", "-e", "tribune_wait=45s").fails("as seen from server5")
    assert [host for host in fleet if agent_pid(host) != before[host]] == [server4, server5]
    server5.shell(f"rm {drop_in}; systemctl daemon-reload; ip route delete prohibit 10.0.2.0/24")

    before = {host: agent_pid(host) for host in fleet}
    Playbook("upgrade").succeeds()
    assert [host for host in fleet if agent_pid(host) == before[host]] == [server4, server5]
    for server in [server1, server4]:
        verify = "tribune backup verify -secret-file=- /var/backups/tribune-before-*+1.backup"
        server.shell(verify, stdin=server.shell("tribune backup secret"))


def a_rollback_restarts_one_server_at_a_time_while_writes_succeed():
    repack("")
    # The writers use the client agents, which therefore restart in a run of their own.
    loop = """while [ ! -e /stop ]; do
        count=$((count + 1))
        tribune kv put -token-file=/token "written/$count" x >/dev/null && echo "$count" || echo failed
        sleep 0.2
    done"""
    writers = []
    for server, client in [(server2, web1), (server5, web2)]:
        token = query(server, "acl token create -local -policy-name=global-management")["SecretID"]
        secrets.add(token)
        client.shell("cat >/token", stdin=token)
        writers.append((server, subprocess.Popen(client.command(loop), stdout=subprocess.PIPE, text=True)))
    Playbook("upgrade", "--limit=tribune_servers").succeeds()
    for client in [web1, web2]:
        client.shell("touch /stop")
    for server, writer in writers:
        results = writer.communicate(timeout=60)[0].split()
        print(f"figure: {len(results)} writes, of which {results.count('failed')} failed")
        assert results and "failed" not in results
        assert set(server.shell("tribune kv get -keys written/").split()) == {f"written/{key}" for key in results}

    # All hosts share one monotonic clock.
    moments = []
    for server in DC2 + DC1:
        for event in ["ActiveExit", "ActiveEnter"]:
            moments.append(int(server.shell(f"systemctl show --property={event}TimestampMonotonic --value tribune")))
    assert moments == sorted(moments), moments

    assert Playbook("upgrade").succeeds() == {"web1", "web2", "web3"}
    for host in fleet:
        assert "(deleted)" not in host.shell(f"readlink /proc/{agent_pid(host)}/exe")
        assert "+1" not in host.shell("dpkg-query --show tribune")
    assert Playbook("upgrade").succeeds() == set()


def cloud_init_enrolls_a_host_that_leaves_when_it_shuts_down():
    invitation = query(server2, "invite -client -uses=100 -ttl=720h")
    user_data = (EXAMPLES / "cloud-init.yaml").read_text()
    for name, value in [
        ("@INVITATION@", invitation["Code"]),
        ("@PACKAGE_URL@", f"http://{ADMIN_ADDRESS}:8000/tribune.deb"),
        ("@PACKAGE_SHA256@", hashlib.sha256(PACKAGE.read_bytes()).hexdigest()),
    ]:
        user_data = user_data.replace(name, value)
    serve = [sys.executable, "-m", "http.server", "--directory", PLAYBOOKS, "8000"]
    downloads = subprocess.Popen(serve, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    scaled.install(user_data)
    scaled.power_on()
    scaled.shell("cloud-init status --wait || { cat /var/log/cloud-init-output.log; exit 1; }")
    scaled.shell("cloud-init schema --config-file /var/lib/cloud/seed/nocloud/user-data")
    downloads.terminate()
    wait_for_name(scaled, "cache.service.dc2.consul", "6379 server5.node.dc2.consul.")
    assert not scaled.succeeds("runuser -u admin cat /etc/tribune.d/group.invitation")
    records.append(("the logs of cloud-init", scaled.shell("cat /var/log/cloud-init*.log")))
    keep_records(scaled)

    scaled.succeeds("systemctl poweroff")
    eventually("the host has left", lambda: scaled.name not in server2.shell("tribune catalog nodes"))
    server2.shell(f"tribune invite revoke {invitation['ID']}")


def a_datacenter_that_has_lost_its_hosts_is_not_created_again():
    for host in [*DC2, web2, web3]:
        reinstall(host)
    Playbook("site").fails("Not creating dc2, because the primary knows it")
    assert not any(is_set_up(host) for host in DC2)

    # Only a client host still has a trace of the primary.
    for host in DC1:
        reinstall(host)
    Playbook("site").fails("have been set up before: web1.")
    assert not any(is_set_up(host) for host in DC1)


def no_secret_was_printed_logged_or_passed_as_an_argument():
    for host in fleet:
        keep_records(host)
    # These prove that the records are complete enough to have shown a secret.
    for evidence in ["tribune join -wan -invite-file=-", "Invoked with _raw_params=tribune", "SSH: EXEC"]:
        assert any(evidence in text for _, text in records), evidence
    for source, text in records:
        for secret in [INVITATION_PREFIX, *secrets]:
            assert secret not in text, f"a secret is in {source}"


STEPS = [
    boot_the_hosts,
    a_failed_join_shows_its_error_and_leaves_no_invitation_open,
    the_next_run_federates_two_datacenters,
    another_run_changes_nothing,
    a_host_is_added_after_a_power_failure_and_a_killed_run,
    reinstalled_first_servers_join_and_create_nothing,
    an_upgrade_stops_at_a_server_that_does_not_come_back,
    a_rollback_restarts_one_server_at_a_time_while_writes_succeed,
    cloud_init_enrolls_a_host_that_leaves_when_it_shuts_down,
    a_datacenter_that_has_lost_its_hosts_is_not_created_again,
    no_secret_was_printed_logged_or_passed_as_an_argument,
]

if __name__ == "__main__":
    for step in STEPS:
        started = time.monotonic()
        step()
        print(f"ok: {step.__name__} ({time.monotonic() - started:.0f} s)")
