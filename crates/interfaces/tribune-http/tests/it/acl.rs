//! Tests of `/v1/acl/…` on a node with a default-deny policy.

use http::Request;
use serde_json::{Value, json};
use tribune_api::acl::{anonymous_token, builtin_policies};
use tribune_core::acl::{AclChange, AclObject, DefaultPolicy};
use tribune_core::{Authority, Command, Index, Timestamp};
use tribune_raft::RaftRole;

use crate::node::{TestNode, TestResponse};

const MANAGEMENT: &str = "00000000-0000-0000-0000-000000000001";
pub(crate) const ANONYMOUS: &str = "00000000-0000-0000-0000-000000000002";
const UNKNOWN: &str = "6ba7b810-9dad-11d1-80b4-00c04fd430c8";

/// A node and a client of it.
pub(crate) struct Caller<'a> {
    pub(crate) node: &'a TestNode,
    pub(crate) token: String,
}

impl Caller<'_> {
    pub(crate) async fn request(&self, method: &str, path: &str, body: impl ToString) -> TestResponse {
        let request =
            Request::builder().method(method).uri(format!("/v1/{path}")).header("x-consul-token", &self.token);
        self.node.request(request, body.to_string()).await
    }

    pub(crate) async fn get(&self, path: &str) -> TestResponse {
        self.request("GET", path, "").await
    }

    pub(crate) async fn put(&self, path: &str, body: Value) -> TestResponse {
        self.request("PUT", path, body).await
    }

    /// Returns a caller with a new token.
    pub(crate) async fn with_rules(&self, name: &str, rules: &str) -> Caller<'_> {
        self.put("acl/policy", json!({"Name": name, "Rules": rules})).await.json();
        let token = self.put("acl/token", json!({"Policies": [{"Name": name}]})).await.json();
        Caller { node: self.node, token: token["SecretID"].as_str().unwrap().to_owned() }
    }
}

/// Starts a node with the ACL objects that a leader creates on its own.
pub(crate) async fn start() -> TestNode {
    start_with(DefaultPolicy::Deny).await
}

pub(crate) async fn start_with(default: DefaultPolicy) -> TestNode {
    prepare(TestNode::with_default_policy("dc1", default).await).await
}

/// Creates the ACL objects that a leader would create.
pub(crate) async fn prepare(node: TestNode) -> TestNode {
    let mut roles = node.replica.watch_leadership();
    while roles.next_role().await.unwrap() == RaftRole::Other {}
    let policies = builtin_policies().into_iter().map(AclObject::Policy);
    for object in policies.chain([AclObject::Token(anonymous_token(Timestamp(0)))]) {
        let change = Command::Acl(Box::new(AclChange::Put { object, is_new: true }));
        node.replica.propose(&Authority::Unrestricted, change).await.unwrap();
    }
    node
}

pub(crate) async fn bootstrap(node: &TestNode) -> Caller<'_> {
    let token = node.put("/v1/acl/bootstrap", "").await.json();
    Caller { node, token: token["SecretID"].as_str().unwrap().to_owned() }
}

/// Returns the response text with IDs, hashes, times and indexes masked.
pub(crate) fn shape(response: &TestResponse) -> String {
    assert_eq!(response.status, 200, "{}", response.text());
    let replace = |text: &str, key: &str, end: char| {
        let key_text = format!("\"{key}\":");
        let mut parts = text.split(&key_text);
        let first = parts.next().unwrap().to_owned();
        parts.fold(first, |text, part| {
            let end = part.find([end, '}']).unwrap();
            format!("{text}\"{key}\":*{}", &part[end..])
        })
    };
    let keys = ["ID", "AccessorID", "SecretID", "Hash", "CreateTime", "ExpirationTime", "CreateIndex", "ModifyIndex"];
    keys.iter().fold(response.text().to_owned(), |text, key| replace(&text, key, ','))
}

