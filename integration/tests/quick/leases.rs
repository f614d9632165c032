//! A lock that a restore frees has its lock delay.

use serde_json::json;
use tribune_integration::{Request, TestNode};

#[test]
fn a_lock_that_a_restore_frees_has_its_lock_delay() {
    let node = TestNode::start().unwrap();
    let create = || {
        let created = node.put("/v1/session/create", &json!({"LockDelay": "60s", "Checks": []})).unwrap();
        created.json().unwrap()["ID"].as_str().unwrap().to_owned()
    };
    let acquire =
        |key: &str, session: &str| node.put(&format!("/v1/kv/{key}?acquire={session}"), &json!(1)).unwrap().text();
    let snapshot = node.get("/v1/snapshot").unwrap().body;
    assert_eq!(acquire("freed", &create()), "true");

    assert_eq!(Request::new("PUT", "/v1/snapshot").body(snapshot).send(node.http()).unwrap().status, 200);
    let next = create();
    assert_eq!([acquire("freed", &next), acquire("unrelated", &next)], ["false", "true"]);
}
