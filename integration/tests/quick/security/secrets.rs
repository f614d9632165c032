//! Passwords in check definitions never appear in responses or logs.

use serde_json::json;
use tribune_integration::{NodeSettings, TestNode, eventually};

use crate::LIMIT;

/// A password that must not be readable anywhere.
const PASSWORD: &str = "Kx7pQ";

#[test]
fn check_passwords_appear_in_no_response_or_log() {
    let configuration = json!({"log_level": "trace", "check_update_interval": "0s"});
    let node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    let url = format!("http://u:{PASSWORD}@127.0.0.1:2/?token={PASSWORD}");
    let header = json!({"Authorization": [PASSWORD]});
    let check = json!({"CheckID": "c", "HTTP": url, "Header": header, "Interval": "1s"});
    let response = node.put("/v1/agent/service/register", &json!({"Name": "web", "Check": check})).unwrap();
    assert_eq!(response.status, 200, "{}", response.text());

    eventually("the catalog has the check's output", LIMIT, || {
        Ok(node.get("/v1/health/checks/web")?.text().contains("HTTP GET http://u:***@127.0.0.1:2/"))
    })
    .unwrap();
    let node_name = node.json("/v1/agent/self").unwrap()["Config"]["NodeName"].as_str().unwrap().to_owned();
    let node_checks = format!("/v1/health/node/{node_name}");
    for path in ["/v1/agent/checks", "/v1/health/checks/web", "/v1/health/service/web", &node_checks] {
        let text = node.get(path).unwrap().text();
        assert!(text.contains("u:***@") && !text.contains(PASSWORD), "{path}: {text}");
    }
    assert!(!node.log().contains(PASSWORD));
}
