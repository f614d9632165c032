//! `?recurse&changes`: only the keys that have changed since a cursor.

use std::time::Duration;

use http::Request;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tribune_core::acl::DefaultPolicy;
use tribune_core::{Authority, Command, KvChange, KvKey, KvPut, KvPutMode, Transaction, TxnOp};

use crate::acl::{bootstrap, prepare, start};
use crate::node::{TestNode, TestResponse};

const FIRST: &str = "kv/app/?recurse&changes=";

/// Lets a blocking query start to wait.
const MOMENT: Duration = Duration::from_millis(50);

/// Returns the path of the blocking query that follows a response. The test fails before its wait ends.
fn after(response: &TestResponse) -> String {
    format!("{FIRST}{}&index={}&wait=10m", response.json()["Cursor"].as_str().unwrap(), response.index())
}

/// Describes a response as `all` or `changed`, and then its keys with `+` or `-`.
fn summary(response: &TestResponse) -> String {
    let body = response.json();
    let mut text = if body["Complete"] == true { "all" } else { "changed" }.to_owned();
    for entry in body["Entries"].as_array().unwrap() {
        text += &format!(" +{}", entry["Key"].as_str().unwrap());
    }
    for key in body["Deleted"].as_array().unwrap() {
        text += &format!(" -{}", key.as_str().unwrap());
    }
    text
}

async fn get(node: &TestNode, path: &str) -> TestResponse {
    node.get(&format!("/v1/{path}")).await
}

async fn put_many(node: &TestNode, prefix: &str, count: usize) {
    let put = |at| {
        let key = KvKey::new(format!("{prefix}{at}")).unwrap();
        TxnOp::Kv(KvChange::Put(KvPut { key, value: Default::default(), flags: 0, mode: KvPutMode::Always }))
    };
    let command = Command::Transaction(Box::new(Transaction((0..count).map(put).collect())));
    node.replica.propose(&Authority::Unrestricted, command).await.unwrap();
}

#[tokio::test]
async fn a_cursor_gets_only_the_changed_keys() {
    let node = TestNode::start().await;
    assert_eq!(summary(&get(&node, FIRST).await), "all");
    for key in ["app/a", "app/b", "app/c", "other"] {
        node.put_ok(&format!("/v1/kv/{key}"), "1").await;
    }
    let first = get(&node, FIRST).await;
    let plain = get(&node, "kv/app/?recurse").await;
    assert_eq!((&first.json()["Entries"], first.index()), (&plain.json(), plain.index()));

    let write = async {
        node.put_ok("/v1/kv/other", "2").await;
        sleep(MOMENT).await;
        node.put_ok("/v1/kv/app/b", "2").await;
    };
    let next = after(&first);
    let (second, ()) = tokio::join!(get(&node, &next), write);
    assert_eq!(summary(&second), "changed +app/b");

    node.delete("/v1/kv/app/a").await;
    node.put_ok("/v1/kv/app/d", "1").await;
    let third = get(&node, &after(&second)).await;
    assert_eq!(summary(&third), "changed +app/d -app/a");
    assert_eq!(summary(&get(&node, &after(&first)).await), "changed +app/b +app/d -app/a");

    let started = Instant::now();
    let idle = get(&node, &after(&third).replace("10m", "50ms")).await;
    assert_eq!((summary(&idle).as_str(), after(&idle)), ("changed", after(&third)));
    assert!(started.elapsed() >= MOMENT);
    assert_eq!(get(&node, "kv/app/?recurse&changes=7").await.status, 400);
}

#[tokio::test]
async fn a_cursor_from_elsewhere_gets_all_keys() {
    let node = TestNode::start().await;
    let other = TestNode::start().await;
    node.put_ok("/v1/kv/app/a", "1").await;
    other.put_ok("/v1/kv/app/b", "1").await;
    let first = get(&node, FIRST).await;
    assert_eq!(summary(&get(&other, &after(&first)).await), "all +app/b");
    assert_eq!(summary(&get(&node, &after(&first).replace("app/", "ap")).await), "all +app/a");

    let ahead = after(&first).replace(&format!("-{0}&index={0}", first.index()), "-9999&index=9999");
    assert_eq!(summary(&get(&node, &ahead).await), "all +app/a");
}

