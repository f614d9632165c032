"""The sync when its token or its permissions change."""

from harness import host
from harness.release import Release
from harness.sync import SyncTest
from harness.waiting import becomes, stays, until


class Credentials(SyncTest):
    def test_a_renamed_cluster_gets_the_permissions_for_its_new_node(self):
        sync = {"enabled": True, "allowNamespaces": ["default"]}
        release = Release("renamed", server={"replicas": 1})
        self.addCleanup(release.discard)
        for cluster in ("old", "new"):
            registry = release.apply(sync=sync | {"cluster": cluster}).registry()
            until("the instances", lambda: registry.services(f"k8s-{cluster}"))

    def test_the_sync_exits_when_its_token_file_changes(self):
        file = host.STATE / "sync.token"
        file.write_text(self.registry.token)
        sync = self.start_sync("rotated", f"-token-file={file}", "-allow-namespace=none", token="")
        becomes(lambda: sync.status("/ready"), 200)
        file.write_text("another")
        self.assertEqual(sync.process.wait(30), 1)

    def test_a_sync_without_permissions_is_not_ready(self):
        sync = self.start_sync("denied", "-allow-namespace=none", token="")
        until("a failure", lambda: sync.metric("errors_total"))
        stays(lambda: sync.status("/ready"), 503, seconds=2)