#[tokio::test]
async fn acl_endpoints_return_401_when_disabled() {
    let node = TestNode::start().await;
    for (method, path) in [
        ("PUT", "acl/bootstrap"),
        ("GET", "acl/policies"),
        ("GET", "acl/policy/x"),
        ("PUT", "acl/token"),
        ("GET", "acl/token/self"),
        ("GET", "acl/replication"),
        ("POST", "internal/acl/authorize"),
    ] {
        let response = node.request(Request::builder().method(method).uri(format!("/v1/{path}")), "").await;
        assert_eq!(response.status_and_text(), (401, "ACL support disabled"), "{path}");
    }
}

#[tokio::test]
async fn early_bootstrap_creates_the_built_in_objects() {
    let node = TestNode::with_default_policy("dc1", DefaultPolicy::Deny).await;
    let mut roles = node.replica.watch_leadership();
    while roles.next_role().await.unwrap() == RaftRole::Other {}

    let root = bootstrap(&node).await;
    assert_eq!(root.get(&format!("acl/token/{ANONYMOUS}")).await.status, 200);
    assert_eq!(root.get("acl/policies").await.json().as_array().map(Vec::len), Some(2));
}

#[tokio::test]
async fn bootstrap_succeeds_once_unless_reset() {
    let node = start().await;
    let early = Caller { node: &node, token: UNKNOWN.to_owned() };
    let early = early.get("kv/a").await;
    assert_eq!((early.status, early.text().starts_with("ACL system must be bootstrapped")), (403, true));
    let refused = node.put("/v1/acl/bootstrap", r#"{"Secret":"x"}"#).await;
    assert_eq!(refused.status_and_text(), (400, "Request decoding failed: json: unknown field \"Secret\""));
    let refused = node.put("/v1/acl/bootstrap", r#"{"BootstrapSecret":"x"}"#).await;
    assert_eq!(refused.status_and_text(), (500, "Invalid Token: SecretID is not a valid UUID"));

    let first = node.put("/v1/acl/bootstrap", &json!({"BootstrapSecret": UNKNOWN}).to_string()).await;
    assert_eq!(
        shape(&first),
        r#"{"ID":*,"AccessorID":*,"SecretID":*,"Description":"Bootstrap Token (Global Management)","Policies":[{"ID":*,"Name":"global-management"}],"Local":false,"CreateTime":*,"Hash":*,"CreateIndex":*,"ModifyIndex":*}"#
    );

    let first = first.json();
    assert_eq!((&first["ID"], &first["SecretID"]), (&json!(UNKNOWN), &json!(UNKNOWN)));
    let index = first["CreateIndex"].as_u64().unwrap();
    let again = format!("Permission denied: ACL bootstrap no longer allowed (reset index: {index})");
    assert_eq!(node.put("/v1/acl/bootstrap", "").await.status_and_text(), (403, again.as_str()));

    *node.others.bootstrap_reset.lock().unwrap() = Some(Index(index + 1));
    let wrong = format!("Invalid bootstrap reset index (specified {}, reset index: {index})", index + 1);
    assert_eq!(node.put("/v1/acl/bootstrap", "").await.status_and_text(), (500, wrong.as_str()));
    *node.others.bootstrap_reset.lock().unwrap() = Some(Index(index));
    let second = bootstrap(&node).await;
    assert_eq!(*node.others.bootstrap_reset.lock().unwrap(), None, "a reset index is valid only once");
    assert_eq!(node.put("/v1/acl/bootstrap", "").await.status, 403);
    let old = Caller { node: &node, token: UNKNOWN.to_owned() };
    for caller in [old, second] {
        assert_eq!(caller.get("acl/policies").await.status, 200);
    }
}

#[tokio::test]
async fn policies_are_written_read_and_removed() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let body =
        json!({"Name": "ops", "Description": "d", "Rules": "key \"a\" { policy = \"read\" }", "Datacenters": ["dc1"]});
    let created = root.put("acl/policy", body.clone()).await;
    assert_eq!(
        shape(&created),
        r#"{"ID":*,"Name":"ops","Description":"d","Rules":"key \"a\" { policy = \"read\" }","Datacenters":["dc1"],"Hash":*,"CreateIndex":*,"ModifyIndex":*}"#
    );

    let created = created.json();
    let id = created["ID"].as_str().unwrap();
    for path in [format!("acl/policy/{id}"), "acl/policy/name/OPS".to_owned()] {
        let read = root.get(&path).await;
        assert_eq!(read.json(), created);
        assert!(read.index() >= created["ModifyIndex"].as_u64().unwrap());
    }

    // A response is accepted as an update, and omitted fields are cleared.
    assert_eq!(root.put(&format!("acl/policy/{id}"), created.clone()).await.json(), created);
    let emptied = root.put(&format!("acl/policy/{id}"), json!({"name": "team/ops"})).await.json();
    assert_eq!((&emptied["Rules"], emptied.get("Datacenters")), (&json!(""), None));
    assert_eq!(root.get("acl/policy/name/team/ops").await.json(), emptied);
    let list = root.get("acl/policies").await.json();
    let names: Vec<_> = list.as_array().unwrap().iter().map(|it| it["Name"].as_str().unwrap()).collect();
    assert_eq!(names, ["builtin/global-read-only", "global-management", "team/ops"]);
    assert_eq!((&list[2]["Datacenters"], list[2].get("Rules")), (&Value::Null, None));

    for expected in [(200, "true"), (404, "Cannot find policy to delete")] {
        assert_eq!(root.request("DELETE", &format!("acl/policy/{id}"), "").await.status_and_text(), expected);
    }
    let missing = root.get(&format!("acl/policy/{id}")).await;
    assert_eq!(missing.status_and_text(), (404, "Requested policy does not exist: ACL not found"));
    assert!(missing.index() > 1);
}

#[tokio::test]
async fn invalid_policies_return_consul_errors() {
    let node = start().await;
    let root = bootstrap(&node).await;
    root.put("acl/policy", json!({"Name": "ops"})).await.json();

    let api = root.put("acl/policy", json!({"Name": "api"})).await.json();
    let api = format!("acl/policy/{}", api["ID"].as_str().unwrap());
    let name = "Invalid Policy: invalid Name. Only alphanumeric characters, '-' and '_' are allowed";
    let management = format!("acl/policy/{MANAGEMENT}");
    for (path, body, expected) in [
        ("acl/policy", json!({}), (500, "Invalid Policy: no Name is set")),
        ("acl/policy", json!({"Name": "a b"}), (500, name)),
        ("acl/policy", json!({"Name": "builtin/x"}), (500, name)),
        ("acl/policy", json!({"Name": "OPS"}), (500, "Invalid Policy: A Policy with Name \"OPS\" already exists")),
        (&api, json!({"Name": "OPS"}), (500, "Invalid Policy: A policy with name \"OPS\" already exists")),
        ("acl/policy", json!({"ID": UNKNOWN}), (400, "Cannot specify the ID when creating a new policy")),
        (&api, json!({"ID": UNKNOWN}), (400, "Policy ID in URL and payload do not match")),
        ("acl/policy/x", json!({"Name": "a"}), (500, "Policy ID invalid UUID")),
        ("acl/policy", json!({"X": 1}), (400, "Policy decoding failed: json: unknown field \"X\"")),
        ("acl/policy", json!({"Name": "a", "Rules": "acl = \"x\""}), (500, "Invalid acl policy: \"x\"")),
        (
            &management,
            json!({"Name": "a", "Rules": ""}),
            (500, "Changing the Rules for the builtin global-management policy is not permitted"),
        ),
    ] {
        assert_eq!(root.put(path, body.clone()).await.status_and_text(), expected, "{path} {body}");
    }

    let refused = root.request("DELETE", &management, "").await;
    assert_eq!(
        refused.status_and_text(),
        (500, "Delete operation not permitted on the builtin global-management policy")
    );
    assert_eq!(root.get("acl/policy/").await.status_and_text(), (400, "Missing policy ID"));
    assert_eq!(root.get("acl/policy").await.status, 405);

    let odd = json!({"Name": "odd", "Rules": "servcie \"web\" { policy = \"read\" }"});
    let refused = root.put("acl/policy?strict", odd.clone()).await;
    assert_eq!((refused.status, refused.text().contains("did you mean \"service\"?")), (400, true));
    let warned = root.put("acl/policy", odd).await;
    let warning = warned.headers["x-tribune-policy-warnings"].to_str().unwrap();
    assert_eq!(warning, "rules:1:1: unknown name \"servcie\" has no effect; did you mean \"service\"?");
}

#[tokio::test]
async fn tokens_are_written_read_and_removed() {
    let node = start().await;
    let root = bootstrap(&node).await;
    root.put("acl/policy", json!({"Name": "ops"})).await.json();
    root.put("acl/role", json!({"Name": "r", "Policies": [{"Name": "ops"}]})).await.json();

    let body = json!({
        "Description": "x", "Policies": [{"Name": "ops"}, {"Name": "OPS"}], "Roles": [{"Name": "r"}], "ExpirationTTL": "1h",
        "ServiceIdentities": [{"ServiceName": "web"}, {"ServiceName": "web", "Datacenters": ["dc2"]},
                              {"ServiceName": "api", "Datacenters": ["dc2", "dc1"]}],
        "NodeIdentities": [{"NodeName": "n", "Datacenter": "dc1"}],
        "TemplatedPolicies": [{"TemplateName": "builtin/dns"}],
    });
    let created = root.put("acl/token", body).await;
    let expected = r#"{"AccessorID":*,"SecretID":*,"Description":"x","Policies":[{"ID":*,"Name":"ops"}],"Roles":[{"ID":*,"Name":"r"}],"ServiceIdentities":[{"ServiceName":"api","Datacenters":["dc1","dc2"]},{"ServiceName":"web","Datacenters":["dc2"]}],"NodeIdentities":[{"NodeName":"n","Datacenter":"dc1"}],"TemplatedPolicies":[{"TemplateID":"00000000-0000-0000-0000-000000000005","TemplateName":"builtin/dns"}],"Local":false,"ExpirationTime":*,"CreateTime":*,"Hash":*,"CreateIndex":*,"ModifyIndex":*}"#;
    assert_eq!(shape(&created), expected);

    let created = created.json();
    let path = format!("acl/token/{}", created["AccessorID"].as_str().unwrap());
    assert_eq!(root.get(&path).await.json(), created);
    // A response is accepted as an update.
    assert_eq!(root.put(&path, created.clone()).await.json(), created);
    let own = Caller { node: &node, token: created["SecretID"].as_str().unwrap().to_owned() };
    assert_eq!(own.get("acl/token/self").await.json(), created);
    assert_eq!(own.get(&path).await.status, 403);

    let clone = root.put(&format!("{path}/clone"), json!({})).await.json();
    assert_ne!(clone["AccessorID"], created["AccessorID"]);
    assert_ne!(clone["SecretID"], created["SecretID"]);
    for same in ["Description", "Policies", "Roles", "ExpirationTime", "Hash"] {
        assert_eq!(clone[same], created[same], "{same}");
    }
    let changed = root.put(&path, json!({"Description": "y"})).await.json();
    assert_eq!((&changed["SecretID"], changed.get("Policies")), (&created["SecretID"], None));
    assert_eq!(changed["ExpirationTime"], created["ExpirationTime"]);

    for expected in [(200, "true"), (404, "Cannot find token to delete")] {
        assert_eq!(root.request("DELETE", &path, "").await.status_and_text(), expected);
    }
    assert_eq!(root.get(&path).await.status_and_text(), (403, "token does not exist: ACL not found"));
    assert_eq!(
        own.get("acl/token/self").await.status_and_text(),
        (403, "ACL not found"),
        "the change takes effect immediately"
    );
}

#[tokio::test]
async fn lists_of_tokens_are_filtered_and_hide_secrets() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let reader = root.with_rules("reader", "acl = \"read\"").await;
    let all = reader.get("acl/tokens").await.json();
    assert_eq!(all.as_array().unwrap().len(), 3);
    assert!(all.as_array().unwrap().iter().all(|token| token["SecretID"] == "<hidden>"));

    let own = reader.get("acl/token/self").await.json();
    assert_eq!(own["SecretID"], json!(reader.token));
    let path = format!("acl/token/{}", own["AccessorID"].as_str().unwrap());
    assert_eq!(reader.get(&path).await.json()["SecretID"], "<hidden>");
    assert_eq!(root.get(&path).await.json(), own);

    let linked = root.get(&format!("acl/tokens?policy={}", own["Policies"][0]["ID"].as_str().unwrap())).await.json();
    assert_eq!(linked, json!([own]));
    assert_eq!(root.get("acl/tokens?policy=x").await.text(), "[]");
    let two = "can only filter by one of policy, role, or methodName at a time";
    assert_eq!(root.get("acl/tokens?policy=x&role=y").await.status_and_text(), (500, two));
    let refused = reader.put("acl/token", json!({})).await;
    assert_eq!((refused.status, refused.text().contains("lacks permission 'acl:write'")), (403, true));
    assert_eq!(node.get("/v1/acl/tokens").await.status, 403);
    assert_eq!(node.get("/v1/acl/token/self").await.status_and_text(), (403, "ACL not found"));
}

