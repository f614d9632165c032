"""The `kubernetes` auth method, with the pod's own credentials and with explicit ones."""

import json
import unittest

from harness import host, kube, objects, release
from harness.waiting import until


class AuthMethod(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.release = release.shared()
        cls.registry = cls.release.registry()
        objects.namespace("login")
        cls.web = objects.account("login", "web")
        rules = objects.rule("create", "tokenreviews"), objects.rule("get", "serviceaccounts")
        cls.reviewer = objects.account("login", "reviewer", *rules)
        cls.explicit = {"Host": kube.URL, "CACert": kube.CA.read_text(), "ServiceAccountJWT": cls.reviewer}
        until("the auth method", lambda: cls.registry.get("acl/auth-method/kubernetes"))
        cls.bind("kubernetes")

    @classmethod
    def bind(cls, method):
        rule = {"Selector": 'serviceaccount.namespace == "login"', "BindName": "${serviceaccount.name}"}
        cls.registry.put("acl/binding-rule", {"AuthMethod": method, "BindType": "service", **rule})

    def create_method(self, name, **config):
        created = self.registry.put("acl/auth-method", {"Name": name, "Type": "kubernetes", "Config": config})
        self.bind(name)
        return created

    def identity(self, token, method="kubernetes"):
        status, body = self.registry.login(token, method)
        self.assertEqual(status, 200, body)
        [identity] = body["ServiceIdentities"]
        return identity["ServiceName"]

    def status(self, token, method="kubernetes"):
        return self.registry.login(token, method)[0]

    def test_the_charts_method_issues_tokens_that_expire(self):
        self.assertEqual(self.registry.get("acl/auth-method/kubernetes")["MaxTokenTTL"], "24h0m0s")
        self.assertEqual(self.identity(self.web), "web")
        self.assertTrue(self.registry.login(self.web)[1]["ExpirationTime"])

    def test_an_annotation_replaces_the_name(self):
        token = objects.account("login", "annotated", annotated={"service-name": "billing"})
        self.assertEqual(self.identity(token), "billing")

    def test_an_annotation_does_not_grant_the_permissions_of_the_sync(self):
        token = objects.account("tribune", "impostor", annotated={"service-name": "tribune-sync"})
        self.assertEqual(self.status(token), 403)

    def test_a_rejected_token_is_403(self):
        self.assertEqual(self.status("not-a-token"), 403)
        self.assertEqual(self.status(kube.account_token("login", "web", audiences=["other"])), 403)

    def test_an_account_without_a_binding_rule_is_403(self):
        self.assertEqual(self.status(objects.account(objects.namespace("default"), "tribune-sync")), 403)

    def test_a_user_is_not_a_service_account(self):
        self.assertEqual(self.status("admin"), 403)

    def test_a_deleted_account_cannot_log_in(self):
        token = objects.account("login", "temporary")
        self.assertEqual(self.identity(token), "temporary")
        kube.delete("serviceaccounts", "login", "temporary")
        self.assertEqual(self.status(token), 403)
        # The API server still accepts the old token from its cache, so only the UID tells the accounts apart.
        objects.account("login", "temporary")
        self.assertEqual(self.status(token), 403)

    def test_the_pods_token_is_read_for_every_login(self):
        volumes = [each for pod in self.release.pods() for each in pod.volumes.values() if "projected" in each.spec]
        originals = [volume.files for volume in volumes]
        try:
            for volume in volumes:
                volume.write(volume.files | {"token": "expired"})
            self.assertEqual(self.status(self.web), 500)
        finally:
            for volume, files in zip(volumes, originals):
                volume.write(files)
        self.assertEqual(self.identity(self.web), "web")

    def test_explicit_credentials_work_and_are_redacted(self):
        created = self.create_method("explicit", **self.explicit)
        self.assertEqual(self.identity(self.web, "explicit"), "web")
        method = self.registry.get("acl/auth-method/explicit")
        self.assertEqual(method["Config"]["ServiceAccountJWT"], "hidden")

        updated = self.registry.put("acl/auth-method/explicit", method | {"Description": "edited"})
        self.assertEqual(self.identity(self.web, "explicit"), "web")
        shown = [created, updated, self.registry.get("acl/auth-methods")]
        history = host.output_of(self.release.execute("history", "-kind=acl"))
        for text in (json.dumps(shown), history, *(pod.log() for pod in self.release.pods())):
            self.assertNotIn(self.reviewer.rpartition(".")[2][:40], text)

    def test_audiences_are_required_when_set(self):
        for name, config in (("audience-in-pod", {}), ("audience-explicit", self.explicit)):
            self.create_method(name, Audiences=["tribune"], **config)
            self.assertEqual(self.identity(kube.account_token("login", "web", audiences=["tribune"]), name), "web")
            self.assertEqual(self.status(kube.account_token("login", "web", audiences=["other"]), name), 403)
            self.assertEqual(self.status(self.web, name), 403)

    def test_a_cluster_that_cannot_be_asked_is_500(self):
        for name, change in {
            "unreachable": {"Host": f"https://{host.ADDRESS}:1"},
            "untrusted": {"CACert": self.release.secret("tribune-ca")["ca.crt"]},
            "unauthorized": {"ServiceAccountJWT": self.web},
        }.items():
            with self.subTest(name):
                self.create_method(name, **self.explicit | change)
                self.assertEqual(self.status(self.web, name), 500)

    def test_tokens_are_never_sent_to_a_forbidden_address(self):
        # The unit tests of tribune-auth cover which addresses those are. This one stays within the server's own pod.
        for url, reason in (("https://0.0.0.0:1", "may not"), ("http://0.0.0.0:1", "https")):
            method = {"Name": "unsafe", "Type": "kubernetes", "Config": self.explicit | {"Host": url}}
            response, text = self.registry.send("PUT", "acl/auth-method", method)
            self.assertEqual(response.status, 500)
            self.assertIn(reason, text)

    def test_the_login_command_reads_the_pods_token(self):
        pod = self.release.pods()[0]
        selector = 'serviceaccount.namespace == "tribune" and serviceaccount.name == "tribune-server"'
        rule = {"AuthMethod": "kubernetes", "Selector": selector, "BindType": "service", "BindName": "from-pod"}
        self.registry.put("acl/binding-rule", rule)
        host.output_of(self.release.execute("login", "-method=kubernetes", "-token-sink-file=/var/lib/tribune/login"))
        token = (pod.volumes["data"].directory / "login").read_text().strip()
        [identity] = self.registry.using(token).get("acl/token/self")["ServiceIdentities"]
        self.assertEqual(identity["ServiceName"], "from-pod")
