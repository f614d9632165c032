"""Debian hosts with their own systemd and sshd: overlays of one root directory, on one bridge.

.ci/ansible starts this in new network, mount and PID namespaces, so no host outlives the suite.
"""

import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

ROOT = Path(os.environ["TRIBUNE_TEST_DEBIAN"])
WORK = Path(os.environ["TRIBUNE_TEST_WORK"])
CGROUP = Path(os.environ["TRIBUNE_TEST_CGROUP"])
LOGS = Path(os.environ["TRIBUNE_TEST_LOGS"])
ADMIN_ADDRESS = "10.0.0.10"
KEY = WORK / "key"
# Generous, because all hosts share the processors of one machine.
DEADLINE_SECONDS = 300

# Runs as PID 1 of the host, and boots it as a container engine would.
BOOT = """
root=$1
echo $$ >"$2/cgroup.procs"
mount -t overlay overlay -o "lowerdir=$3,upperdir=$root.upper,workdir=$root.work" "$root"
mount -t proc proc "$root/proc"
mount --bind "$root/proc/sys" "$root/proc/sys"
mount -o remount,bind,ro "$root/proc/sys"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t tmpfs tmpfs "$root/run"
exec env -i container=other PATH=/usr/sbin:/usr/bin:/sbin:/bin unshare --cgroup sh -c '
    mount -t cgroup2 cgroup2 "$1/sys/fs/cgroup" && exec chroot "$1" /lib/systemd/systemd' sh "$root"
"""


def run(*command, check=True, stdin=""):
    # The export format of the journal has binary fields.
    result = subprocess.run(command, input=stdin, capture_output=True, errors="replace", timeout=DEADLINE_SECONDS)
    assert not check or result.returncode == 0, f"{command} failed:\n{result.stdout}{result.stderr}"
    return result


def eventually(what, condition):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.3)
    return result


def create_network():
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "lan", "up", "type", "bridge")
    run("ip", "address", "add", f"{ADMIN_ADDRESS}/16", "dev", "lan")
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", KEY)


class Host:
    """A host that has the user `admin`, with passwordless sudo, and no Tribune."""

    def __init__(self, name, address):
        self.name = name
        self.address = address
        self.disk = WORK / name / "root.upper"
        self.process = None
        self.pid = None
        self.has_network = False

    def install(self, user_data=None):
        """Gives the host a new disk. cloud-init runs only on a host with user data."""
        shutil.rmtree(WORK / self.name, ignore_errors=True)
        for directory in ["root", "root.upper", "root.work"]:
            (WORK / self.name / directory).mkdir(parents=True)
        files = {
            "etc/hostname": f"{self.name}\n",
            "etc/hosts": f"127.0.0.1 localhost\n{self.address} {self.name}\n",
            "etc/ssh/admin_keys": KEY.with_suffix(".pub").read_text(),
        }
        if user_data is None:
            files["etc/cloud/cloud-init.disabled"] = ""
        else:
            # The minimal system lacks the locale that cloud-init would select.
            files["etc/cloud/cloud.cfg.d/99-locale.cfg"] = "locale: false\n"
            files["var/lib/cloud/seed/nocloud/meta-data"] = f"instance-id: {self.name}\n"
            files["var/lib/cloud/seed/nocloud/user-data"] = user_data
        for path, text in files.items():
            (self.disk / path).parent.mkdir(parents=True, exist_ok=True)
            (self.disk / path).write_text(text)

    def power_on(self):
        if not self.has_network:
            run("ip", "netns", "add", self.name)
            run("ip", "link", "add", "name", self.name, "type", "veth", "peer", "name", "eth0", "netns", self.name)
            run("ip", "link", "set", "dev", self.name, "up", "master", "lan")
            run("ip", "-n", self.name, "address", "add", f"{self.address}/16", "dev", "eth0")
            for link in ["lo", "eth0"]:
                run("ip", "-n", self.name, "link", "set", link, "up")
            self.has_network = True
        cgroup = CGROUP / f"{self.name}-{time.monotonic_ns()}"
        cgroup.mkdir(parents=True)
        namespaces = ["nsenter", f"--net=/run/netns/{self.name}", "unshare", "--mount", "--ipc", "--uts", "--pid"]
        boot = ["--fork", "--kill-child", "bash", "-ec", BOOT, "bash", WORK / self.name / "root", cgroup, ROOT]
        with (LOGS / f"boot-{self.name}.txt").open("a") as log:
            self.process = subprocess.Popen(namespaces + boot, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        find_systemd = ["pgrep", "-x", "-P", str(self.process.pid), "systemd"]
        self.pid = eventually(f"{self.name} runs systemd", lambda: run(*find_systemd, check=False).stdout.strip())
        eventually(f"{self.name} runs sshd", lambda: self.succeeds("systemctl is-active ssh"))

    def power_off(self):
        os.kill(int(self.pid), signal.SIGKILL)
        self.process.wait()
        self.pid = None

    def command(self, script):
        """Returns the command line that runs a script as root on the host."""
        environment = ["env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"]
        return [*environment, "nsenter", "--all", "--root", "--wd", "--target", self.pid, "sh", "-ec", script]

    def shell(self, script, stdin=""):
        return run(*self.command(script), stdin=stdin).stdout.strip()

    def succeeds(self, script):
        return run(*self.command(script), check=False).returncode == 0
