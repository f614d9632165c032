"""The directories, programs and network of the namespaces that the tests run in."""

import os
import shutil
import subprocess
import tempfile
import threading
from pathlib import Path

ADDRESS = "10.244.0.1"
LOGS = Path(tempfile.mkdtemp(prefix="tribune-kubernetes-"))
STATE = Path("/run/cluster")
# The contents of /bin in the image.
IMAGE = STATE / "image"
KUBECONFIG = STATE / "kubeconfig"


def prepare():
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    IMAGE.mkdir(parents=True)
    for program in ("tribune", "tribune-kubernetes"):
        shutil.copy(Path(os.environ["TRIBUNE_TEST_BIN"], program), IMAGE)
    programs = Path(os.environ["TRIBUNE_TEST_KUBERNETES_BIN"]).resolve()
    os.environ.update(PATH=f"{IMAGE}:{programs}:{os.environ['PATH']}", HOME=str(STATE))
    ip(
        "link set lo up",
        "link add cluster type bridge",
        f"address add {ADDRESS}/16 dev cluster",
        "link set cluster up",
        "route add default dev cluster",
    )
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


def attempt(*command, timeout=240, **options):
    """Runs a command and returns its result, whether it succeeds or not."""
    return subprocess.run(command, capture_output=True, text=True, timeout=timeout, **options)


def run(*command, **options):
    """Runs a command that must succeed and returns its output."""
    return output_of(attempt(*command, **options))


def output_of(result):
    command = " ".join(map(str, result.args))
    assert result.returncode == 0, f"{command} exited with {result.returncode}:\n{result.stdout}{result.stderr}"
    return result.stdout


def ip(*commands, namespace=None):
    run("ip", *(["-n", namespace] if namespace else []), "-batch", "-", input="\n".join(commands))


def log_path(name):
    return LOGS / f"{name}.log"


def spawn(name, *command, **options):
    """Starts a process that appends its output to the log `name`."""
    with log_path(name).open("a") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=STATE, **options)


def background(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread
