"""A container: a process that is PID 1 of its own namespace, in a root that has only the image."""

import contextlib
import os
import re
import shlex
import shutil
import signal
from pathlib import Path

from . import host, kube
from .volumes import field

USER = "65532"
ENVIRONMENT = {
    "PATH": "/usr/local/bin:/bin",
    "CONSUL_CONFIG_DIR": "/consul/config",
    "KUBERNETES_SERVICE_HOST": "10.96.0.1",
    "KUBERNETES_SERVICE_PORT": "443",
}
# The image's real files, including its glibc, if there are any. Otherwise the binaries need the host's libraries.
IMAGE_ROOT = os.environ.get("TRIBUNE_TEST_IMAGE")
PROGRAMS = Path(IMAGE_ROOT, "bin") if IMAGE_ROOT else host.IMAGE
LIBRARIES = [] if IMAGE_ROOT else [path for path in ("/lib", "/lib64") if os.path.exists(path)]


def expand(text, variables):
    return re.sub(r"\$\((\w+)\)", lambda match: variables.get(match[1], match[0]), text)


class Container:
    def __init__(self, pod, spec):
        self.spec = spec
        self.environment = self._environment(pod.manifest)
        self.log = f"{pod.namespace}.{pod.name}.{spec['name']}"
        root = pod.directory / "roots" / spec["name"]
        self._write_root(root, pod)
        script = [["hostname", pod.name], ["mount", "-t", "proc", "proc", root / "proc"]]
        mounts = [(PROGRAMS, "/bin", True), ("/dev", "/dev", True), *((path, path, True) for path in LIBRARIES)]
        for mount in spec.get("volumeMounts", []):
            mounts.append((pod.volumes[mount["name"]].directory, mount["mountPath"], mount.get("readOnly")))
        for source, target, read_only in mounts:
            target = root / target.lstrip("/")
            target.mkdir(parents=True, exist_ok=True)
            script.append(["mount", "-o", "bind,ro" if read_only else "bind", source, target])
        command = [expand(word, self.environment) for word in spec["command"] + spec.get("args", [])]
        user = spec.get("securityContext", {}).get("runAsUser", USER)
        script.append(
            ["exec", "env", "-i", *map("=".join, self.environment.items())]
            + [shutil.which("chroot"), f"--userspec={user}:{USER}", root, *command]
        )
        self.parent = host.spawn(
            self.log,
            *("nsenter", f"--net=/run/netns/{pod.uid}", "unshare", "--pid", "--fork", "--mount", "--uts"),
            *("sh", "-ec", "\n".join(shlex.join(map(str, line)) for line in script)),
        )

    def _environment(self, manifest):
        variables = dict(ENVIRONMENT, HOSTNAME=manifest["metadata"]["name"])
        for variable in self.spec.get("env", []):
            source = variable.get("valueFrom", {})
            if reference := source.get("fieldRef"):
                value = field(manifest, reference["fieldPath"])
            elif reference := source.get("secretKeyRef"):
                value = kube.secret(manifest["metadata"]["namespace"], reference["name"])[reference["key"]]
            else:
                value = expand(variable.get("value", ""), variables)
            variables[variable["name"]] = value
        return variables

    @staticmethod
    def _write_root(root, pod):
        """Creates the directories and files. They belong to root, so the container cannot write to them."""
        if IMAGE_ROOT and not root.exists():
            # /bin is mounted instead of copied.
            shutil.copytree(IMAGE_ROOT, root, symlinks=True, ignore=lambda at, _: ["bin"] if at == IMAGE_ROOT else [])
        for directory in ("etc", "proc", "consul/config"):
            (root / directory).mkdir(parents=True, exist_ok=True)
        search = f"{pod.namespace}.svc.cluster.local svc.cluster.local cluster.local"
        (root / "etc/resolv.conf").write_text(f"nameserver {host.ADDRESS}\nsearch {search}\noptions ndots:5\n")
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{pod.address} {pod.name}\n")

    def exit_code(self):
        return self.parent.poll()

    def pid(self):
        """Returns the ID of the container's first process as the tests see it, or None if there is none."""
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                if int(stat.read_text().rpartition(")")[2].split()[1]) == self.parent.pid:
                    return int(stat.parent.name)
        return None

    def signal(self, number):
        if self.exit_code() is None and (pid := self.pid()):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def kill(self):
        while self.exit_code() is None:
            self.signal(signal.SIGKILL)

    def execute(self, *command):
        """Runs a command in the container, like `kubectl exec`."""
        enter = (shutil.which("nsenter"), f"--target={self.pid()}", "--all", "--root", "--wd", "-S", USER, "-G", USER)
        return host.attempt(*enter, *command, env=self.environment, timeout=60)