#[tokio::test]
async fn invalid_tokens_return_consul_errors() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let created = root.put("acl/token", json!({"ExpirationTTL": "2h"})).await.json();
    let accessor = created["AccessorID"].as_str().unwrap();
    let secret = created["SecretID"].as_str().unwrap();
    let reserved = "Invalid Token: UUIDs with the prefix \"00000000-0000-0000-0000-0000000000\" are reserved";
    for (path, body, status, text) in [
        ("acl/token", json!({"Policies": [{"Name": "x"}]}), 500, "No such ACL policy with name \"x\""),
        ("acl/token", json!({"Policies": [{"ID": UNKNOWN}]}), 500, &format!("No such ACL policy with ID {UNKNOWN:?}")),
        ("acl/token", json!({"Roles": [{"Name": "x"}]}), 500, "No such ACL role with name \"x\""),
        ("acl/token", json!({"AccessorID": secret}), 500, "Invalid Token: AccessorID is already in use"),
        ("acl/token", json!({"SecretID": accessor}), 500, "Invalid Token: SecretID is already in use"),
        ("acl/token", json!({"SecretID": "x"}), 500, "Invalid Token: SecretID is not a valid UUID"),
        ("acl/token", json!({"AccessorID": "00000000-0000-0000-0000-000000000009"}), 500, reserved),
        ("acl/token", json!({"AuthMethod": "x"}), 500, "AuthMethod field is disallowed outside of Login"),
        ("acl/token", json!({"ExpirationTTL": "-1h"}), 500, "Token Expiration TTL '-1h0m0s' should be > 0"),
        (
            "acl/token",
            json!({"ExpirationTTL": "30s"}),
            500,
            "ExpirationTime cannot be less than 1m0s in the future (was 30s)",
        ),
        (
            "acl/token",
            json!({"ExpirationTTL": "1h", "ExpirationTime": "2036-01-01T00:00:00Z"}),
            500,
            "Token Expiration TTL and Expiration Time cannot both be set",
        ),
        (
            "acl/token",
            json!({"ExpirationTime": "2020-01-01T00:00:00Z"}),
            500,
            "ExpirationTime cannot be before CreateTime",
        ),
        (
            "acl/token",
            json!({"Local": true, "ServiceIdentities": [{"ServiceName": "web", "Datacenters": ["dc1"]}]}),
            500,
            "Service identity \"web\" cannot specify a list of datacenters on a local token",
        ),
        (
            "acl/token",
            json!({"ServiceIdentities": [{"ServiceName": "Web"}]}),
            500,
            "Service identity \"Web\" has an invalid name. Only alphanumeric characters, '-' and '_' are allowed, and \
             the name must be in lower case",
        ),
        (
            "acl/token",
            json!({"NodeIdentities": [{"NodeName": "n"}]}),
            500,
            "Node identity is missing the datacenter field on this token",
        ),
    ] {
        assert_eq!(root.put(path, body.clone()).await.status_and_text(), (status, text), "{path} {body}");
    }
    assert_eq!(root.request("PUT", "acl/token", "").await.status_and_text(), (400, "Token decoding failed: EOF"));
}

