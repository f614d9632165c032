//! Names resolve case-insensitively, so a rule that restricts a name must restrict it in any letter case.

use serde_json::{Value, json};
use tribune_integration::{NodeSettings, Request, Response, TestNode};

fn send(node: &TestNode, token: &str, method: &str, target: &str, body: &Value) -> Response {
    let request = Request::new(method, target).header("X-Consul-Token", token).body(body.to_string());
    request.send(node.http()).unwrap()
}

#[test]
fn restricted_name_cannot_be_registered_in_another_case() {
    let node = TestNode::start_with(NodeSettings::with_access_control()).unwrap();
    for level in ["deny", "read"] {
        let rules = ["service", "node", "query"]
            .map(|kind| format!(r#"{kind}_prefix "" {{ policy = "write" }} {kind} "bank" {{ policy = "{level}" }}"#));
        let token = node.token(level, &rules.join("\n")).unwrap();
        for (name, status) in [("BANK".to_owned(), 403), (format!("OTHER-{level}"), 200)] {
            let service = json!({"Service": name});
            for (method, target, body) in [
                ("PUT", "/v1/catalog/register", json!({"Node": "n1", "Address": "10.0.0.1", "Service": service})),
                ("PUT", "/v1/catalog/register", json!({"Node": name, "Address": "10.0.0.1"})),
                ("PUT", "/v1/agent/service/register", json!({"Name": name})),
                ("POST", "/v1/query", json!({"Name": name, "Service": {"Service": "web"}})),
            ] {
                assert_eq!(send(&node, &token, method, target, &body).status, status, "{level}: {target} {body}");
            }
        }
    }
}

#[test]
fn a_denied_service_is_not_listed_under_its_folded_name() {
    let node = TestNode::start_with(NodeSettings::with_access_control()).unwrap();
    node.put("/v1/agent/service/register", &json!({"Name": "Secret"})).unwrap();
    tribune_integration::eventually("the service has a client", crate::LIMIT, || {
        node.json("/v1/health/service/Secret")?;
        Ok(node.get("/v1/tribune/clients")?.text().contains("secret"))
    })
    .unwrap();
    let rules = r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } service "Secret" { policy = "deny" }"#;
    let listed = send(&node, &node.token("reader", rules).unwrap(), "GET", "/v1/tribune/clients", &Value::Null);
    assert!(listed.status == 200 && !listed.text().contains("secret"), "{}", listed.text());
}
