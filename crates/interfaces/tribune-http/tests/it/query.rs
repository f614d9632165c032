//! `/v1/query/…`.

use http::Request;
use serde_json::{Value, json};

use crate::node::TestNode;

async fn create(node: &TestNode, body: Value) -> String {
    let response = node.request(Request::post("/v1/query"), body.to_string()).await;
    response.json()["ID"].as_str().unwrap().to_owned()
}

async fn register(node: &TestNode, name: &str, service: &str, status: &str, tags: &[&str]) {
    let body = json!({"Node": name, "Address": "10.0.0.1", "NodeMeta": {"rack": name},
                      "Service": {"Service": service, "Tags": tags, "Meta": {"version": "2"}},
                      "Check": {"Name": "c", "CheckID": "c", "Status": status, "ServiceID": service}});
    node.put_ok("/v1/catalog/register", &body.to_string()).await;
}

async fn nodes(node: &TestNode, uri: &str) -> String {
    let response = node.get(uri).await.json();
    let mut names: Vec<_> =
        response["Nodes"].as_array().unwrap().iter().map(|it| it["Node"]["Node"].as_str().unwrap()).collect();
    names.sort_unstable();
    names.join(" ")
}

#[tokio::test]
async fn queries_are_created_updated_and_deleted() {
    let node = TestNode::start().await;
    let empty = node.get("/v1/query").await;
    assert_eq!((empty.index(), empty.json()), (1, json!([])));

    let id = create(&node, json!({"Name": "q1", "Service": {"Service": "web"}, "Token": "secret"})).await;
    let one = node.get(&format!("/v1/query/{id}")).await;
    let index = one.index();
    assert_eq!(
        one.json(),
        json!([{"ID": id, "Name": "q1", "Session": "", "Token": "<hidden>",
                "Template": {"Type": "", "Regexp": "", "RemoveEmptyTags": false},
                "Service": {"Service": "web", "SamenessGroup": "",
                            "Failover": {"NearestN": 0, "Datacenters": null, "Targets": null},
                            "OnlyPassing": false, "IgnoreCheckIDs": null, "Near": "", "Tags": null,
                            "NodeMeta": null, "ServiceMeta": null, "Connect": false, "Peer": ""},
                "DNS": {"TTL": ""}, "CreateIndex": index, "ModifyIndex": index}])
    );

    let change = json!({"Name": "q1", "Service": {"Service": "api"}, "DNS": {"TTL": "10s"}}).to_string();
    assert_eq!(node.put(&format!("/v1/query/{id}"), &change).await.status_and_text(), (200, ""));
    let list = node.get("/v1/query").await;
    assert_eq!(list.json()[0]["Service"]["Service"], json!("api"));
    assert_eq!(list.json()[0]["CreateIndex"], json!(index));
    assert!(list.index() > index);
    let delete = async |id: &str| node.request(Request::delete(format!("/v1/query/{id}")), "").await;
    assert_eq!(delete(&id).await.status_and_text(), (200, ""));

    let missing = format!("Cannot modify non-existent prepared query: '{id}'");
    assert_eq!(delete(&id).await.status_and_text(), (500, missing.as_str()));
    assert_eq!(node.put(&format!("/v1/query/{id}"), &change).await.status_and_text(), (500, missing.as_str()));
    assert_eq!(node.get(&format!("/v1/query/{id}")).await.status_and_text(), (404, "Query not found"));
    let no_id = "failed prepared query lookup: index error: UUID must be 36 characters";
    assert_eq!(node.get("/v1/query/x").await.status_and_text(), (500, no_id));
}

#[tokio::test]
async fn invalid_queries_are_rejected() {
    let node = TestNode::start().await;
    create(&node, json!({"Name": "q1", "Service": {"Service": "web"}})).await;
    create(&node, json!({"Name": "", "Template": {"Type": "name_prefix_match"}, "Service": {"Service": "x"}})).await;

    let session = "e4eb0c64-29ce-4ee4-44ad-f7894a96ba0b";
    for (body, status, text) in [
        (json!({"Name": "Q1", "Service": {"Service": "web"}}), 500, "name 'Q1' aliases an existing query name"),
        (
            json!({"Template": {"Type": "name_prefix_match"}, "Service": {"Service": "x"}}),
            500,
            "a query template with an empty name already exists",
        ),
        (
            json!({"Name": "s", "Session": session, "Service": {"Service": "x"}}),
            500,
            "invalid session \"e4eb0c64-29ce-4ee4-44ad-f7894a96ba0b\"",
        ),
        (
            json!({"ID": session, "Name": "i", "Service": {"Service": "x"}}),
            500,
            "ID must be empty when creating a new prepared query",
        ),
        (
            json!({"Name": "t", "Template": {"Type": "name_prefix_match"}, "Service": {"Service": "${foo.bar}"}}),
            500,
            "failed compiling template: Bad evaluation for '${foo.bar}' in Service.Service: 1:3: unknown \
             variable accessed: foo.bar",
        ),
        (json!({"Foo": 1}), 400, "Request decode failed: json: unknown field \"Foo\""),
    ] {
        let response = node.request(Request::post("/v1/query"), body.to_string()).await;
        assert_eq!(response.status_and_text(), (status, text));
    }
}

