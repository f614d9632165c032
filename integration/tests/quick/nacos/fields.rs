//! The parameters of naming requests, in `/v1`, `/v2` and gRPC.

use anyhow::ensure;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::agent::Agent;
use tribune_integration::{Request, Response, TestNode};

use crate::fixtures::nacos::{address, assert_response, retry, send, start_node, wait_for_catalog, wait_for_list};
use crate::fixtures::nacos_grpc::{GrpcClient, instance_request};

const INSTANCE: &str = "ns/instance?serviceName=web&ip=10.0.0.9&port=80";
const BATCH: &str = "ns/instance/metadata/batch?serviceName=web";

/// Waits until `GET target` returns this value at a JSON pointer.
#[track_caller]
fn wait_for_field(node: &TestNode, target: &str, pointer: &str, expected: Value) {
    retry(|| {
        let response = call(node, "GET", target);
        ensure!(response.json()?.pointer(pointer) == Some(&expected), "{}", response.text());
        Ok(())
    });
}

fn call(node: &TestNode, method: &str, target: &str) -> Response {
    Request::new(method, &format!("/nacos/{target}")).send(address(node)).unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn an_operators_metadata_is_merged_with_the_applications() {
    let node = start_node(json!({}));
    for ephemeral in ["true", "false"] {
        for (method, target, metadata, expected) in [
            ("POST", INSTANCE, "a=1,b=1", json!({"a": "1", "b": "1"})),
            ("PUT", INSTANCE, r#"{"b": 2, "c": "2"}"#, json!({"a": "1", "b": "2", "c": "2"})),
            ("POST", INSTANCE, "b=3,d=3", json!({"b": "2", "c": "2", "d": "3"})),
            ("PATCH", INSTANCE, "c=4", json!({"b": "3", "c": "4", "d": "3"})),
            ("PUT", BATCH, "d=5", json!({"b": "3", "c": "4", "d": "5"})),
            ("DELETE", BATCH, "b=,c=,d=", json!({"b": "3", "d": "3"})),
        ] {
            assert_response(&send(&node, method, target, &[("metadata", metadata), ("ephemeral", ephemeral)]), 200, "");
            wait_for_field(&node, &format!("v1/{INSTANCE}"), "/metadata", expected);
        }
        assert_response(&send(&node, "DELETE", INSTANCE, &[]), 200, "ok");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn an_invalid_priority_is_refused() {
    let node = start_node(json!({}));
    let error = "tribune-priority must be a whole number";
    let invalid = [("metadata", "tribune-priority=high")];
    assert_response(&send(&node, "POST", INSTANCE, &invalid), 400, error);
    assert_response(&send(&node, "POST", INSTANCE, &[("metadata", "tribune-priority=2")]), 200, "ok");
    assert_response(&send(&node, "PUT", INSTANCE, &invalid), 400, error);

    let mut request = instance_request("registerInstance", "web", 81);
    request["instance"]["metadata"] = json!({"tribune-priority": "high"});
    let response = GrpcClient::connect(&node, "").call("InstanceRequest", request);
    assert!(format!("{response:?}").contains(error), "{response:?}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn concurrent_updates_of_a_persistent_instance_all_take_effect() {
    let node = &start_node(json!({}));
    assert_response(&send(node, "POST", INSTANCE, &[("ephemeral", "false")]), 200, "ok");
    wait_for_catalog(node, "web", 1);
    std::thread::scope(|scope| {
        for key in 0..16 {
            scope.spawn(move || call(node, "PUT", &format!("v1/{BATCH}&metadata={key}%3Dx")));
        }
    });
    wait_for_field(node, &format!("v1/{INSTANCE}"), "/metadata", (0..16).map(|key| (key.to_string(), "x")).collect());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn an_unhealthy_registration_stays_so_until_a_heartbeat() {
    let node = start_node(json!({}));
    let application = GrpcClient::connect(&node, "");
    let mut request = instance_request("registerInstance", "web", 81);
    request["instance"]["healthy"] = json!(false);
    application.succeed("InstanceRequest", request);
    assert_response(&send(&node, "POST", INSTANCE, &[("healthy", "false")]), 200, "ok");
    assert_response(&send(&node, "PUT", INSTANCE, &[("weight", "2")]), 200, "ok");
    wait_for_catalog(&node, "web?filter=Service.Weights.Passing==2", 1);
    wait_for_catalog(&node, "web", 2);
    assert_eq!(node.json("/v1/health/service/web?passing").unwrap(), json!([]));

    assert_response(&send(&node, "PUT", "ns/instance/beat?serviceName=web&ip=10.0.0.9&port=80", &[]), 200, "10200");
    wait_for_list(&node, "web", &[80]);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn values_come_back_as_they_were_registered() {
    let node = start_node(json!({}));
    let application = GrpcClient::connect(&node, "");
    let instance = json!({
        "instanceId": "mine", "ip": "[::1]", "port": 80, "weight": 0.25, "clusterName": "East-1", "metadata": {"é": ""},
    });
    let names =
        [("", "", "a--b"), ("", "", "a__b"), ("", "", "consul"), ("a", "", "b"), ("", "a", "b"), ("a--b", "c_", "d")];
    for (port, (namespace, group, service)) in names.into_iter().enumerate() {
        let mut request = json!({"namespace": namespace, "groupName": group, "serviceName": service});
        request["type"] = json!("registerInstance");
        request["instance"] = instance.clone();
        request["instance"]["port"] = json!(port);
        application.succeed("InstanceRequest", request.clone());
        let list =
            wait_for_list(&node, &format!("{service}&namespaceId={namespace}&groupName={group}"), &[port as u64]);
        for (field, value) in request["instance"].as_object().unwrap() {
            assert_eq!(&list["hosts"][0][field], value, "{field}");
        }
    }
    wait_for_field(&node, "v1/ns/service/list", "/doms", json!(["a--b", "a__b", "consul"]));
    wait_for_field(&node, "v1/ns/service/list?namespaceId=a", "/doms", json!(["b"]));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_deregistration_without_a_cluster_removes_the_instance() {
    let node = start_node(json!({}));
    let application = GrpcClient::connect(&node, "");
    for kind in ["InstanceRequest", "PersistentInstanceRequest"] {
        let mut request = instance_request("registerInstance", "web", 80);
        request["instance"]["clusterName"] = json!("east");
        application.succeed(kind, request);
        application.succeed(kind, instance_request("deregisterInstance", "web", 8));
        assert_ne!(node.json("/v1/agent/services").unwrap(), json!({}));
        application.succeed(kind, instance_request("deregisterInstance", "web", 80));
        assert_eq!(node.json("/v1/agent/services").unwrap(), json!({}));
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn clusters_distinguish_instances_at_one_address() {
    let node = start_node(json!({}));
    assert_response(&send(&node, "POST", INSTANCE, &[("cluster", "east")]), 200, "ok");
    assert_response(&send(&node, "POST", INSTANCE, &[("cluster", "East")]), 400, "another address or cluster");
    assert_response(&send(&node, "POST", INSTANCE, &[]), 200, "ok");
    let beat = [("clusterName", "west"), ("beat", r#"{"ip": "10.0.0.9", "port": 80}"#)];
    assert_response(&send(&node, "PUT", "ns/instance/beat?serviceName=web", &beat), 200, "10200");
    wait_for_list(&node, "web", &[80; 3]);
    wait_for_field(&node, &format!("v1/{INSTANCE}&cluster=east"), "/clusterName", json!("east"));
    for left in [2, 0] {
        assert_response(&send(&node, "DELETE", INSTANCE, &[]), 200, "ok");
        wait_for_catalog(&node, "web", left);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_v2_api_manages_instances() {
    let node = start_node(json!({}));
    let instance = format!("v2/{INSTANCE}&groupName=pay&clusterName=east");
    let list = "v2/ns/instance/list?serviceName=web&groupName=pay";
    let ok = json!({"code": 0, "message": "success", "data": "ok"});
    assert_response(&call(&node, "GET", &instance), 404, r#""code":20004"#);
    assert_eq!(call(&node, "POST", &instance).json().unwrap(), ok);
    wait_for_field(&node, list, "/data/hosts/0/serviceName", json!("pay@@web"));
    wait_for_field(&node, &format!("{list}&clusterName=west"), "/data/hosts", json!([]));
    wait_for_field(&node, "v2/ns/service/list?groupName=pay", "/data", json!({"count": 1, "services": ["web"]}));
    let batch = call(&node, "PUT", "v2/ns/instance/metadata/batch?serviceName=pay@@web&metadata=a%3Db");
    assert_eq!(batch.json().unwrap()["data"], json!({"updated": ["10.0.0.9:80:localhost:east:ephemeral"]}));

    assert_eq!(call(&node, "PUT", &format!("{instance}&enabled=false")).json().unwrap(), ok);
    wait_for_field(&node, list, "/data/hosts", json!([]));
    wait_for_field(&node, &instance, "/data/enabled", json!(false));
    assert_eq!(call(&node, "DELETE", &instance).json().unwrap(), ok);
    wait_for_field(&node, &instance, "/code", json!(20004));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_selector_is_rejected_unless_it_selects_everything() {
    let node = start_node(json!({}));
    let client = GrpcClient::connect(&node, "");
    for (selector, status, code) in [(r#"{"type": "none"}"#, 200, 0), (r#"{"type": "label"}"#, 400, 400)] {
        assert_eq!(send(&node, "GET", "ns/service/list", &[("selector", selector)]).status, status);
        assert_eq!(client.call("ServiceListRequest", json!({"selector": selector}))["errorCode"], code);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn fractional_weights_keep_their_ratio_in_dns() {
    let node = start_node(json!({}));
    for (ip, weight) in [("10.0.0.1", "0.9"), ("10.0.0.2", "0.1")] {
        let instance = format!("ns/instance?serviceName=web&ip={ip}&port=80&weight={weight}");
        assert_response(&send(&node, "POST", &instance, &[]), 200, "ok");
    }
    let agent = Agent::at("node", node.http(), node.dns(), None);
    retry(|| {
        let mut weights: Vec<u16> = agent.srv_records("web.service")?.iter().map(|record| record.weight).collect();
        weights.sort_unstable();
        ensure!(weights == [10, 90], "{weights:?}");
        Ok(())
    });

    let first_address = || agent.query("web.service", RecordType::A).unwrap().answers[0].data.to_string();
    let light = std::iter::repeat_with(first_address).take(500).filter(|address| address == "10.0.0.2").count();
    // The standard deviation is below 7.
    assert!((15..=100).contains(&light), "{light} of 500");
}
