//! Data that node-to-node calls expose to a caller without a token, such as a host with only a client certificate.

use std::net::SocketAddr;

use serde_json::{Value, json};
use tribune_integration::{ClusterSettings, NodeSettings, Request, Response, TestCluster, eventually};

use crate::LIMIT;

/// A server without TLS, which treats the calls of this test like those of a client agent.
fn start() -> (TestCluster, SocketAddr) {
    let configuration = NodeSettings::with_access_control().configuration;
    let settings = ClusterSettings { servers: 1, configuration, ..ClusterSettings::default() };
    let cluster = TestCluster::start_with(settings).unwrap();
    let address = cluster.peer_address(0).parse().unwrap();
    (cluster, address)
}

fn call(server: SocketAddr, path: &str, request: &Value) -> Response {
    let body = rmp_serde::to_vec_named(request).unwrap();
    Request::new("POST", path).header("Host", &server.to_string()).body(body).send(server).unwrap()
}

fn register(cluster: &TestCluster, node: &str, service: &str, tag: &str) {
    let instance = json!({"Node": node, "Address": "10.0.0.1", "Service": {"Service": service, "Tags": [tag]}});
    cluster.node(0).put("/v1/catalog/register", &instance).unwrap();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn prepared_query_returns_only_selected_data() {
    let (cluster, server) = start();
    register(&cluster, "selected-node", "db", "public");
    register(&cluster, "filtered-node", "db", "internal-tag");
    let rules = r#"service "db" { policy = "read" } node_prefix "" { policy = "read" }"#;
    let token = cluster.node(0).token("db", rules).unwrap();
    for query in [
        json!({"Name": "with-token", "Token": token, "Service": {"Service": "db", "Tags": ["!internal-tag"]}}),
        json!({"Name": "near", "Token": token, "Service": {"Service": "db", "Tags": ["public"], "Near": "_ip"}}),
        json!({"Name": "without-token", "Service": {"Service": "db"}}),
    ] {
        let created = Request::new("POST", "/v1/query").body(query.to_string()).send(cluster.http(0)).unwrap();
        assert_eq!(created.status, 200);
    }

    let execute_for = |name: &str, origin: &serde_json::Value| {
        let lookup = json!({"subject": {"Query": [name, origin]}, "scope": "Default"});
        call(server, "/rpc/lookup", &json!({"lookup": lookup, "known": null, "cursors": [], "wait_ms": 0})).text()
    };
    let execute = |name| execute_for(name, &json!({}));
    let result = execute("with-token");
    assert!(result.contains("selected-node"), "{result}");
    assert!(!result.contains("filtered-node") && !result.contains("internal-tag"), "{result}");

    cluster.node(0).put("/v1/catalog/register", &json!({"Node": "client-node", "Address": "10.0.0.2"})).unwrap();
    let origin = json!({"client": {"V4": [10, 0, 0, 2]}});
    let near = execute_for("near", &origin);
    assert!(near.contains("selected-node") && !near.contains("client-node"), "{near}");
    assert!(!execute("without-token").contains("-node"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn only_a_reader_of_a_query_without_a_token_receives_its_criteria() {
    let (cluster, server) = start();
    register(&cluster, "selected-node", "db", "public");
    register(&cluster, "filtered-node", "db", "internal-tag");
    let rules = r#"service "db" { policy = "read" } node_prefix "" { policy = "read" }"#;
    let executor = cluster.node(0).token("executor", rules).unwrap();
    let reader = cluster.node(0).token("reader", &format!(r#"{rules} query_prefix "" {{ policy = "read" }}"#)).unwrap();
    for (name, token) in [("plain", ""), ("with-token", executor.as_str())] {
        let query = json!({"Name": name, "Token": token, "Service": {"Service": "db", "Tags": ["!internal-tag"]}});
        let created = Request::new("POST", "/v1/query").body(query.to_string()).send(cluster.http(0)).unwrap();
        assert_eq!(created.status, 200);
    }

    for (name, token, is_shared) in
        [("plain", &reader, true), ("plain", &executor, false), ("with-token", &reader, false)]
    {
        let lookup = json!({"subject": {"Query": [name, {}]}, "scope": "Default"});
        let body = rmp_serde::to_vec_named(&json!({"lookup": lookup, "known": null, "cursors": [], "wait_ms": 0}));
        let request = Request::new("POST", "/rpc/lookup").header("Host", &server.to_string());
        let result = request.header("X-Consul-Token", token).body(body.unwrap()).send(server).unwrap().text();
        assert!(result.contains("selected-node"), "{result}");
        assert_eq!([result.contains("!internal-tag"), result.contains("filtered-node")], [is_shared; 2], "{result}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_slice_does_not_reveal_when_a_hidden_name_changed() {
    let (cluster, server) = start();
    let slice = |kind: &str, name: &str| {
        let request =
            json!({"topic": {kind: name}, "index": 0, "wait_ms": 0, "fresh": false, "with_failover_group": false});
        call(server, "/rpc/slice", &request)
    };
    // The lineage of a cursor is a hash that covers the name. It must stay what it was while the name was unused.
    let lineage_of = |name| {
        let body = slice("Service", name).body.escape_ascii().to_string();
        let (_, rest) = body.split_once("lineage").expect("the slice has a cursor");
        rest.split_once("index").expect("the index follows the lineage").0.to_owned()
    };
    let unused_lineages = ["hidden", "absent"].map(lineage_of);
    register(&cluster, "hidden", "hidden", "a");
    register(&cluster, "later", "later", "a");
    cluster.node(0).put("/v1/kv/hidden", &json!(1)).unwrap();

    for kind in ["Service", "Node"] {
        // The names have the same length, so the bodies are equal once the name is masked, unless the leader has
        // written something in between.
        let masked = |name| {
            let response = slice(kind, name);
            assert_eq!(response.status, 200, "{}", response.text());
            let mut body = response.body.escape_ascii().to_string();
            for lineage in &unused_lineages {
                body = body.replace(lineage, "*");
            }
            body.replace(name, "*")
        };
        eventually("hidden and absent look alike", LIMIT, || Ok(masked("hidden") == masked("absent"))).unwrap();
    }

    for kind in ["Key", "Prefix", "NodeSessions"] {
        assert_eq!(slice(kind, "hidden").status, 400, "{kind}");
    }
}
