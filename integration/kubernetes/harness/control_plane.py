"""etcd, the API server, the controller manager, kube-proxy and CoreDNS."""

import contextlib
import json

from . import host, kube
from .waiting import until

# The certificate is its own CA, and belongs to a cluster administrator.
CLIENT_CERTIFICATE = host.STATE / "client.crt"
CLIENT_KEY = host.STATE / "client.key"

COREFILE = f"""cluster.local:53 {{
    bind {host.ADDRESS}
    kubernetes cluster.local {{
        kubeconfig kubeconfig test
    }}
}}
.:53 {{
    bind {host.ADDRESS}
    template ANY ANY {{
        rcode NXDOMAIN
    }}
}}
"""
_api_server = None


def start():
    host.run("openssl", "genrsa", "-out", host.STATE / "accounts.key", "2048")
    host.run(
        *"openssl req -x509 -newkey rsa:2048 -nodes -subj /O=system:masters/CN=admin".split(),
        *("-keyout", CLIENT_KEY, "-out", CLIENT_CERTIFICATE),
    )
    (host.STATE / "tokens.csv").write_text("admin,admin,1,system:masters\n")
    (host.STATE / "Corefile").write_text(COREFILE)
    write_kubeconfig(host.KUBECONFIG.name, {"token": "admin"})
    host.spawn("etcd", "etcd", "--data-dir=etcd")
    _start_api_server()
    host.spawn(
        "kube-controller-manager",
        *"""kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
        --root-ca-file=certs/apiserver.crt --service-account-private-key-file=accounts.key
        --controllers=*,-node-lifecycle-controller""".split(),
    )


def start_networking(node):
    """Starts kube-proxy and CoreDNS. All nodes share the host's network, so one of each is enough."""
    host.spawn(
        "kube-proxy",
        *f"""kube-proxy --kubeconfig=kubeconfig --proxy-mode=nftables --hostname-override={node} --oom-score-adj=0
        --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0
        --conntrack-tcp-timeout-close-wait=0""".split(),
    )
    host.spawn("coredns", "coredns")


def _start_api_server():
    global _api_server
    _api_server = host.spawn(
        "kube-apiserver",
        *f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --advertise-address={host.ADDRESS}
        --service-cluster-ip-range=10.96.0.0/16 --token-auth-file=tokens.csv --client-ca-file={CLIENT_CERTIFICATE}
        --authorization-mode=RBAC --disable-admission-plugins=TaintNodesByCondition
        --service-account-issuer={kube.URL} --service-account-key-file=accounts.key
        --service-account-signing-key-file=accounts.key""".split(),
    )
    until("the API server", lambda: kube.request("GET", "/readyz") == "ok", timeout=120, interval=0.5)


@contextlib.contextmanager
def api_server_killed():
    _api_server.kill()
    _api_server.wait()
    try:
        yield
    finally:
        _start_api_server()


def write_kubeconfig(name, user):
    path = host.STATE / name
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": kube.URL, "certificate-authority": str(kube.CA)}}],
        "users": [{"name": "test", "user": user}],
    }
    path.write_text(json.dumps(config))
    path.chmod(0o600)
    return path