#[tokio::test]
async fn execute_returns_matching_instances() {
    let node = TestNode::start().await;
    register(&node, "a", "web", "passing", &["v1"]).await;
    register(&node, "b", "web", "warning", &["v2", "Blue"]).await;
    register(&node, "c", "web", "critical", &["v3"]).await;

    for (name, service, expected) in [
        ("plain", json!({}), "a b"),
        ("passing", json!({"OnlyPassing": true}), "a"),
        ("ignoring", json!({"IgnoreCheckIDs": ["C"]}), "a b c"),
        ("tagged", json!({"Tags": ["V2", "blue"]}), "b"),
        ("not-tagged", json!({"Tags": ["!v2"]}), "a"),
        ("of-rack", json!({"NodeMeta": {"rack": "b"}}), "b"),
        ("of-version", json!({"ServiceMeta": {"version": "3"}}), ""),
        ("mesh", json!({"Connect": true}), ""),
    ] {
        let mut service = service;
        service["Service"] = json!("web");
        create(&node, json!({"Name": name, "Service": service})).await;
        assert_eq!(nodes(&node, &format!("/v1/query/{name}/execute")).await, expected, "{name}");
    }

    assert_eq!(nodes(&node, "/v1/query/plain/execute?connect").await, "");
    assert_eq!(node.get("/v1/query/plain/execute?limit=1").await.json()["Nodes"].as_array().unwrap().len(), 1);

    let bad = node.get("/v1/query/plain/execute?limit=x").await;
    assert_eq!(bad.status_and_text(), (500, "Bad limit: strconv.Atoi: parsing \"x\": invalid syntax"));
    let empty = node.get("/v1/query/of-version/execute").await;
    assert_eq!(
        empty.text(),
        "{\"Service\":\"web\",\"Nodes\":[],\"DNS\":{\"TTL\":\"\"},\"Datacenter\":\"dc1\",\"PeerName\":\"\",\
         \"Failovers\":0,\
         \"Index\":0,\"LastContact\":0,\"KnownLeader\":true,\"ConsistencyLevel\":\"leader\"}"
    );
    assert_eq!(node.get("/v1/query/unknown/execute").await.status_and_text(), (404, "Query not found"));
}

#[tokio::test]
async fn execute_sorts_by_distance() {
    let node = TestNode::start().await;
    for (name, distance) in [("a", 0.03), ("b", 0.001), ("c", 0.01)] {
        register(&node, name, "web", "passing", &[]).await;
        let coord = json!({"Vec": [distance, 0, 0, 0, 0, 0, 0, 0], "Error": 1.5, "Adjustment": 0, "Height": 1e-5});
        node.put_ok("/v1/coordinate/update", &json!({"Node": name, "Coord": coord}).to_string()).await;
    }

    create(&node, json!({"Name": "near", "Service": {"Service": "web", "Near": "b"}})).await;
    let order = async |uri: &str| {
        let response = node.get(uri).await.json();
        let list = response["Nodes"].as_array().unwrap().iter();
        list.map(|it| it["Node"]["Node"].as_str().unwrap().to_owned()).collect::<Vec<_>>().join(" ")
    };
    for _ in 0..5 {
        assert_eq!(order("/v1/query/near/execute").await, "b c a");
        assert_eq!(order("/v1/query/near/execute?near=a").await, "a c b");
    }
}

#[tokio::test]
async fn templates_are_interpolated() {
    let node = TestNode::start().await;
    register(&node, "a", "web", "passing", &["blue"]).await;
    let template = json!({"Name": "geo-", "Template": {"Type": "name_prefix_match", "Regexp": "^geo-(.*)-(.*)$"},
                          "Service": {"Service": "${match(1)}", "Tags": ["${match(2)}"]}});
    let id = create(&node, template).await;
    assert_eq!(nodes(&node, "/v1/query/geo-web-blue/execute").await, "a");
    assert_eq!(nodes(&node, "/v1/query/geo-web-red/execute").await, "");
    let explained = node.get("/v1/query/geo-web-red/explain").await.json();
    assert_eq!((&explained["Query"]["ID"], &explained["Query"]["Name"]), (&json!(id), &json!("geo-")));
    assert_eq!(explained["Query"]["Service"]["Tags"], json!(["red"]));
    assert_eq!(explained["ConsistencyLevel"], json!("leader"));
    assert_eq!(node.get("/v1/query/xyz/explain").await.status_and_text(), (404, "Query not found"));
}

