//! Unnamed prepared queries need no query rule, but require write permission on their session and are limited in
//! number.

use serde_json::json;
use tribune_integration::{NodeSettings, Request, TestNode, eventually};

use crate::LIMIT;

const SESSION_QUERIES_MAX: usize = 64;

#[test]
fn a_session_id_alone_stores_no_query_and_its_owner_a_limited_number() {
    let node = TestNode::start_with(NodeSettings::with_access_control()).unwrap();
    let mut session = None;
    eventually("a session is created", LIMIT, || {
        session = node.put("/v1/session/create", &json!({})).ok();
        Ok(session.is_some())
    })
    .unwrap();
    let query = json!({"Session": session.unwrap().json().unwrap()["ID"], "Service": {"Service": "web"}}).to_string();
    let send = |method: &str, target: &str, token: &str| {
        Request::new(method, target).header("X-Consul-Token", token).body(query.clone()).send(node.http()).unwrap()
    };
    let denied = send("POST", "/v1/query", "anonymous");
    assert!(denied.status == 403 && denied.text().contains("session:write"), "{}", denied.text());

    let owner = node.token("owner", r#"session_prefix "" { policy = "write" }"#).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| (0..SESSION_QUERIES_MAX / 4).for_each(|_| drop(send("POST", "/v1/query", &owner))));
        }
    });
    let stored = node.json("/v1/query").unwrap();
    assert_eq!(stored.as_array().unwrap().len(), SESSION_QUERIES_MAX);
    assert_eq!(send("POST", "/v1/query", &owner).status, 400);
    assert_eq!(send("PUT", &format!("/v1/query/{}", stored[0]["ID"].as_str().unwrap()), &owner).status, 200);
}
