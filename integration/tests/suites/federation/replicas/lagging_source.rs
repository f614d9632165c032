//! A source that lacks a change of permissions applies it to a forwarded read, as the reader's mirror does.

use serde_json::json;
use tribune_integration::agent::{READ_ALL, index_of};
use tribune_integration::{Member, Request, Response, eventually};

use super::{create_token, get, put, register, send, start};
use crate::LIMIT;

const READ_ONE_NODE: &str = r#"node "a" { policy = "read" } service "web" { policy = "read" }"#;

#[test]
#[ignore = "slow; run .ci/suite federation"]
fn forwarded_and_mirrored_reads_apply_permissions_that_the_source_lacks() {
    let federation = start(vec![Member::new("dc1", 1, 0), Member::new("dc2", 1, 1), Member::new("dc3", 1, 0)]);
    let [primary, home, source] = [0, 1, 2].map(|site| federation.dc(site));
    let token = create_token(&federation, "reader", READ_ONE_NODE);
    send(source, &register("a", "web", 1));
    send(source, &register("b", "web", 2));

    federation.cut(0, 2).unwrap();
    let policy = send(primary, &Request::new("GET", "/v1/acl/policy/name/reader")).json().unwrap();
    let target = format!("/v1/acl/policy/{}", policy["ID"].as_str().unwrap());
    send(primary, &put(&target, &json!({"Name": "reader", "Rules": READ_ALL})));

    for agent in home.servers().chain(home.clients()) {
        let read = |parameters: &str| {
            home.send_until_ok(agent, &get(&format!("/v1/health/service/web?dc=dc3{parameters}"), &token)).unwrap()
        };
        eventually("the mirror applies the new policy", LIMIT, || Ok(instance_count(&read("&stale")) == 2)).unwrap();
        let forwarded = read("");
        assert_eq!(instance_count(&forwarded), 2, "the read has not carried the new rules");

        let known = index_of(&forwarded).unwrap();
        let mirrored = read(&format!("&stale&index={known}&wait=2s"));
        let index = index_of(&mirrored).unwrap();
        assert_eq!(instance_count(&mirrored), 2);
        assert!(index > known, "clients ignore a response at {index} after one at {known}");

        // Neither response ever gets the other's index.
        for (mode, expected) in [("&stale", (2, index)), ("", (2, known))] {
            let unchanged = read(&format!("{mode}&index={index}&wait=100ms"));
            assert_eq!((instance_count(&unchanged), index_of(&unchanged).unwrap()), expected, "{mode}");
        }
    }
}

fn instance_count(response: &Response) -> usize {
    response.json().unwrap().as_array().unwrap().len()
}