#[tokio::test]
async fn immutable_token_fields_cannot_be_updated() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let created = root.put("acl/token", json!({"ExpirationTTL": "2h"})).await.json();
    let accessor = created["AccessorID"].as_str().unwrap();
    let path = format!("acl/token/{accessor}");
    let message = |subject: &str| format!("{subject} {accessor}");
    for (path, body, status, text) in [
        (&path, json!({"AccessorID": UNKNOWN}), 400, "Token Accessor ID in URL and payload do not match"),
        (&path, json!({"SecretID": UNKNOWN}), 500, "Changing a tokens SecretID is not permitted"),
        (&path, json!({"Local": true}), 500, &message("cannot toggle local mode of")),
        (&path, json!({"AuthMethod": "x"}), 500, &message("Cannot change AuthMethod of")),
        (&path, json!({"ExpirationTTL": "3h"}), 500, &message("Cannot change expiration time of")),
        (&format!("acl/token/{UNKNOWN}"), json!({}), 500, &format!("Cannot find token {UNKNOWN:?}")),
        (&format!("acl/token/{UNKNOWN}/clone"), json!({}), 403, "ACL not found"),
    ] {
        assert_eq!(root.put(path, body.clone()).await.status_and_text(), (status, text), "{path} {body}");
    }

    let own = root.get("acl/token/self").await.json()["AccessorID"].as_str().unwrap().to_owned();
    for (id, text) in [
        ("x", "Accessor ID is missing or an invalid UUID"),
        (ANONYMOUS, "Delete operation not permitted on the anonymous token"),
        (&own, "Deletion of the request's authorization token is not permitted"),
    ] {
        assert_eq!(root.request("DELETE", &format!("acl/token/{id}"), "").await.status_and_text(), (500, text));
    }
    assert_eq!(root.get("acl/token/").await.status_and_text(), (400, "Missing token ID"));
}

