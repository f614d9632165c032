//! Registration and discovery, and the handling of malformed requests.

use std::net::Ipv4Addr;
use std::process::Command;

use serde_json::{Value, json};
use tribune_integration::nacos::NacosConnection;
use tribune_integration::{Backend, Host, NodeSettings, Program, Request, TestNode, eventually};

use crate::LIMIT;
use crate::fixtures::nacos::{address, assert_response, send, start_node, wait_for_catalog, wait_for_list};
use crate::fixtures::nacos_grpc::{GrpcClient, RUNTIME, instance_request};

const INSTANCE: &str = "ns/instance?serviceName=web&ip=10.0.0.9&port=80";

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_connection_has_one_instance_or_batch_per_service() {
    let node = start_node(json!({}));
    let old = GrpcClient::connect(&node, "");
    let new = GrpcClient::connect(&node, "");
    let subscriber = GrpcClient::connect(&node, "");
    subscriber.subscribe("web");
    old.register("web", 1);
    old.register("web", 2);
    subscriber.wait_for_push("web", &[2]);
    let batch =
        |instances: Value| json!({"type": "batchRegisterInstance", "serviceName": "web", "instances": instances});
    let at = |port: u32| json!({"ip": "10.0.0.9", "port": port});
    assert_eq!(old.call("BatchInstanceRequest", batch(json!([at(5), {"ip": "a b", "port": 6}])))["errorCode"], 400);
    old.succeed("BatchInstanceRequest", batch(json!([at(3), at(4)])));
    subscriber.wait_for_push("web", &[3, 4]);

    new.register("web", 3);
    old.succeed("InstanceRequest", instance_request("deregisterInstance", "web", 3));
    drop(old);
    subscriber.wait_for_push("web", &[3]);
    new.succeed("InstanceRequest", instance_request("deregisterInstance", "web", 3));
    subscriber.wait_for_push("web", &[]);
    assert!(!subscriber.lists("web").concat().contains(&5));

    subscriber.succeed("SubscribeServiceRequest", json!({"serviceName": "web", "subscribe": false}));
    let watches = || Ok(node.json("/v1/agent/self")?["Stats"]["nacos"]["watches"] == "0");
    eventually("the watch ends with its last subscriber", LIMIT, watches).unwrap();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn heartbeats_keep_an_instance_alive_and_register_it_again() {
    let node = start_node(json!({}));
    let metadata = json!({"preserved.heart.beat.timeout": "1000", "preserved.ip.delete.timeout": "600000"});
    let beat = |metadata: &Value| {
        let beat = json!({"ip": "10.0.0.9", "port": 80, "cluster": "", "weight": 1, "metadata": metadata}).to_string();
        send(&node, "PUT", "ns/instance/beat?serviceName=DEFAULT_GROUP@@web", &[("beat", &beat)]).json().unwrap()
    };
    assert_response(&send(&node, "PUT", "ns/instance/beat?serviceName=web&ip=10.0.0.9&port=80", &[]), 200, "20404");
    assert_eq!(beat(&metadata), json!({"clientBeatInterval": 5000, "code": 10200, "lightBeatEnabled": false}));

    wait_for_catalog(&node, "web", 1);
    wait_for_catalog(&node, "web?passing", 0);
    let info = wait_for_list(&node, "web", &[]);
    assert_eq!((&info["name"], &info["cacheMillis"]), (&json!("DEFAULT_GROUP@@web"), &json!(1000)));

    let is_passing = || {
        beat(&metadata);
        Ok(node.json("/v1/health/service/web?passing")? != json!([]))
    };
    eventually("a heartbeat revives the instance", LIMIT, is_passing).unwrap();

    let short = json!({"preserved.ip.delete.timeout": "1000"}).to_string();
    assert_response(&send(&node, "POST", INSTANCE, &[("metadata", &short)]), 200, "ok");
    wait_for_catalog(&node, "web", 0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn an_operator_can_disable_the_instance_of_a_connection() {
    let node = start_node(json!({}));
    assert_response(&send(&node, "PUT", INSTANCE, &[("enabled", "false")]), 404, "is not registered");
    let application = GrpcClient::connect(&node, "");
    application.register("web", 80);
    for (disable, enable) in [(("enabled", "false"), ("enable", "True")), (("weight", "0"), ("weight", "2"))] {
        wait_for_catalog(&node, "web?passing", 1);
        assert_response(&send(&node, "PUT", INSTANCE, &[disable]), 200, "ok");
        wait_for_catalog(&node, "web?passing", 0);
        assert_response(&send(&node, "PUT", INSTANCE, &[enable]), 200, "ok");
    }
    wait_for_catalog(&node, "web?passing", 1);
    assert_eq!(wait_for_list(&node, "web", &[80])["hosts"][0]["ephemeral"], true);

    let status = Command::new(Program::under_test().path().unwrap())
        .arg("status")
        .arg(format!("-http-addr={}", node.http()))
        .output();
    let status = String::from_utf8(status.unwrap().stdout).unwrap();
    assert!(status.contains("Nacos on port 8848: gRPC clients 1, ephemeral instances 1"), "{status}");
    drop(application);
    wait_for_catalog(&node, "web?passing", 0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_persistent_instance_is_probed_and_survives_a_restart() {
    let mut node = start_node(json!({}));
    let backend = Backend::start("web", Ipv4Addr::LOCALHOST).unwrap();
    let port = backend.address().port();
    let application = GrpcClient::connect(&node, "");
    let instance = json!({"ip": "127.0.0.1", "port": port, "healthy": false, "ephemeral": false});
    application.succeed(
        "PersistentInstanceRequest",
        json!({"type": "registerInstance", "serviceName": "web", "instance": instance}),
    );
    application.register("db", 80);
    let target = format!("ns/instance?serviceName=web&ip=127.0.0.1&port={port}");
    assert_response(&send(&node, "POST", &target, &[]), 400, "before changing whether it is ephemeral");
    wait_for_catalog(&node, "db", 1);

    node.kill().unwrap();
    node.restart().unwrap();
    let services = node.json("/v1/agent/services").unwrap();
    assert_eq!(services.as_object().unwrap().keys().collect::<Vec<_>>(), [&format!("web-127.0.0.1-{port}-DEFAULT")]);
    wait_for_list(&node, "web", &[port.into()]);
    wait_for_list(&node, "db", &[80]);
    assert_response(&send(&node, "DELETE", &target, &[("ephemeral", "false")]), 200, "ok");
    wait_for_catalog(&node, "web", 0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn malformed_requests_get_an_error_and_change_nothing() {
    let node = start_node(json!({}));
    node.put("/v1/agent/service/register", &json!({"Name": "bank", "ID": "web-10.0.0.9-81-DEFAULT"})).unwrap();
    let before = node.json("/v1/agent/services").unwrap();
    for (method, target, status, part) in [
        ("POST", "ns/instance?ip=10.0.0.9&port=80", 400, "serviceName is required"),
        ("POST", "ns/instance?serviceName=web&ip=10.0.0.9&port=65536", 400, "port cannot be"),
        ("POST", &format!("{INSTANCE}&weight=NaN"), 400, "weight must be"),
        ("POST", &format!("{INSTANCE}&metadata=%7B"), 400, "metadata is not valid"),
        ("POST", "ns/instance?serviceName=a.service.dc2.consul&ip=10.0.0.9&port=80", 400, "read-only"),
        ("POST", "ns/instance?serviceName=web&ip=10.0.0.9&port=81", 400, "belongs to another registration"),
        ("DELETE", "ns/instance?serviceName=web&ip=10.0.0.9&port=81", 400, "belongs to another registration"),
        ("PUT", "ns/instance/beat?serviceName=web&beat=1", 400, "beat is not valid"),
        ("POST", "cs/configs?dataId=a/b&content=x", 400, "slash"),
        ("POST", "cs/configs?dataId=a&content=x&tag=gray", 400, "only one version"),
        ("POST", "cs/configs?dataId=a&content=%C4%E3", 400, "UTF-8"),
        ("POST", "cs/configs/listener", 400, "Listening-Configs"),
        ("GET", "console/namespaces", 404, "is not supported"),
    ] {
        assert_response(&send(&node, method, target, &[]), status, part);
    }

    let client = GrpcClient::connect(&node, "");
    for (kind, fields, code) in [
        ("LockOperationRequest", json!({}), 302),
        ("InstanceRequest", json!("text"), 400),
        ("InstanceRequest", json!({"serviceName": "web", "type": "registerInstance"}), 400),
        ("InstanceRequest", instance_request("other", "web", 80), 400),
        ("InstanceRequest", instance_request("registerInstance", "web", 81), 400),
        ("ConfigPublishRequest", json!({"dataId": "a", "content": null}), 400),
    ] {
        let response = client.call(kind, fields);
        assert_eq!((&response["kind"], &response["errorCode"]), (&json!("ErrorResponse"), &json!(code)), "{response}");
    }

    let many = json!({"type": "batchRegisterInstance", "serviceName": "web", "instances": vec![json!({}); 140_000]});
    assert!(client.call("BatchInstanceRequest", many).to_string().contains("more than 131072 values"));
    RUNTIME.block_on(async {
        for body in [&b""[..], b"\0\0\0\0\x02\xff\xff", b"\0\xff\xff\xff\xff", b"\x01\0\0\0\0"] {
            let error = client.connection.call_with_bytes(body.into()).await.unwrap_err().to_string();
            assert!(error.contains("grpc-status"), "{error}");
        }
        assert!(client.connection.open_stream().await.is_err(), "a connection has only one stream");
        let streamless = NacosConnection::open(address(&node)).await.unwrap();
        let response = streamless.call("InstanceRequest", "", &instance_request("registerInstance", "web", 80)).await;
        assert_eq!(response.unwrap().fields().unwrap()["errorCode"], 301);
    });
    assert_eq!(client.succeed("HealthCheckRequest", json!({"requestId": "7", "type": 1}))["requestId"], "7");
    assert_eq!(node.json("/v1/agent/services").unwrap(), before);
    assert_eq!(node.get("/v1/kv/?recurse").unwrap().status, 404);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_ports_are_closed_unless_configured() {
    let node = TestNode::start_with(NodeSettings { host: Host::loopback(), ..NodeSettings::default() }).unwrap();
    assert!(Request::new("GET", "/nacos/v1/ns/operator/metrics").send(address(&node)).is_err());
    assert!(GrpcClient::connect_to(address(&node), "").is_err());
}
