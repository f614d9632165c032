//! Lists that are read through an index equal those that a scan selects, also in the mark of ACL filtering.

use serde_json::{Value, json};
use tribune_api::summary::{ServiceDigest, ServiceSummary};

use crate::acl::{Caller, bootstrap, start};

const READS_ALL: &str = r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;

/// Registers twelve nodes in three racks. Each has a service, and the first four have problems.
async fn register_fleet(manager: &Caller<'_>) {
    for number in 0..12 {
        let of_service = ["passing", "critical", "warning"].get(number).unwrap_or(&"passing");
        let of_node = if number == 3 { "critical" } else { "passing" };
        let body = json!({
            "Node": format!("host{number}"), "Address": "10.0.0.8", "NodeMeta": {"rack": format!("r{}", number % 3)},
            "Service": {"ID": "app", "Service": format!("app{}", 9 - number % 10), "Tags": [format!("t{number}")]},
            "Checks": [
                {"CheckID": "app", "ServiceID": "app", "Status": of_service},
                {"CheckID": "disk", "Status": of_node, "Type": if number == 5 { "kept" } else { "" }},
            ],
        });
        assert_eq!(manager.put("catalog/register", body).await.status, 200);
    }
}

async fn body_and_mark(caller: &Caller<'_>, path: &str) -> Value {
    let response = caller.get(&path.replace(' ', "%20")).await;
    json!([response.json(), response.headers.contains_key("x-consul-results-filtered-by-acls")])
}

