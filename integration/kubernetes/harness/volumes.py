"""The volumes of a pod, as directories with the layout and ownership that a kubelet gives them."""

import os
import shutil
import time

from . import host, kube


def field(pod, path):
    """Resolves a `fieldRef`."""
    for key in path.split("."):
        pod = pod[key]
    return pod


class Volume:
    def __init__(self, pod, spec, parent):
        self.pod, self.spec, self.files = pod, spec, None
        self.namespace = pod["metadata"]["namespace"]
        self.directory = parent / spec["name"]
        if claim := spec.get("persistentVolumeClaim"):
            claim = kube.request("GET", kube.path("persistentvolumeclaims", self.namespace, claim["claimName"]))
            self.directory = host.STATE / "claims" / claim["metadata"]["uid"]
            # A new ext4 volume is not empty.
            (self.directory / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
        if "hostPath" in spec:
            self.directory = host.STATE / "nodes" / pod["spec"]["nodeName"] / spec["hostPath"]["path"].lstrip("/")
        self.directory.mkdir(parents=True, exist_ok=True)
        if claim or "emptyDir" in spec:
            os.chown(self.directory, 0, pod["spec"]["securityContext"].get("fsGroup", 0))
            self.directory.chmod(0o2775 if claim else 0o2777)
        elif "hostPath" not in spec:
            sources = spec["projected"]["sources"] if "projected" in spec else [spec]
            self.write({name: text for source in sources for name, text in self._read(source).items()})

    def refresh(self):
        if "secret" in self.spec or "configMap" in self.spec:
            self.write(self._read(self.spec))

    def _read(self, source):
        if token := source.get("serviceAccountToken"):
            metadata = self.pod["metadata"]
            owner = {"apiVersion": "v1", "kind": "Pod", "name": metadata["name"], "uid": metadata["uid"]}
            account = self.pod["spec"]["serviceAccountName"]
            return {token["path"]: kube.account_token(self.namespace, account, boundObjectRef=owner)}
        if fields := source.get("downwardAPI"):
            return {item["path"]: field(self.pod, item["fieldRef"]["fieldPath"]) for item in fields["items"]}
        if reference := source.get("secret"):
            data = kube.secret(self.namespace, reference["secretName"])
        else:
            reference = source["configMap"]
            data = kube.request("GET", kube.path("configmaps", self.namespace, reference["name"]))["data"]
        return {item["path"]: data[item["key"]] for item in reference["items"]} if "items" in reference else data

    def write(self, files):
        """Replaces all files at once by swapping the `..data` link. The links of the files do not change."""
        if files == self.files:
            return
        data, version = self.directory / "..data", self.directory / f"..{time.time_ns()}"
        previous = data.resolve() if self.files else None
        version.mkdir()
        for name, text in files.items():
            (version / name).write_text(text)
        (self.directory / "..data_tmp").symlink_to(version.name)
        (self.directory / "..data_tmp").replace(data)
        for name in files.keys() - (self.files or {}).keys():
            (self.directory / name).symlink_to(f"..data/{name}")
        if previous:
            shutil.rmtree(previous)
        self.files = files
