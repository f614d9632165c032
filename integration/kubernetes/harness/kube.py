"""A client for the Kubernetes API, with full permissions."""

import base64
import functools
import http.client
import json
import ssl
import threading

from . import host

URL = f"https://{host.ADDRESS}:6443"
CA = host.STATE / "certs/apiserver.crt"
GROUPS = {
    "endpointslices": "apis/discovery.k8s.io/v1",
    "clusterroles": "apis/rbac.authorization.k8s.io/v1",
    "clusterrolebindings": "apis/rbac.authorization.k8s.io/v1",
}
HEADERS = {"Authorization": "Bearer admin"}
_thread = threading.local()


class Error(OSError):
    def __init__(self, status, text):
        super().__init__(f"{status} {text}")
        self.status = status


@functools.cache
def _context():
    return ssl.create_default_context(cafile=CA)


def _connect(timeout):
    return http.client.HTTPSConnection(host.ADDRESS, 6443, context=_context(), timeout=timeout)


def path(resource, namespace=None, name=None):
    scope = f"/namespaces/{namespace}" if namespace else ""
    return f"/{GROUPS.get(resource, 'api/v1')}{scope}/{resource}" + (f"/{name}" if name else "")


def request(method, target, body=None):
    content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    reused = getattr(_thread, "connection", None)
    connection, _thread.connection = reused or _connect(30), None
    try:
        connection.request(method, target, body and json.dumps(body), HEADERS | {"Content-Type": content_type})
        response = connection.getresponse()
        text = response.read().decode()
    except (OSError, http.client.HTTPException):
        connection.close()
        if reused:
            return request(method, target, body)
        raise
    _thread.connection = connection
    if response.status >= 300:
        raise Error(response.status, text)
    return json.loads(text) if text.startswith("{") else text


def watch(target):
    connection = _connect(None)
    try:
        connection.request("GET", f"{target}&watch=1", headers=HEADERS)
        response = connection.getresponse()
        if response.status != 200:
            raise Error(response.status, response.read())
        yield from map(json.loads, response)
    finally:
        connection.close()


def get(resource, namespace, name):
    """Returns the object, or None if it does not exist."""
    try:
        return request("GET", path(resource, namespace, name))
    except Error as error:
        if error.status != 404:
            raise
        return None


def items(resource, namespace=None, labels=""):
    return request("GET", f"{path(resource, namespace)}?labelSelector={labels}")["items"]


def create(resource, namespace, name, labels=None, annotations=None, **fields):
    metadata = {"name": name, "labels": labels, "annotations": annotations}
    return request("POST", path(resource, namespace), {"metadata": metadata, **fields})


def patch(resource, namespace, name, **fields):
    return request("PATCH", path(resource, namespace, name), fields)


def set_status(resource, namespace, name, **status):
    return patch(resource, namespace, f"{name}/status", status=status)


def delete(resource, namespace, name, **options):
    return request("DELETE", path(resource, namespace, name), options or None)


def secret(namespace, name):
    data = request("GET", path("secrets", namespace, name))["data"]
    return {key: base64.b64decode(value).decode() for key, value in data.items()}


def account_token(namespace, account, **spec):
    return request("POST", path("serviceaccounts", namespace, f"{account}/token"), {"spec": spec})["status"]["token"]
