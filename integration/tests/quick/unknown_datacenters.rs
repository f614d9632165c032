//! A misspelled datacenter is reported by the command that writes it, and then by `tribune status`.

use serde_json::json;
use tribune_integration::{ClusterSettings, Program, Request, TestCluster, eventually};

use crate::LIMIT;
use crate::fixtures::exit_codes::check;

const MANAGEMENT: &str = "11111111-bbbb-4000-8000-000000000001";

fn start() -> TestCluster {
    let tokens = json!({"initial_management": MANAGEMENT, "default": MANAGEMENT});
    let configuration = json!({"acl": {"enabled": true, "default_policy": "deny", "tokens": tokens}});
    let program = Program::Tribune;
    let settings = ClusterSettings { program, servers: 1, clients: 0, configuration, ..Default::default() };
    TestCluster::start_with(settings).unwrap()
}

/// Returns the descriptions of the unknown names that `token` is told of.
fn warnings(cluster: &TestCluster, token: &str) -> Vec<String> {
    let body = cluster.node(0).json(&format!("/v1/tribune/datacenters?token={token}")).unwrap();
    let problems = body["Problems"].as_array().unwrap().iter().filter(|it| it["Kind"] == "datacenter-unknown");
    problems.map(|problem| problem["What"].as_str().unwrap().to_owned()).collect()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn a_misspelled_datacenter_is_reported_wherever_it_is_written() {
    let cluster = start();
    let node = cluster.node(0);
    let group = node.dir().join("group.hcl");
    std::fs::write(&group, r#"kind = "sameness-group" name = "eu" members = [{ peer = "*" }, { peer = "dc2" }]"#)
        .unwrap();
    for (command, name) in [
        (format!("config write {}", group.display()), "dc2"),
        ("acl policy create -name=shop -valid-datacenter=DC1 -valid-datacenter=dc3".to_owned(), "dc3"),
        ("acl role create -name=web -service-identity=web:dc4".to_owned(), "dc4"),
        ("acl token create -node-identity=n1:dc5".to_owned(), "dc5"),
        ("services export -name=web -consumer-peers=dc6".to_owned(), "dc6"),
        ("federation restrict dc7".to_owned(), "dc7"),
    ] {
        check(&cluster, &command, 0, &format!("No datacenter is named \"{name}\" (did you mean dc1?)"));
    }
    let failover = json!({"Datacenters": ["dc1", "dc8", "${name.suffix}"]});
    let query = json!({"Name": "db", "Template": {"Type": "name_prefix_match"},
        "Service": {"Service": "db", "Failover": failover}});
    assert_eq!(Request::new("POST", "/v1/query").body(query.to_string()).send(node.http()).unwrap().status, 200);

    let found = warnings(&cluster, MANAGEMENT);
    let places = ["sameness group eu", "policy shop", "role web", "token ", "export of service web", "a restriction"];
    let places = places.into_iter().chain(["prepared query db"]);
    assert_eq!(found.len(), 7, "{found:#?}");
    assert!(found.iter().zip(places).all(|(what, place)| what.contains(place)), "{found:#?}");
    check(&cluster, "status", 0, "No datacenter is named \"dc2\"");

    // A caller learns only of what it may read.
    let operator = node.token("operator", r#"operator = "read" mesh = "deny""#).unwrap();
    assert_eq!(warnings(&cluster, &operator), [found[0].clone(), found[5].clone()]);
    let other = node.token("other", r#"acl = "read""#).unwrap();
    assert_eq!(warnings(&cluster, &other), [""; 0]);

    check(&cluster, "config delete -kind=sameness-group -name=eu", 0, "deleted");
    eventually("the warning ends", LIMIT, || Ok(warnings(&cluster, MANAGEMENT) == found[1..])).unwrap();

    // A policy takes no patterns, so this one applies nowhere.
    node.put("/v1/acl/policy", &json!({"Name": "any", "Datacenters": ["dc*"]})).unwrap();
    assert!(warnings(&cluster, MANAGEMENT)[0].contains("policy any"));
}