#[tokio::test]
async fn an_indexed_list_equals_the_scanned_one() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    register_fleet(&manager).await;
    let no_service = manager.with_rules("a", &format!(r#"{READS_ALL} service "app3" {{ policy = "deny" }}"#)).await;
    let no_node = manager.with_rules("b", &format!(r#"{READS_ALL} node "host4" {{ policy = "deny" }}"#)).await;

    // No index serves a regular expression.
    for (indexed, scanned) in [
        ("health/state/critical", "health/state/any?filter=Status matches critical"),
        ("health/state/any?filter=Status==warning", "health/state/any?filter=Status matches warning"),
        ("health/state/passing?filter=Type==kept", "health/state/any?filter=Type matches kept"),
        ("health/state/any?node-meta=rack:r2", "health/state/any?filter=Node matches `t(2|5|8|11)$`"),
        ("health/state/critical?node-meta=rack:r0", "health/state/any?filter=Node matches t3 and CheckID==disk"),
        ("catalog/nodes?node-meta=rack:r1", "catalog/nodes?filter=Meta.rack matches r1"),
        ("catalog/nodes?filter=Meta.rack==r1 and Node!=host1", "catalog/nodes?filter=Node matches `t(4|7|10)$`"),
        ("catalog/nodes?filter=Meta.rack==r1 or Meta.rack==r2", "catalog/nodes?filter=Meta.rack matches `r[12]`"),
        ("catalog/nodes?filter=not Meta.rack==r1", "catalog/nodes?filter=Meta.rack not matches r1"),
        ("catalog/services?node-meta=rack:r1", "catalog/services?filter=NodeMeta.rack matches r1"),
        ("catalog/services?filter=NodeMeta.rack==r1", "catalog/services?filter=NodeMeta.rack matches r1"),
    ] {
        for caller in [&manager, &no_service, &no_node] {
            let found = body_and_mark(caller, indexed).await;
            assert!(found[0] != json!([]) && found[0] != json!({}), "{indexed}");
            assert_eq!(found, body_and_mark(caller, &scanned.replace('|', "%7C")).await, "{indexed}");
        }
    }
    // Neither hidden record is in the result.
    for caller in [&no_service, &no_node] {
        for path in ["health/state/critical", "catalog/services?node-meta=rack:r2", "tribune/since?node=host0"] {
            assert_eq!(body_and_mark(caller, path).await[1], true, "{path}");
        }
    }
}

#[tokio::test]
async fn a_digest_has_the_unhealthy_services_and_the_first_of_the_others() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    register_fleet(&manager).await;
    // This rule hides nothing.
    let limited = manager.with_rules("a", &format!(r#"{READS_ALL} node "other" {{ policy = "deny" }}"#)).await;
    let counts = |list: &Value| -> Vec<Value> {
        let fields = |it: &Value| json!([it["Name"], it["Tags"], it["Passing"], it["Warning"], it["Critical"]]);
        list.as_array().unwrap().iter().map(fields).collect()
    };
    let all = counts(&limited.get("tribune/services").await.json());
    assert_eq!(counts(&manager.get("tribune/services").await.json()), all);

    for (limit, listed) in [(0, vec![6, 7, 8]), (2, vec![0, 1, 6, 7, 8]), (7, (0..10).collect())] {
        for caller in [&manager, &limited] {
            let digest = caller.get(&format!("tribune/services?healthy-limit={limit}")).await.json();
            assert_eq!(counts(&digest["Services"]), listed.iter().map(|&at| all[at].clone()).collect::<Vec<_>>());
            assert_eq!((&digest["ServiceCount"], &digest["InstanceCount"]), (&json!(10), &json!(12)));
        }
    }
    for query in ["healthy-limit", "healthy-limit=-1", "healthy-limit=1&indexes", "healthy-limit=1&service=app1"] {
        assert_eq!(manager.get(&format!("tribune/services?{query}")).await.status, 400, "{query}");
    }
}

#[tokio::test]
async fn a_digest_counts_only_visible_instances() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    register_fleet(&manager).await;
    for number in 0..20 {
        let service = json!({"Service": format!("db{number}")});
        let body = json!({"Node": "host6", "Address": "10.0.0.8", "Service": service});
        assert_eq!(manager.put("catalog/register", body).await.status, 200);
    }
    let deny = |rule: &str| format!(r#"{READS_ALL} {rule} {{ policy = "deny" }}"#);
    // The last rule hides so many services that all others are scanned.
    let rules =
        [r#"node "host1""#, r#"node "host2""#, r#"node "host10""#, r#"service "app7""#, r#"service_prefix "db""#];
    for (at, rule) in rules.into_iter().enumerate() {
        let caller = manager.with_rules(&format!("p{at}"), &deny(rule)).await;
        // The summary of a single service visits all of its instances.
        let mut all: Vec<ServiceSummary> = Vec::new();
        for service in manager.get("tribune/services").await.json().as_array().unwrap() {
            let named = caller.get(&format!("tribune/services?service={}", service["Name"].as_str().unwrap())).await;
            all.extend(serde_json::from_value::<Vec<ServiceSummary>>(named.json()).unwrap());
        }
        let without_times = |mut digest: ServiceDigest| {
            for it in &mut digest.services {
                it.since = None;
                it.down_since = None;
                it.down_index = None;
            }
            digest
        };
        for limit in [0, 2, 6, 100] {
            let found = body_and_mark(&caller, &format!("tribune/services?healthy-limit={limit}")).await;
            let digest = without_times(serde_json::from_value(found[0].clone()).unwrap());
            assert_eq!(digest, without_times(ServiceDigest::new(all.clone(), limit)), "{rule}, {limit}");
            assert_eq!(found[1], true, "{rule}, {limit}");
        }
    }
}

#[tokio::test]
async fn an_agent_is_unmonitored_until_it_has_a_liveness_check() {
    let node = start().await;
    let manager = bootstrap(&node).await;
    register_fleet(&manager).await;
    let mut agent = json!({"Node": "agent", "Address": "10.0.0.9", "NodeMeta": {"consul-network-segment": ""}});
    assert_eq!(manager.put("catalog/register", agent.clone()).await.status, 200);
    let found = manager.get("catalog/nodes?unmonitored").await.json();
    assert_eq!((found.as_array().unwrap().len(), &found[0]["Node"]), (1, &json!("agent")));

    agent["Check"] = json!({"CheckID": "serfHealth", "Status": "passing"});
    assert_eq!(manager.put("catalog/register", agent).await.status, 200);
    assert_eq!(manager.get("catalog/nodes?unmonitored").await.json(), json!([]));
}
