//! The auth method of type `oidc`, against a mock provider.

mod browser_flow;
mod device_flow;
mod entry_points;
mod method;

use std::net::SocketAddr;

use serde_json::{Value, json};
use tribune_integration::oidc_provider::MockProvider;
use tribune_integration::{NodeSettings, Request, Response, TestNode};

const REDIRECT: &str = "http://localhost:8550/oidc/callback";
const NONCE: &str = "nonce-of-the-client";
const AUTH_URL: &str = "/v1/acl/oidc/auth-url";
const CALLBACK: &str = "/v1/acl/oidc/callback";
const METHODS: &str = "/v1/tribune/sign-in/methods";

/// Starts a server and a provider, with the method `company`.
fn start() -> (TestNode, MockProvider) {
    let node = TestNode::start_with(NodeSettings::with_access_control()).unwrap();
    let provider = MockProvider::start().unwrap();
    define(&node, &provider.method("company", &[REDIRECT]));
    (node, provider)
}

/// Creates a method that grants a service identity to the group `ops`.
fn define(node: &TestNode, method: &Value) {
    node.put("/v1/acl/auth-method", method).unwrap();
    let selector = "ops in list.groups";
    let rule = json!({"AuthMethod": method["Name"], "Selector": selector, "BindType": "service", "BindName": "web"});
    node.put("/v1/acl/binding-rule", &rule).unwrap();
}

/// Sends a request without the agent's default token.
fn post(at: SocketAddr, path: &str, body: &Value) -> Response {
    with_token(at, Request::new("POST", path).body(body.to_string()), "anonymous")
}

fn with_token(at: SocketAddr, request: Request, secret: &str) -> Response {
    request.header("X-Consul-Token", secret).send(at).unwrap()
}

fn request_url(at: SocketAddr, method: &str, redirect: &str) -> Response {
    post(at, AUTH_URL, &json!({"AuthMethod": method, "RedirectURI": redirect, "ClientNonce": NONCE}))
}

fn auth_url(at: SocketAddr, method: &str) -> String {
    granted(&request_url(at, method, REDIRECT))["AuthURL"].as_str().unwrap().to_owned()
}

/// Signs in at the provider, and returns the body of the callback.
fn visit(provider: &MockProvider, method: &str, auth_url: &str) -> Value {
    let redirect = provider.authorize(auth_url).unwrap();
    json!({"AuthMethod": method, "State": redirect.state, "Code": redirect.code, "ClientNonce": NONCE})
}

fn sign_in(at: SocketAddr, provider: &MockProvider, method: &str) -> Response {
    post(at, CALLBACK, &visit(provider, method, &auth_url(at, method)))
}

fn read_self(at: SocketAddr, token: &Value) -> Response {
    with_token(at, Request::new("GET", "/v1/acl/token/self"), token["SecretID"].as_str().unwrap())
}

fn log_out(at: SocketAddr, token: &Value) {
    granted(&with_token(at, Request::new("POST", "/v1/acl/logout"), token["SecretID"].as_str().unwrap()));
}

#[track_caller]
fn granted(response: &Response) -> Value {
    assert_eq!(response.status, 200, "{}", response.text());
    response.json().unwrap()
}

#[track_caller]
fn assert_refused(response: &Response, status: u16, reason: &str) {
    let text = response.text();
    assert!(response.status == status && text.contains(reason), "expected {reason}: {} {text}", response.status);
}
