"""The scheduler and the kubelets of five nodes. Pods with another `schedulerName` are left alone."""

import contextlib
import time

from . import control_plane, host, kube
from .pod import Pod, may_start
from .waiting import NOT_YET

ZONE = "topology.kubernetes.io/zone"
HOSTNAME = "kubernetes.io/hostname"
# Internal addresses. Only the first node also has an external one.
NODES = {f"node-{letter}": f"10.244.0.{11 + index}" for index, letter in enumerate("abcde")}
EXTERNAL_ADDRESS = "203.0.113.11"
_pods = {}
_bindings = {}


def start():
    for index, (name, address) in enumerate(NODES.items()):
        host.ip(f"address add {address}/32 dev cluster")
        addresses = [{"type": "InternalIP", "address": address}]
        if index == 0:
            addresses.append({"type": "ExternalIP", "address": EXTERNAL_ADDRESS})
        status = {"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]}
        kube.create("nodes", None, name, labels={HOSTNAME: name, ZONE: f"zone-{index % 3 + 1}"}, status=status)
    control_plane.start_networking(next(iter(NODES)))
    host.background(_watch)


def pods(namespace, prefix=""):
    """Returns the pods that have not terminated, by name."""
    matching = (pod for pod in list(_pods.values()) if pod.namespace == namespace and pod.name.startswith(prefix))
    return sorted((pod for pod in matching if not pod.gone), key=lambda pod: pod.name)


@contextlib.contextmanager
def nothing_starts():
    may_start.clear()
    try:
        yield
    finally:
        may_start.set()


def destroy(pod):
    """Kills a pod without notice and deletes it, as when its node fails."""
    kube.delete("pods", pod.namespace, pod.name, gracePeriodSeconds=0)
    pod.container.kill()


def _watch():
    # Without a version, the API server waits for its cache to reach etcd's latest revision. With an etcd that reports
    # no progress, that times out unless the latest write was to a pod.
    target = "/api/v1/pods?fieldSelector=spec.schedulerName=default-scheduler&resourceVersion=0"
    while True:
        with contextlib.suppress(*NOT_YET):
            for event in kube.watch(target):
                _handle(event["type"], event["object"])
        time.sleep(0.5)


def _handle(change, manifest):
    metadata, node = manifest["metadata"], manifest["spec"].get("nodeName")
    uid = metadata["uid"]
    if change == "DELETED" or "deletionTimestamp" in metadata:
        _bindings.pop(uid, None)
        if pod := _pods.get(uid):
            pod.forced = metadata.get("deletionGracePeriodSeconds", 0) == 0
            pod.deleted.set()
        elif change != "DELETED":
            kube.delete("pods", metadata["namespace"], metadata["name"], gracePeriodSeconds=0)
    elif not node and uid not in _bindings:
        node = _choose_node(manifest)
        binding = {"metadata": {"name": metadata["name"]}, "target": {"name": node}}
        kube.request("POST", kube.path("pods", metadata["namespace"], f"{metadata['name']}/binding"), binding)
        _bindings[uid] = node, metadata
    elif node and uid not in _pods:
        _pods[uid] = Pod(manifest, NODES[node])
        host.background(_pods[uid].run)


def _choose_node(manifest):
    """Honors the node that a DaemonSet requires, and required anti-affinity between hosts."""
    affinity, required = manifest["spec"].get("affinity", {}), "requiredDuringSchedulingIgnoredDuringExecution"
    if "nodeAffinity" in affinity:
        return affinity["nodeAffinity"][required]["nodeSelectorTerms"][0]["matchFields"][0]["values"][0]
    taken = {
        node
        for term in affinity.get("podAntiAffinity", {}).get(required, [])
        for node, other in _bindings.values()
        if other["namespace"] == manifest["metadata"]["namespace"]
        and term["labelSelector"]["matchLabels"].items() <= other.get("labels", {}).items()
    }
    return [node for node in NODES if node not in taken][0]