#[tokio::test]
async fn roles_are_written_read_and_removed() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let policy = root.put("acl/policy", json!({"Name": "ops"})).await.json()["ID"].as_str().unwrap().to_owned();
    let created = root.put("acl/role", json!({"Name": "r", "Policies": [{"ID": policy}]})).await;
    assert_eq!(
        shape(&created),
        r#"{"ID":*,"Name":"r","Description":"","Policies":[{"ID":*,"Name":"ops"}],"Hash":*,"CreateIndex":*,"ModifyIndex":*}"#
    );

    let created = created.json();
    let path = format!("acl/role/{}", created["ID"].as_str().unwrap());
    assert_eq!(root.get(&path).await.json(), created);
    assert_eq!(root.get("acl/role/name/R").await.json(), created);
    assert_eq!(root.get(&format!("acl/roles?policy={policy}")).await.json(), json!([created]));
    assert_eq!(root.get(&format!("acl/roles?policy={UNKNOWN}")).await.text(), "[]");

    for (path, body, status, text) in [
        ("acl/role", json!({"Name": "R"}), 500, "Invalid Role: A Role with Name \"R\" already exists"),
        ("acl/role", json!({"ID": UNKNOWN}), 400, "Role ID in URL and payload do not match"),
        ("acl/role", json!({}), 500, "Invalid Role: no Name is set"),
        (&format!("acl/role/{UNKNOWN}"), json!({"Name": "a"}), 500, &format!("cannot find role {UNKNOWN}")),
        (
            "acl/role",
            json!({"Name": "a", "ServiceIdentities": [{}]}),
            500,
            "Service identity is missing the service name field on this role",
        ),
    ] {
        assert_eq!(root.put(path, body.clone()).await.status_and_text(), (status, text), "{path} {body}");
    }

    // Deleting an object removes the links to it.
    root.request("DELETE", &format!("acl/policy/{policy}"), "").await;
    assert_eq!(root.get(&path).await.json().get("Policies"), None);
    assert_eq!(root.request("DELETE", &path, "").await.status_and_text(), (200, "true"));
    assert_eq!(root.get(&path).await.status_and_text(), (404, "Requested role does not exist: ACL not found"));
}

