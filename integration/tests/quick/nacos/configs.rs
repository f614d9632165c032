//! The configuration service and its keys.

use std::thread;

use serde_json::{Value, json};
use tribune_integration::{Member, Request, eventually};

use crate::LIMIT;
use crate::fixtures::nacos::{address, assert_response, send, start_datacenters, start_node};
use crate::fixtures::nacos_grpc::GrpcClient;

/// The MD5 of `a=1`.
const MD5: &str = "3872c9ae3f427af0be0ead09d07ae2cf";
const KEY: &str = "/v1/kv/nacos/public/DEFAULT_GROUP/app";

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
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
        eventually("the change is pushed", LIMIT, || Ok(client.pushes("ConfigChangeNotifyRequest").len() >= count))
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
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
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

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_type_and_the_attributes_are_stored_with_the_content() {
    let federation = start_datacenters(vec![Member::new("dc1", 1, 1)]);
    let agent = federation.dc(0).node(1);
    let client = GrpcClient::connect(agent, "");
    let config = "cs/configs?dataId=app";
    let query = || {
        let found = client.succeed("ConfigQueryRequest", json!({"dataId": "app"}));
        json!([found["content"], found["contentType"], found["encryptedDataKey"]])
    };
    let publish = |content: &str, md5: &str, parameters: Value| {
        let fields = json!({"dataId": "app", "content": content, "casMd5": md5, "additionMap": parameters});
        client.call("ConfigPublishRequest", fields)
    };

    send(agent, "POST", config, &[("content", "a: 1"), ("type", "yaml")]);
    assert_eq!(query(), json!(["a: 1", "yaml", ""]));
    publish("a=1", "", json!({"type": "json", "encryptedDataKey": "k1", "appName": "shop", "desc": "é", "tag": null}));
    let conflict = publish("a=2", "0", json!({"encryptedDataKey": "k2"}));
    assert!(conflict["success"] == false && conflict["kind"] == "ConfigPublishResponse", "{conflict}");
    assert_eq!(query(), json!(["a=1", "json", "k1"]));
    let response = send(agent, "GET", config, &[]);
    let headers = ["config-type", "encrypted-data-key", "content-md5"].map(|name| response.header(name));
    assert_eq!(headers, ["json", "k1", MD5].map(Some));
    assert_response(&send(agent, "GET", config, &[("show", "all")]), 200, r#""desc":"é""#);

    let rules = r#"key "nacos/public/DEFAULT_GROUP/app" { policy = "write" }"#;
    let token = federation.dc(0).node(0).token("one-key", rules).unwrap();
    for (method, query, status, part) in [
        ("GET", "dataId=app", 500, "app/attributes"),
        ("POST", "dataId=app&content=x", 403, "app/attributes"),
        ("GET", "dataId=other&show=all", 403, "key:read"),
        ("GET", "tenant=dev&search=blur&pageNo=1&pageSize=1", 403, "key:read"),
    ] {
        assert_response(&send(agent, method, &format!("cs/configs?{query}"), &[("accessToken", &token)]), status, part);
    }

    publish("a=3", MD5, json!({}));
    assert_eq!(query(), json!(["a=3", "text", ""]));
    assert_response(&send(agent, "GET", config, &[("show", "all")]), 200, r#""appName":"shop""#);
    client.succeed("ConfigRemoveRequest", json!({"dataId": "app"}));
    assert_eq!(agent.get("/v1/kv/nacos/?keys").unwrap().status, 404);
    assert_eq!(send(agent, "GET", config, &[("show", "all")]).text(), "");

    publish("0", "", json!({"encryptedDataKey": "0"}));
    thread::scope(|scope| {
        let publisher = scope.spawn(|| {
            for version in (1..20).map(|number| number.to_string()) {
                assert_eq!(publish(&version, "", json!({"encryptedDataKey": version}))["success"], true);
            }
        });
        while !publisher.is_finished() {
            let found = query();
            assert_eq!(found[0], found[2]);
        }
    });
    agent.put(KEY, &json!(4)).unwrap();
    assert_eq!(query(), json!(["4", "text", ""]));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_search_selects_by_name_and_attributes() {
    let node = start_node(json!({}));
    for query in
        ["dataId=b&group=g&type=yaml", "dataId=ab&appName=shop", "dataId=a&config_tags=x,y", "dataId=d&tenant=dev"]
    {
        assert_response(&send(&node, "POST", &format!("cs/configs?{query}"), &[("content", query)]), 200, "true");
    }
    for (query, total, expected) in [
        ("accurate&dataId=&group=", 3, "b ab a"),
        ("accurate&pageNo=2&pageSize=2", 3, "a"),
        ("accurate&dataId=a&group=DEFAULT_GROUP", 1, "a"),
        ("accurate&dataId=a*", 0, ""),
        ("accurate&tenant=dev", 1, "d"),
        ("accurate&tenant=de", 0, ""),
        ("accurate&appName=shop", 1, "ab"),
        ("accurate&config_tags=y,z", 1, "a"),
        ("blur&dataId=*b", 2, "b ab"),
        ("blur&dataId=*B", 0, ""),
        ("blur&dataId=a*&group=DEF*", 2, "ab a"),
        ("blur&group=..*", 0, ""),
        ("blur&types=json,yaml", 1, "b"),
        ("blur&config_detail=*shop", 1, "ab"),
    ] {
        let target = format!("cs/configs?search={query}&pageNo=1&pageSize=10");
        let page = send(&node, "GET", &target, &[]).json().unwrap();
        let found: Vec<_> =
            page["pageItems"].as_array().unwrap().iter().filter_map(|it| it["dataId"].as_str()).collect();
        assert!(page["totalCount"] == total && found.join(" ") == expected, "{query}: {page}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn unsupported_parameters_are_rejected_without_effect() {
    let node = start_node(json!({}));
    let config = "cs/configs?dataId=app";
    send(&node, "POST", config, &[("content", "a=1")]);
    for (method, name, value, part) in [
        ("DELETE", "beta", "true", "beta"),
        ("DELETE", "delType", "ids", "delType"),
        ("DELETE", "casMd5", "0", "casMd5"),
        ("DELETE", "namespaceId", "dev", "tenant"),
        ("POST", "grayName", "canary", "grayName"),
        ("POST", "encryptedDataKey", "a\nb", "encryptedDataKey"),
        ("GET", "export", "true", "export"),
        ("GET", "search", "other", "accurate or blur"),
    ] {
        assert_response(&send(&node, method, config, &[("content", "x"), (name, value)]), 400, part);
    }
    let client = GrpcClient::connect(&node, "");
    for kind in ["ConfigQueryRequest", "ConfigRemoveRequest"] {
        assert_eq!(client.call(kind, json!({"dataId": "app", "tag": "canary"}))["errorCode"], 400);
    }
    assert_eq!(send(&node, "GET", config, &[]).text(), "a=1");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn version_2_serves_the_same_configurations() {
    let node = start_node(json!({}));
    let call = |method: &str, query: &str| {
        let target = format!("/nacos/v2/cs/config?namespaceId=dev&group=g&dataId=app{query}");
        Request::new(method, &target).send(address(&node)).unwrap()
    };
    assert_response(&call("POST", "&content=x&configTags=t"), 200, r#""data":true"#);
    assert_eq!(call("GET", "").json().unwrap(), json!({"code": 0, "message": "success", "data": "x"}));
    let details = send(&node, "GET", "cs/configs?tenant=dev&group=g&dataId=app&show=all", &[]);
    assert_response(&details, 200, r#""configTags":"t""#);
    assert_response(&call("POST", "&content=y&casMd5=0"), 500, "20005");
    assert_response(&call("DELETE", ""), 200, r#""data":true"#);
    assert_response(&call("GET", ""), 404, "20004");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_write_to_the_key_keeps_the_type_and_the_attributes() {
    let node = start_node(json!({}));
    let key = "nacos/public/DEFAULT_GROUP/app";
    let publish = || {
        let fields = [("content", "a: 1"), ("type", "yaml"), ("appName", "shop"), ("encryptedDataKey", "k")];
        assert_response(&send(&node, "POST", "cs/configs?dataId=app", &fields), 200, "true");
    };
    let put = |target: &str, body: String| {
        assert_eq!(Request::new("PUT", target).body(body).send(node.http()).unwrap().status, 200);
        let details = send(&node, "GET", "cs/configs?dataId=app&show=all", &[]).json().unwrap();
        json!(["content", "type", "appName", "encryptedDataKey"].map(|field| &details[field]))
    };
    let set = json!({"KV": {"Verb": "set", "Key": key, "Value": "YTogMw=="}});
    let delete = json!({"KV": {"Verb": "delete", "Key": key}});

    publish();
    assert_eq!(put(KEY, "a: 1".to_owned()), json!(["a: 1", "yaml", "shop", "k"]));
    assert_eq!(put(KEY, "a: 2".to_owned()), json!(["a: 2", "yaml", "shop", ""]));
    assert_eq!(put("/v1/txn", json!([set]).to_string()), json!(["a: 3", "yaml", "shop", ""]));
    assert_eq!(put("/v1/txn", json!([delete, set]).to_string()), json!(["a: 3", "text", "", ""]));
    publish();
    assert_eq!(put(&format!("{KEY}?flags=4"), "{}".to_owned()), json!(["{}", "json", "", ""]));
}
