//! Tests of JWT logins, auth methods and binding rules.

use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use http::Request;
use serde_json::{Value, json};

use crate::acl::{Caller, bootstrap, shape, start};
use crate::node::{TestNode, TestResponse};

/// The DER prefix before the point of a P-256 public key.
const P256_KEY_HEADER: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce,
    0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

/// A token signer.
struct Issuer(EcdsaKeyPair);

impl Issuer {
    fn new() -> Self {
        let scheme = &ECDSA_P256_SHA256_FIXED_SIGNING;
        Self(EcdsaKeyPair::generate(scheme).unwrap())
    }

    fn public_key(&self) -> String {
        let key = [&P256_KEY_HEADER, self.0.public_key().as_ref()].concat();
        format!("-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n", BASE64_STANDARD.encode(key))
    }

    /// A token that was issued now, with these claims.
    fn sign(&self, mut claims: Value) -> String {
        claims["iat"] = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().into();
        let [header, claims] =
            [json!({"alg": "ES256"}), claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
        let message = format!("{header}.{claims}");
        let signature = self.0.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
        format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
    }

    fn method(&self, name: &str) -> Value {
        json!({"Name": name, "Type": "jwt", "MaxTokenTTL": "5m0s", "Config": {
            "BoundAudiences": ["tribune"], "ClaimMappings": {"name": "user"}, "JWTSupportedAlgs": ["ES256"],
            "JWTValidationPubKeys": [self.public_key()], "ListClaimMappings": {"groups": "groups"},
        }})
    }
}

async fn log_in(node: &TestNode, method: &str, bearer_token: &str) -> TestResponse {
    let body = json!({"AuthMethod": method, "BearerToken": bearer_token, "Meta": {"b": "1", "a": "<2>"}});
    // The token of a login request is ignored.
    node.request(Request::post("/v1/acl/login").header("x-consul-token", "unknown"), body.to_string()).await
}

#[tokio::test]
async fn login_applies_binding_rules_and_logout_deletes_the_token() {
    let node = start().await;
    let issuer = Issuer::new();
    let root = bootstrap(&node).await;
    root.put("acl/auth-method", issuer.method("j")).await.json();
    let ann = issuer.sign(json!({"aud": "tribune", "name": "Ann", "groups": ["eng"]}));
    assert_eq!(log_in(&node, "j", &ann).await.status_and_text(), (403, "Permission denied"), "no binding rule matches");

    root.put("acl/role", json!({"Name": "Dev"})).await.json();
    for (selector, bind_type, name) in [
        ("\"eng\" in list.groups", "service", "web-${value.user}"),
        ("value.user == \"Ann\"", "role", "dev"),
        ("value.user == \"Bob\"", "policy", "global-management"),
    ] {
        let rule = json!({"AuthMethod": "j", "Selector": selector, "BindType": bind_type, "BindName": name});
        root.put("acl/binding-rule", rule).await.json();
    }

    let created = log_in(&node, "j", &ann).await;
    assert_eq!(
        shape(&created),
        r#"{"AccessorID":*,"SecretID":*,"Description":"token created via login: {\"a\":\"\\u003c2\\u003e\",\"b\":\"1\"}","Roles":[{"ID":*,"Name":"Dev"}],"ServiceIdentities":[{"ServiceName":"web-ann"}],"Local":true,"AuthMethod":"j","ExpirationTime":*,"CreateTime":*,"Hash":*,"CreateIndex":*,"ModifyIndex":*}"#
    );

    let created = created.json();
    let own = Caller { node: &node, token: created["SecretID"].as_str().unwrap().to_owned() };
    assert_eq!(own.get("acl/token/self").await.json(), created);
    assert_eq!(root.get("acl/tokens?authmethod=j").await.json(), json!([created]));
    assert_eq!(own.request("POST", "acl/logout", "").await.status_and_text(), (200, "true"));
    assert_eq!(own.request("POST", "acl/logout", "").await.status_and_text(), (403, "ACL not found"));
    assert_eq!(root.request("POST", "acl/logout", "").await.status_and_text(), (403, "Permission denied"));
    assert_eq!(node.request(Request::post("/v1/acl/logout"), "").await.status_and_text(), (403, "ACL not found"));
}

#[tokio::test]
async fn invalid_login_creates_no_token() {
    let node = start().await;
    let issuer = Issuer::new();
    let root = bootstrap(&node).await;
    root.put("acl/auth-method", issuer.method("j")).await.json();
    let rule = json!({"AuthMethod": "j", "BindType": "node", "BindName": "n-${value.user}"});
    root.put("acl/binding-rule", rule).await.json();

    let claims = json!({"aud": "tribune", "name": "al ice"});
    for (method, bearer_token, text) in [
        ("x", issuer.sign(claims.clone()), "ACL not found"),
        ("", issuer.sign(claims.clone()), "ACL not found"),
        ("j", String::new(), "missing jwt"),
        ("j", "a.b".to_owned(), "error parsing token: expected three parts"),
        ("j", Issuer::new().sign(claims.clone()), "no known key successfully validated the token signature"),
        ("j", issuer.sign(json!({"aud": "x"})), "error validating claims: aud claim does not match any bound audience"),
        ("j", issuer.sign(claims), "computed \"node\" bind name for bind target is invalid: \"n-al ice\""),
    ] {
        assert_eq!(log_in(&node, method, &bearer_token).await.status_and_text(), (403, text));
    }

    let request = Request::post("/v1/acl/login");
    let refused = node.request(request, r#"{"X":1}"#).await;
    assert_eq!(refused.status_and_text(), (400, "Failed to decode request body: json: unknown field \"X\""));
    assert_eq!(root.get("acl/tokens?authmethod=j").await.text(), "[]");
}

#[tokio::test]
async fn auth_methods_are_written_read_and_removed_with_their_dependents() {
    let node = start().await;
    let issuer = Issuer::new();
    let root = bootstrap(&node).await;
    let created = root.put("acl/auth-method", issuer.method("j")).await.json();
    assert_eq!((&created["Config"], &created["MaxTokenTTL"]), (&issuer.method("j")["Config"], &json!("5m0s")));
    assert_eq!(root.get("acl/auth-method/J").await.json(), created);
    // A response is accepted as an update.
    assert_eq!(root.put("acl/auth-method/j", created.clone()).await.json(), created);
    let list = root.get("acl/auth-methods").await.json();
    assert_eq!((&list[0]["Name"], list[0].get("Config"), list.as_array().unwrap().len()), (&json!("j"), None, 1));

    let rule = root.put("acl/binding-rule", json!({"AuthMethod": "J", "BindType": "service", "BindName": "web"})).await;
    let rule = rule.json();
    let path = format!("acl/binding-rule/{}", rule["ID"].as_str().unwrap());
    assert_eq!((&rule["AuthMethod"], root.get(&path).await.json()), (&json!("j"), rule.clone()));
    let changed = root.put(&path, json!({"BindType": "node", "BindName": "n"})).await.json();
    assert_eq!((&changed["AuthMethod"], &changed["BindType"]), (&json!("j"), &json!("node")));
    let refused = root.put(&path, json!({"AuthMethod": "x", "BindType": "node", "BindName": "n"})).await;
    assert_eq!(refused.status_and_text(), (500, "the AuthMethod field of an Binding Rule is immutable"));
    assert_eq!(root.get("acl/binding-rules?authmethod=j").await.json(), json!([changed]));
    assert_eq!(root.get("acl/binding-rules?authmethod=x").await.text(), "[]");

    let token = log_in(&node, "j", &issuer.sign(json!({"aud": "tribune"}))).await.json();
    let own = Caller { node: &node, token: token["SecretID"].as_str().unwrap().to_owned() };
    assert_eq!(own.get("acl/token/self").await.status, 200);
    for expected in [(200, "true"), (404, "Cannot find auth method to delete")] {
        assert_eq!(root.request("DELETE", "acl/auth-method/j", "").await.status_and_text(), expected);
    }
    assert_eq!(own.get("acl/token/self").await.status_and_text(), (403, "ACL not found"));
    assert_eq!(root.get(&path).await.status_and_text(), (404, "Requested binding rule does not exist: ACL not found"));
    let missing = root.get("acl/auth-method/j").await;
    assert_eq!(missing.status_and_text(), (404, "Requested auth method does not exist: ACL not found"));
}

#[tokio::test]
async fn login_configuration_requires_acl_write() {
    let node = start().await;
    let issuer = Issuer::new();
    let root = bootstrap(&node).await;
    let reader = root.with_rules("reader", "acl = \"read\"").await;
    assert_eq!(reader.get("acl/auth-methods").await.text(), "[]");

    // No URL is fetched for an unauthorized caller.
    let elsewhere = json!({"Name": "k", "Type": "jwt", "Config": {"JWKSURL": "http://127.0.0.1:1/keys"}});
    for (method, path, body) in [
        ("PUT", "acl/auth-method", issuer.method("j")),
        ("PUT", "acl/auth-method/k", elsewhere.clone()),
        ("DELETE", "acl/auth-method/j", json!({})),
        ("PUT", "acl/binding-rule", json!({})),
        ("DELETE", "acl/binding-rule/6ba7b810-9dad-11d1-80b4-00c04fd430c8", json!({})),
    ] {
        let refused = reader.request(method, path, body).await;
        assert!(refused.status == 403 && refused.text().contains("lacks permission 'acl:write'"), "{refused:?}");
    }

    for list in ["/v1/acl/auth-methods", "/v1/acl/binding-rules"] {
        assert_eq!(node.get(list).await.status, 403, "{list}");
    }
    let refused = root.put("acl/auth-method", elsewhere).await;
    assert_eq!(refused.status, 500);
    assert!(refused.text().starts_with("Invalid Auth Method: error checking JWKSURL: "), "{}", refused.text());

    let file = json!({"Name": "k", "Type": "jwt", "Config": {"JWKSURL": "file:///etc/passwd"}});
    let refused = root.put("acl/auth-method", file).await;
    assert!(refused.text().ends_with("unsupported protocol scheme \"file\""), "{}", refused.text());
    let key = json!({"Name": "k", "Type": "jwt", "Config": {"JWTValidationPubKeys": ["/etc/passwd"]}});
    let refused = root.put("acl/auth-method", key).await;
    assert!(refused.text().contains("error parsing public key JWTValidationPubKeys[0]"), "{}", refused.text());
}
