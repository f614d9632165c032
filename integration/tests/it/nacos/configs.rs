//! The configuration service and its keys.

use std::thread;

use serde_json::json;
use tribune_integration::{Member, Request, eventually};

use super::*;

/// The MD5 of `a=1`.
const MD5: &str = "3872c9ae3f427af0be0ead09d07ae2cf";
const KEY: &str = "/v1/kv/nacos/public/DEFAULT_GROUP/app";

#[test]
fn a_configuration_is_a_key_whose_changes_are_pushed() {
    let federation = start_datacenters(vec![Member::new("dc1", 3, 1)]);
    let server = federation.dc(0).node(0);
    let agent = federation.dc(0).node(3);
    let client = GrpcClient::connect(agent, "");
    let name = json!({"tenant": "", "group": "DEFAULT_GROUP", "dataId": "app"});
    let with = |key: &str, value: &str| {
        let mut fields = name.clone();
        fields[key] = value.into();
        fields
    };
    let publish = |content: &str, md5: &str| {
        let mut fields = with("content", content);
        fields["casMd5"] = md5.into();
        client.call("ConfigPublishRequest", fields)["success"] == true
    };

    let listen = |md5| {
        let fields = json!({"listen": true, "configListenContexts": [with("md5", md5)]});
        client.succeed("ConfigBatchListenRequest", fields)["changedConfigs"].take()
    };
    let wait_for_pushes = |count| {
        eventually("the change is pushed", LIMIT, || Ok(client.pushes("ConfigChangeNotifyRequest").len() == count))
            .unwrap();
    };
    let missing = client.call("ConfigQueryRequest", name.clone());
    assert_eq!((&missing["kind"], &missing["errorCode"]), (&json!("ConfigQueryResponse"), &json!(300)));
    let with_invalid = json!({"configListenContexts": [{"dataId": "a/b"}, name]});
    assert_eq!(client.call("ConfigBatchListenRequest", with_invalid)["errorCode"], 400);

    assert!(publish("a=1", "0"), "a missing key matches any MD5");
    let read = client.succeed("ConfigQueryRequest", name.clone());
    assert_eq!((&read["content"], &read["md5"]), (&json!("a=1"), &json!(MD5)));
    wait_for_pushes(1);
    assert_eq!(client.pushes("ConfigChangeNotifyRequest")[0]["tenant"], "");
    assert_eq!((listen(""), listen(MD5)), (json!([name]), json!([])));
    assert!(!publish("a=2", "0") && publish("a=3", MD5));
    assert_eq!(server.get(&format!("{KEY}?raw")).unwrap().text(), "a=3");
    wait_for_pushes(2);

    server.put(KEY, &json!(4)).unwrap();
    wait_for_pushes(3);
    client.succeed("ConfigRemoveRequest", name.clone());
    wait_for_pushes(4);
    assert_eq!(server.get(KEY).unwrap().status, 404);
}

#[test]
fn an_http_listener_waits_for_a_change() {
    let node = start_node(json!({}));
    let config = "cs/configs?tenant=dev&group=g&dataId=app%20%3F";
    assert_response(&send(&node, "GET", config, &[]), 404, "nacos/dev/g/app ?");
    assert_response(&send(&node, "POST", config, &[("content", "a=1")]), 200, "true");
    assert_eq!(send(&node, "GET", config, &[]).text(), "a=1");

    let listen = |header: &str, value: &str| {
        let body = format!("Listening-Configs=other%02g%02%01app+%3F%02g%02{MD5}%02dev%01");
        let request = Request::new("POST", "/nacos/v1/cs/configs/listener").body(body).header(header, value);
        let response = request.header("Long-Pulling-Timeout", "60000").send(address(&node)).unwrap();
        (response.status, response.text())
    };
    assert_eq!(listen("Long-Pulling-Timeout-No-Hangup", "true"), (200, String::new()));
    assert_eq!(listen("Long-Pulling-Timeout", "600"), (200, String::new()));

    thread::scope(|scope| {
        let waiting = scope.spawn(|| listen("Long-Pulling-Timeout-No-Hangup", "false"));
        assert_response(&send(&node, "DELETE", config, &[]), 200, "true");
        assert_eq!(waiting.join().unwrap(), (200, "app+%3F%02g%02dev%01".to_owned()));
    });
}
