//! Login, ACLs and the rules that the Nacos ports share with the HTTP API.

use serde_json::json;
use tribune_integration::nacos::PORT;
use tribune_integration::{Host, Member, NodeSettings, Request, TestNode, eventually};

use crate::LIMIT;
use crate::fixtures::nacos::{
    READ_NODES, address, assert_response, retry, send, start_datacenters, start_node, wait_for_catalog, wait_for_list,
};
use crate::fixtures::nacos_grpc::{GrpcClient, instance_request};

const USE_WEB: &str = r#"
    service "web" { policy = "write" }
    service "MixedCase" { policy = "read" }
    key_prefix "nacos/public/" { policy = "read" }"#;

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn requests_need_the_permissions_of_their_v1_equivalents() {
    let federation = start_datacenters(vec![Member::new("dc1", 1, 1)]);
    let server = federation.dc(0).node(0);
    let agent = federation.dc(0).node(1);
    let token = server.token("web", &format!("{USE_WEB} {READ_NODES}")).unwrap();
    let without_nodes = server.token("no-nodes", USE_WEB).unwrap();
    let only_nodes = server.token("only-nodes", READ_NODES).unwrap();
    let query = json!({"Name": "servers", "Service": {"Service": "consul"}}).to_string();
    assert_response(&Request::new("POST", "/v1/query").body(query).send(server.http()).unwrap(), 200, "ID");
    for node in [server, agent] {
        let log_in = |password| send(node, "POST", "auth/users/login?username=any", &[("password", password)]);
        assert_eq!(log_in(&token).json().unwrap()["accessToken"], token);
        assert_eq!([log_in("wrong").status, log_in("").status], [403, 403]);

        let client = GrpcClient::connect(node, &token);
        client.register("web", 80);
        assert_eq!(client.call("ConfigQueryRequest", json!({"dataId": "a"}))["errorCode"], 300);
        for (kind, fields) in [
            ("InstanceRequest", instance_request("registerInstance", "db", 80)),
            ("InstanceRequest", instance_request("registerInstance", "WEB", 80)),
            ("InstanceRequest", instance_request("deregisterInstance", "db", 80)),
            ("SubscribeServiceRequest", json!({"serviceName": "consul", "subscribe": true})),
            ("ServiceQueryRequest", json!({"serviceName": "absent"})),
            ("ConfigQueryRequest", json!({"tenant": "dev", "dataId": "a"})),
            ("ConfigPublishRequest", json!({"dataId": "a", "content": "x"})),
            ("ConfigRemoveRequest", json!({"dataId": "a"})),
            ("ConfigBatchListenRequest", json!({"configListenContexts": [{"tenant": "dev", "dataId": "a"}]})),
        ] {
            let response = client.call(kind, fields);
            assert!(response["errorCode"] == 403 && response["kind"] != "ErrorResponse", "{kind}: {response}");
        }
        assert_eq!(node.json("/v1/agent/self").unwrap()["Stats"]["nacos"]["watches"], "0");
        assert_eq!(
            client.call("ServiceQueryRequest", json!({"serviceName": "servers.query.consul"}))["errorCode"],
            403
        );

        client.subscribe("MixedCase");
        let beat = "ns/instance/beat?serviceName=db&ip=10.0.0.9&port=80";
        assert_response(&send(node, "PUT", beat, &[("accessToken", &token)]), 403, "service:write");
        assert_response(&send(node, "PUT", beat, &[("accessToken", "wrong")]), 403, "ACL not found");

        wait_for_list(node, &format!("web&accessToken={token}"), &[80]);
        let list = format!("ns/instance/list?serviceName=web&accessToken={without_nodes}");
        assert_response(&send(node, "GET", &list, &[]), 403, "node:read");
        assert_response(&send(node, "GET", "ns/service/list", &[("accessToken", &only_nodes)]), 403, "service:read");
        assert!(!node.log().contains(&token));
        drop(client);
        wait_for_catalog(server, "web", 0);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_subscriber_gets_pushes_only_while_it_may_read() {
    let federation = start_datacenters(vec![Member::new("dc1", 1, 1)]);
    let server = federation.dc(0).node(0);
    let agent = federation.dc(0).node(1);
    let token = server.token("web", &format!("{USE_WEB} {READ_NODES}")).unwrap();
    let policy = server.json("/v1/acl/policy/name/web").unwrap()["ID"].as_str().unwrap().to_owned();
    let set_rules =
        |rules: &str| server.put(&format!("/v1/acl/policy/{policy}"), &json!({"Name": "web", "Rules": rules}));
    let application = GrpcClient::connect(server, "");
    application.register("web", 1);

    let subscribers = [server, agent].map(|node| GrpcClient::connect(node, &token));
    for subscriber in &subscribers {
        subscriber.subscribe("web");
        subscriber.wait_for_push("web", &[1]);
    }
    let seen = subscribers.each_ref().map(|it| it.lists("web").len());

    set_rules(READ_NODES).unwrap();
    let is_denied = |it: &GrpcClient| it.call("ServiceQueryRequest", json!({"serviceName": "web"}))["errorCode"] == 403;
    eventually("the revocation applies", LIMIT, || Ok(subscribers.iter().all(is_denied))).unwrap();
    for port in [2, 3] {
        application.register("web", port);
        wait_for_list(agent, "web", &[port.into()]);
    }
    set_rules(&format!("{USE_WEB} {READ_NODES}")).unwrap();
    for (subscriber, seen) in subscribers.iter().zip(seen) {
        subscriber.wait_for_push("web", &[3]);
        let mut lists = subscriber.lists("web").split_off(seen - 1);
        lists.dedup();
        assert_eq!(lists, [[1], [3]]);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn the_http_configuration_also_restricts_nacos_clients() {
    let node = start_node(json!({"http_config": {"allow_write_http_from": ["192.0.2.0/24"]}}));
    let instance = "ns/instance?serviceName=web&ip=10.0.0.9&port=80";
    for (method, target) in [("POST", instance), ("DELETE", instance), ("POST", "cs/configs?dataId=a&content=x")] {
        assert_response(&send(&node, method, target, &[]), 403, "Access is restricted");
    }
    let client = GrpcClient::connect(&node, "");
    assert_eq!(client.call("InstanceRequest", instance_request("registerInstance", "web", 80))["errorCode"], 403);
    client.subscribe("web");

    let login = Request::new("POST", "/nacos/v1/auth/login?password=for-later");
    assert_response(&login.send(address(&node)).unwrap(), 200, r#""accessToken":"for-later""#);
    let from_page = login.header("Origin", "https://example.com").send(address(&node)).unwrap();
    assert_response(&from_page, 403, "may not write");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn an_agent_without_servers_reports_a_retryable_error_instead_of_a_denial() {
    let agent = TestNode::start_with(NodeSettings {
        host: Host::loopback(),
        arguments: Vec::new(),
        ready: tribune_integration::Ready::Responding,
        configuration: json!({"ports": {"nacos": PORT}, "acl": {"enabled": true, "default_policy": "deny"}}),
        ..NodeSettings::default()
    })
    .unwrap();
    let client = retry(|| GrpcClient::connect_to(address(&agent), "secret"));
    for (kind, fields) in [
        ("SubscribeServiceRequest", json!({"serviceName": "web", "subscribe": true})),
        ("InstanceRequest", instance_request("registerInstance", "web", 80)),
        ("ConfigBatchListenRequest", json!({"configListenContexts": [{"dataId": "a"}]})),
    ] {
        let response = client.call(kind, fields);
        assert!(response["errorCode"] == 500 && response["kind"] == "ErrorResponse", "{kind}: {response}");
    }
    assert!(send(&agent, "GET", "ns/instance/list?serviceName=web&accessToken=secret", &[]).status >= 500);
}