#[tokio::test]
async fn a_restore_and_lost_tombstones_bring_all_keys() {
    let node = TestNode::start().await;
    node.put_ok("/v1/kv/app/a", "1").await;
    let saved = node.get("/v1/snapshot").await;
    node.put_ok("/v1/kv/app/b", "1").await;
    let first = get(&node, FIRST).await;
    assert_eq!(node.request(Request::put("/v1/snapshot"), saved.body).await.status, 200);
    let restored = get(&node, &after(&first)).await;
    assert_eq!(summary(&restored), "all +app/a");

    node.delete("/v1/kv/app/a").await;
    put_many(&node, "other/", 9000).await;
    node.delete("/v1/kv/other/?recurse").await;
    let pruned = get(&node, &after(&restored)).await;
    assert_eq!(summary(&pruned), "all");
    node.put_ok("/v1/kv/app/c", "1").await;
    assert_eq!(summary(&get(&node, &after(&pruned)).await), "changed +app/c");
}

#[tokio::test]
async fn many_changes_are_still_sent_without_the_other_keys() {
    let node = TestNode::start().await;
    node.put_ok("/v1/kv/app/a", "1").await;
    let first = get(&node, FIRST).await;
    put_many(&node, "app/many/", 4000).await;
    let second = get(&node, &after(&first)).await;
    assert!(summary(&second).starts_with("changed +app/many/0 "));
    node.delete("/v1/kv/app/many/?recurse").await;
    let third = get(&node, &after(&second)).await.json();
    assert_eq!((&third["Entries"], third["Deleted"].as_array().unwrap().len()), (&json!([]), 4000));
}

#[tokio::test]
async fn changes_follow_the_rights_of_the_caller() {
    let node = start().await;
    let root = bootstrap(&node).await;
    for key in ["app/one/a", "app/two/a", "app/two/b"] {
        root.put(&format!("kv/{key}"), json!(1)).await;
    }
    let reader = root.with_rules("reader", r#"key_prefix "app/one/" { policy = "read" }"#).await;
    let first = reader.get(FIRST).await;
    assert_eq!(summary(&first), "all +app/one/a");
    assert_eq!(summary(&root.get(&after(&first)).await), "all +app/one/a +app/two/a +app/two/b");

    let write = async {
        root.request("DELETE", "kv/app/two/b", "").await;
        sleep(MOMENT).await;
        root.put("kv/app/one/b", json!(1)).await;
    };
    let next = after(&first);
    let (second, ()) = tokio::join!(reader.get(&next), write);
    assert_eq!(summary(&second), "changed +app/one/b");
    assert_eq!(second.headers["x-consul-results-filtered-by-acls"], "true");

    let policy = root.get("acl/policy/name/reader").await.json();
    let path = format!("acl/policy/{}", policy["ID"].as_str().unwrap());
    let regrant = async {
        sleep(MOMENT).await;
        root.put(&path, json!({"Name": "reader", "Rules": r#"key_prefix "app/two/" { policy = "read" }"#})).await
    };
    let next = after(&second);
    let (third, _) = tokio::join!(reader.get(&next), regrant);
    assert_eq!(summary(&third), "all +app/two/a");

    let own: Value = reader.get("acl/token/self").await.json();
    let path = format!("acl/token/{}", own["AccessorID"].as_str().unwrap());
    let revoke = async {
        sleep(MOMENT).await;
        root.request("DELETE", &path, "").await
    };
    let next = after(&third);
    assert_eq!(tokio::join!(reader.get(&next), revoke).0.status, 403);
}

#[tokio::test]
async fn changes_need_the_permission_to_list() {
    let node = TestNode::with_rules("dc1", DefaultPolicy::Deny, |config| config.requires_key_list = true).await;
    let node = prepare(node).await;
    let root = bootstrap(&node).await;
    let reader = root.with_rules("reader", r#"key_prefix "app/" { policy = "read" }"#).await;
    assert_eq!(reader.get(FIRST).await.status, 403);
    assert_eq!(reader.get(&after(&root.get(FIRST).await)).await.status, 403);
}