#[tokio::test]
async fn templated_policies_are_listed_and_previewed() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let templates = root.get("acl/templated-policies").await.json();
    assert_eq!(templates.as_object().unwrap().len(), 7);
    assert_eq!(root.get("acl/templated-policy/name/builtin/service").await.json(), templates["builtin/service"]);
    let preview =
        root.request("POST", "acl/templated-policy/preview/builtin/service", json!({"Name": "api"})).await.json();
    assert!(preview["Rules"].as_str().unwrap().contains("service \"api-sidecar-proxy\" {"));
    let refused = root.request("POST", "acl/templated-policy/preview/x", json!({})).await;
    assert_eq!(refused.status_and_text(), (400, "templated policy \"x\" does not exist"));

    let on_token = json!([{"TemplateName": "builtin/service", "TemplateVariables": {"Name": "api"}}]);
    let token = root.put("acl/token", json!({"TemplatedPolicies": on_token})).await.json();
    assert_eq!(token["TemplatedPolicies"][0]["TemplateVariables"], json!({"name": "api"}));
    let path = format!("acl/token/{}?expanded", token["AccessorID"].as_str().unwrap());
    let expanded = root.get(&path).await.json();
    assert_eq!(expanded["ExpandedPolicies"][0]["Rules"], preview["Rules"]);
    assert_eq!((&expanded["AgentACLDefaultPolicy"], &expanded["ResolvedByAgent"]), (&json!("deny"), &json!("n1")));
    assert_eq!(expanded["SecretID"], token["SecretID"]);
}

