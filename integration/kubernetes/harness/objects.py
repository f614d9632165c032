"""Kubernetes objects that tests use as input."""

from . import kube
from .waiting import until

HTTP = {"name": "http", "port": 80}


def namespace(name):
    """Creates a namespace unless it exists, and waits until pods can be created in it."""
    if not kube.get("namespaces", None, name):
        kube.create("namespaces", None, name)
    until("the default service account", lambda: kube.get("serviceaccounts", name, "default"))
    return name


def annotations(values):
    return {f"consul.hashicorp.com/{key}": value for key, value in values.items()}


def service(namespace, name, annotated=None, ports=(HTTP,), **spec):
    return kube.create("services", namespace, name, None, annotations(annotated or {}), spec={"ports": ports, **spec})


def annotate(namespace, name, values):
    kube.patch("services", namespace, name, metadata={"annotations": annotations(values)})


def endpoint(address, ready=True, terminating=None, **fields):
    return {"addresses": [address], "conditions": {"ready": ready, "terminating": terminating}, **fields}


def endpoint_slice(namespace, service, endpoints, ports=({"name": "http", "port": 8080},), suffix="", family="IPv4"):
    """Creates a slice that no controller manages. Its name is that of the Service, followed by `suffix`."""
    labels = {"kubernetes.io/service-name": service}
    fields = {"addressType": family, "endpoints": endpoints, "ports": ports}
    return kube.create("endpointslices", namespace, service + suffix, labels, **fields)


def set_endpoints(namespace, name, endpoints):
    kube.patch("endpointslices", namespace, name, endpoints=endpoints)


def backed_service(namespace, name, *addresses, annotated=None, **spec):
    """Creates a Service and one slice with ready endpoints."""
    endpoint_slice(namespace, name, [endpoint(address) for address in addresses])
    return service(namespace, name, annotated, **spec)


def idle_pod(namespace, name, labels, address=None, ready=True, node="node-a", annotated=None, ports=()):
    """Creates a pod that has a status but no process. It is pending if it has no address."""
    container = {"name": "main", "image": "none", "ports": ports}
    spec = {"schedulerName": "none", "nodeName": node, "automountServiceAccountToken": False, "containers": [container]}
    kube.create("pods", namespace, name, labels, annotations(annotated or {}), spec=spec)
    if address:
        set_running(namespace, name, address, ready)


def set_running(namespace, name, address, ready=True):
    conditions = [{"type": "Ready", "status": str(ready)}]
    status = {"phase": "Running", "hostIP": "10.244.0.11", "podIP": address, "podIPs": [{"ip": address}]}
    kube.set_status("pods", namespace, name, conditions=conditions, **status)


def account(namespace, name, *rules, annotated=None):
    """Creates a service account with a ClusterRole of the same name, and returns a token."""
    kube.create("serviceaccounts", namespace, name, annotations=annotations(annotated or {}))
    if rules:
        kube.create("clusterroles", None, name, rules=rules)
        role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name}
        subjects = [{"kind": "ServiceAccount", "namespace": namespace, "name": name}]
        kube.create("clusterrolebindings", None, name, roleRef=role, subjects=subjects)
    return kube.account_token(namespace, name)


def rule(verbs, resources):
    groups = ["", "discovery.k8s.io", "authentication.k8s.io"]
    return {"apiGroups": groups, "verbs": verbs.split(), "resources": resources.split()}