#[tokio::test]
async fn execute_supports_blocking() {
    let node = TestNode::start().await;
    create(&node, json!({"Name": "q", "Service": {"Service": "web"}})).await;
    let before = node.get("/v1/query/q/execute").await;
    let uri = format!("/v1/query/q/execute?index={}&wait=60s", before.index());
    let registering = async {
        tokio::task::yield_now().await;
        register(&node, "x", "other", "passing", &[]).await;
        register(&node, "a", "web", "passing", &[]).await;
    };
    let (after, ()) = tokio::join!(node.get(&uri), registering);
    assert!(after.index() > before.index());
    assert_eq!(after.json()["Nodes"][0]["Node"]["Node"], json!("a"));
}

#[tokio::test]
async fn addresses_are_translated_for_remote_clients() {
    let node = TestNode::start().await;
    let body = json!({"Node": "far", "Address": "10.0.0.1", "TaggedAddresses": {"wan": "198.51.100.1"},
                      "Service": {"Service": "web", "Port": 80, "Address": "10.9.9.9",
                                  "TaggedAddresses": {"wan": {"Address": "203.0.113.1", "Port": 8080}}}});
    node.put_ok("/v1/catalog/register", &body.to_string()).await;
    create(&node, json!({"Name": "q", "Service": {"Service": "web"}})).await;

    let own = json!(["10.0.0.1", "10.9.9.9", 80]);
    let wan = json!(["198.51.100.1", "203.0.113.1", 8080]);
    // The two forms are cached separately, and filters apply to the stored addresses.
    for (query, shown) in [("", &own), ("?addresses=wan", &wan), ("", &own), ("?addresses=other", &own)] {
        let get = async |uri: &str| node.get(&format!("{uri}{query}")).await.json();
        let show = |node: &Value, service: &Value, prefix: &str| {
            json!([node["Address"], service[format!("{prefix}Address")], service[format!("{prefix}Port")]])
        };
        let health = &get("/v1/health/service/web").await[0];
        assert_eq!(show(&health["Node"], &health["Service"], ""), *shown);
        let catalog = &get("/v1/catalog/service/web").await[0];
        assert_eq!(show(catalog, catalog, "Service"), *shown);

        let found = &get("/v1/query/q/execute").await["Nodes"][0];
        assert_eq!(show(&found["Node"], &found["Service"], ""), *shown);
        let node = get("/v1/catalog/node/far").await;
        assert_eq!(show(&node["Node"], &node["Services"]["web"], ""), *shown);
        let list = get("/v1/catalog/node-services/far").await;
        assert_eq!(show(&list["Node"], &list["Services"][0], ""), *shown);
        let nodes = get("/v1/catalog/nodes").await;
        let far = nodes.as_array().unwrap().iter().find(|node| node["Node"] == "far").unwrap();
        assert_eq!(far["Address"], shown[0]);
    }

    let filtered = node.get("/v1/catalog/nodes?addresses=wan&filter=Address==%2210.0.0.1%22").await.json();
    assert_eq!(filtered[0]["Address"], wan[0]);
}

#[tokio::test]
async fn a_limit_keeps_the_best_instances() {
    let node = TestNode::start().await;
    for (name, priority, status) in [("a", "2", "passing"), ("b", "1", "passing"), ("c", "0", "warning")] {
        let service = json!({"Service": "db", "Meta": {"tribune-priority": priority},
                             "Weights": {"Passing": 1, "Warning": 0}});
        let body = json!({"Node": name, "Address": "10.0.0.1", "Service": service,
                          "Check": {"Name": "c", "CheckID": "c", "Status": status, "ServiceID": "db"}});
        node.put_ok("/v1/catalog/register", &body.to_string()).await;
    }
    create(&node, json!({"Name": "db", "Service": {"Service": "db"}})).await;
    // The instances are shuffled for each request.
    for _ in 0..20 {
        for (query, expected) in [("limit=1", "b"), ("limit=1&near=a", "b"), ("limit=2", "a b"), ("limit=3", "a b c")] {
            assert_eq!(nodes(&node, &format!("/v1/query/db/execute?{query}")).await, expected, "{query}");
        }
    }
}