#[tokio::test]
async fn blocking_query_is_reauthorized_with_its_own_token() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let rules = "node_prefix \"\" { policy = \"read\" }";
    let first = root.with_rules("first", rules).await;
    let second = root.with_rules("second", rules).await;
    let seen = first.get("catalog/nodes").await;
    let path = format!("catalog/nodes?index={}", seen.headers["x-consul-index"].to_str().unwrap());
    let own = second.get("acl/token/self").await.json();
    let change = async {
        root.request("DELETE", &format!("acl/token/{}", own["AccessorID"].as_str().unwrap()), "").await;
        root.put("catalog/register", json!({"Node": "n2", "Address": "10.0.0.2"})).await;
    };
    let parked = futures::future::join3(first.get(&path), second.get(&path), change);
    let (still_known, removed, ()) = parked.await;
    assert_eq!((still_known.status, removed.status_and_text()), (200, (403, "ACL not found")));
}

#[tokio::test]
async fn token_deletion_ends_the_log_stream() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let caller = root.with_rules("log", "agent \"n1\" { policy = \"read\" }").await;
    let own = caller.get("acl/token/self").await.json();
    let removed =
        async { root.request("DELETE", &format!("acl/token/{}", own["AccessorID"].as_str().unwrap()), "").await };
    // The log stream is opened first, and never ends by itself.
    let followed = futures::future::join(caller.get("agent/monitor?loglevel=trace"), removed);
    let (log, removed) = tokio::time::timeout(std::time::Duration::from_secs(30), followed).await.unwrap();
    assert_eq!((log.status_and_text(), removed.status), ((200, "TRACE false\nsecond\n"), 200));
}

#[tokio::test]
async fn policy_read_supports_blocking() {
    let node = start().await;
    let root = bootstrap(&node).await;
    let index = root.get("acl/policy/name/ops").await.index();
    let waiting = format!("acl/policy/name/ops?index={index}&wait=1m");
    let (found, _) = tokio::join!(root.get(&waiting), root.put("acl/policy", json!({"Name": "ops"})));
    assert_eq!(found.json()["Name"], "ops");
}
