//! Pages must not mislead: not about causes, not about other datacenters, and not about what a form saves.

use super::*;

const LEADER: (&str, fn() -> Value) = ("/v1/status/leader", || json!("10.0.0.1:8300"));

/// Returns the body of the first request that starts with `prefix`.
fn body_of(site: &Site, prefix: &str) -> Value {
    let requests = site.requests.lock().unwrap();
    let found = requests.iter().find(|(method, path, ..)| format!("{method} {path}").starts_with(prefix));
    serde_json::from_str(&found.unwrap_or_else(|| panic!("no {prefix} in {requests:?}")).3).unwrap()
}

#[tokio::test]
async fn a_dead_node_is_not_blamed_for_a_service_that_was_already_critical() {
    const RESPONSES: StubResponses = &[
        LEADER,
        ("/v1/tribune/services", || json!([{"Name": "db", "Critical": 1}, {"Name": "web", "Critical": 1}])),
        ("/v1/health/state/critical", || {
            json!([{"Node": "n7", "CheckID": "serfHealth", "Status": "critical"},
                {"Node": "n7", "CheckID": "d", "ServiceID": "db-1", "ServiceName": "db", "Status": "critical",
                 "Output": "TCP connect db:5432: Connection refused (os error 111)"}])
        }),
        ("/v1/catalog/node/n7", || json!({"Services": {"db-1": {"Service": "db"}, "web-1": {"Service": "web"}}})),
    ];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1").await);
    assert!(text.contains("db down 0 of 1 passing connection refused db:5432"), "{text}");
    assert!(text.contains("n7 unreachable affects web No healthy instances of web Other services"), "{text}");
}

#[tokio::test]
async fn maintenance_is_listed_below_failures_and_explains_its_own() {
    const RESPONSES: StubResponses = &[
        LEADER,
        ("/v1/tribune/services", || json!([{"Name": "api", "Maintenance": 1}, {"Name": "db", "Critical": 1}])),
        ("/v1/health/state/critical", || {
            json!([{"Node": "n1", "CheckID": "_node_maintenance", "Status": "critical", "Notes": "new disk"},
                {"Node": "n1", "CheckID": "serfHealth", "Status": "critical"},
                {"Node": "n1", "CheckID": "a", "ServiceID": "api-1", "ServiceName": "api", "Status": "critical"}])
        }),
    ];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1").await);
    assert!(text.starts_with("db is down 2 services"), "{text}");
    assert!(text.contains("db down 0 of 1 passing In maintenance n1 in maintenance new disk"), "{text}");
}

#[tokio::test]
async fn zones_and_priorities_have_columns_only_where_an_instance_has_one() {
    const RESPONSES: StubResponses = &[
        LEADER,
        ("/v1/health/service/plain", || json!([{"Service": {"ID": "plain-1"}}])),
        ("/v1/health/service/db", || {
            let node = json!({"Node": "n1", "Address": "10.0.0.1", "Meta": {"zone": "a"}});
            json!([{"Node": node, "Service": {"ID": "db-1", "Meta": {"tribune-priority": "high"}}},
                {"Node": node, "Service": {"ID": "db-2", "Locality": {"Zone": "b"}, "Meta": {"tribune-priority": "2"}}}])
        }),
        ("/v1/health/node/n1", || json!([])),
        (
            "/v1/catalog/node/n1",
            || json!({"Node": {"Node": "n1"}, "Services": {"db-2": {"ID": "db-2", "Meta": {"tribune-priority": "2"}}}}),
        ),
    ];
    let site = Site::over(RESPONSES);
    for (path, expected) in [
        ("services/plain", "Instance Node Status"),
        ("services/db", "Instance Node Zone Priority Status"),
        ("services/db", "10.0.0.1 a 1 No health checks"),
        ("services/db", "10.0.0.1 b 2 No health checks"),
        ("nodes/n1", "Instance Address Priority Status"),
    ] {
        let text = read_text(&site.get(&format!("/ui/dc1/{path}")).await);
        assert!(text.contains(expected), "{path}: {text}");
    }
}

const WITH_SILENT: StubResponses = &[
    LEADER,
    ("/v1/tribune/datacenters", || {
        json!({"Datacenters": [{"Name": "dc1", "State": "local"}, {"Name": "dc2", "State": "direct"},
            {"Name": "silent", "State": "direct"}]})
    }),
    ("/v1/tribune/services?brief&stale&cached&dc=dc2", || json!([{"Name": "Web", "Critical": 2}])),
    ("/v1/tribune/services", || json!([{"Name": "api", "Passing": 1}, {"Name": "web", "Passing": 3}])),
    ("/v1/tribune/search", || json!({})),
    ("/v1/health/service/", || json!([{"Service": {"ID": "web-1"}}])),
];

#[tokio::test]
async fn a_datacenter_that_never_responds_is_unknown_and_holds_up_no_page() {
    let site = Site::over(WITH_SILENT);
    for (path, expected) in [
        ("/federation", "silent loading web 3/3 0/2 ? api 1/1 ?"),
        ("/datacenters", "dc2 1 down direct 0 silent loading direct"),
        ("/services/web", "silent loading"),
        ("/search?q=x", "silent was not searched"),
        ("", "1 outage in other datacenters"),
    ] {
        let page = tokio::time::timeout(std::time::Duration::from_secs(60), site.get(&format!("/ui/dc1{path}"))).await;
        let text = read_text(&page.unwrap());
        assert!(text.contains(expected), "{path}: {text}");
    }
}

#[tokio::test]
async fn pages_about_all_datacenters_read_only_the_local_copy() {
    let site = Site::over(WITH_SILENT);
    for path in ["", "/federation", "/datacenters", "/services/web", "/search?q=x"] {
        site.get(&format!("/ui/dc1{path}")).await;
    }
    let requests = site.requests.lock().unwrap();
    let mut remote: Vec<_> = requests.iter().map(|it| it.1.as_str()).filter(|path| path.contains("dc=dc2")).collect();
    remote.sort_unstable();
    remote.dedup();
    let copy = |limit| format!("/v1/tribune/services?{limit}brief&stale&cached&dc=dc2&withhold-token");
    assert_eq!(remote, [copy(""), copy("healthy-limit=100&")]);
}

#[tokio::test]
async fn switching_the_datacenter_keeps_the_page() {
    let page = Site::over(WITH_SILENT).get("/ui/dc1/services?filter=w&page=3").await.text;
    assert!(page.contains("href=\"/ui/dc2/services?filter=w\""), "{page}");
}

#[tokio::test]
async fn removing_a_remote_node_never_evicts_a_local_member_of_that_name() {
    let site = Site::over(&[("/v1/agent/members", || json!([{"Name": "n1"}])), ("/v1/catalog/", || json!(true))]);
    site.send(Request::post("/ui/dc2/nodes/n1/remove"), &format!("form_token={}", form_token(&site).await)).await;
    assert!(site.has_requested("PUT /v1/catalog/deregister?dc=dc2") && !site.has_requested("PUT /v1/agent"));
}

#[tokio::test]
async fn a_failed_write_is_not_retried_by_the_browser() {
    let site = Site::over(&[("/v1/tribune/maintenance", || json!("not a receipt"))]);
    let body = format!("form_token={}&enable=true", form_token(&site).await);
    let page = site.send(Request::post("/ui/dc1/maintenance?node=n1"), &body).await.text;
    assert!(page.contains("Check whether it took effect") && !page.contains("data-retry"), "{page}");
}

#[tokio::test]
async fn editing_keeps_every_restriction_and_detects_concurrent_changes() {
    fn token() -> Value {
        json!({"AccessorID": "t", "Hash": "h1", "SecretID": "s", "Local": true, "Policies": [],
            "ServiceIdentities": [{"ServiceName": "web", "Datacenters": ["dc1", "dc2"]}],
            "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc2"}],
            "TemplatedPolicies": [{"TemplateName": "builtin/service", "TemplateVariables": {"Name": "a"}, "Datacenters": ["dc3"]}]})
    }

    let site = Site::over(&[
        ("/v1/internal/acl/authorize", || json!([{"Allow": true}])),
        ("/v1/acl/token/t", token),
        ("/v1/acl/", || json!([])),
    ]);

    let submit = async |path: &str, hash: &str| {
        let page = site.get(&format!("{path}?edit&version=h1")).await.text;
        let inputs = page.split("<input ").filter_map(|input| {
            let attribute = |name| input.split('>').next()?.split_once(name)?.1.split('"').next();
            Some(format!("{}={}", attribute("name=\"")?, attribute("value=\"")?.replace('=', "%3D")))
        });
        site.send(
            Request::post(path),
            &format!("hash={hash}&description=edited&{}", inputs.collect::<Vec<_>>().join("&")),
        )
        .await
    };
    assert!(submit("/ui/dc1/access/tokens/t", "h0").await.text.contains("Someone else changed this"));
    assert!(!site.has_requested("PUT"));

    submit("/ui/dc1/access/tokens/t", "h1").await;
    for field in ["Local", "ServiceIdentities", "NodeIdentities", "TemplatedPolicies"] {
        assert_eq!(body_of(&site, "PUT /v1/acl/token/t")[field], token()[field]);
    }
}

#[tokio::test]
async fn the_origin_and_last_use_of_a_token_have_labels_for_narrow_screens() {
    let site = Site::over(&[
        ("/v1/internal/acl/authorize", || json!([{"Allow": true}])),
        ("/v1/acl/replication", || json!({})),
        ("/v1/acl/tokens", || json!([{"AccessorID": "t", "Description": "ci"}])),
    ]);
    let page = site.get("/ui/dc1/access").await.text;
    assert!(page.contains("data-label=\"Made by\"") && page.contains("data-label=\"Last used\""), "{page}");
}

#[tokio::test]
async fn a_replica_is_never_the_base_of_an_edit() {
    let site = Site::over(&[
        ("/v1/internal/acl/authorize", || json!([{"Allow": true}])),
        ("/v1/acl/replication", || json!({"SourceDatacenter": "hub"})),
        ("/v1/acl/token/local", || json!({"Local": true})),
        ("/v1/acl/token/", || json!({})),
        ("/v1/acl/role/", || json!({})),
        ("/v1/acl/", || json!([])),
    ]);
    let body = format!("form_token={}&confirmed=1", form_token(&site).await);
    for section in ["tokens", "policies", "roles"] {
        let path = format!("/ui/dc1/access/{section}/x");
        assert!(site.get(&path).await.text.contains(&format!("href=\"/ui/hub/access/{section}/x?edit\"")));
        assert_eq!(site.get(&format!("{path}?edit")).await.status, StatusCode::CONFLICT);
        assert!(site.send(Request::post(&path), &body).await.text.contains("edit the original in hub"));
    }

    assert!(!site.has_requested("PUT"));
    assert_eq!(site.get("/ui/dc1/access/tokens/local?edit").await.status, StatusCode::OK);
}

#[tokio::test]
async fn a_replicated_prefix_shows_its_source_and_offers_no_edit() {
    let site = Site::over(&[
        ("/v1/internal/acl/authorize", || json!([{"Allow": true}])),
        (
            "/v1/tribune/kv-replication",
            || json!({"Copies": [{"Prefix": "config/", "From": "hub", "IsComplete": true, "LagSeconds": 120}]}),
        ),
    ]);
    for path in ["config/", "config/limit", "config/limit?edit"] {
        let page = site.get(&format!("/ui/dc1/kv/{path}")).await.text;
        assert!(page.contains("href=\"/ui/hub/kv/config/") && page.contains("up to 2 min behind"), "{page}");
        assert!(!["Create", "New key", "<textarea"].iter().any(|offer| page.contains(offer)), "{page}");
    }
    assert!(site.get("/ui/dc1/kv/other").await.text.contains("Create key"));
}

#[tokio::test]
async fn unknown_state_is_not_healthy_and_does_not_hide_known_state() {
    let site = Site::over(&[("/v1/tribune/services", || json!([{"Name": "db", "Critical": 1}, {"Name": "hidden"}]))]);
    let page = site.get("/ui/dc1/federation").await;
    let text = read_text(&page);
    assert!(text.contains("Down somewhere 1") && text.contains("Datacenters reachable ? of 1"), "{text}");
    assert!(page.text.contains("class=\"unknown\"") && !page.text.contains("<td class=\"ok\""), "{}", page.text);
}

#[tokio::test]
async fn a_key_cannot_be_renamed_out_of_reach() {
    let site = Site::over(&[("/v1/kv/a", || json!([{"Key": "a"}])), ("/v1/txn", || json!({}))]);
    for to in ["b//c", "b/", "b/../c", ""] {
        let body = format!("form_token={}&do=rename&to={to}", form_token(&site).await);
        assert_eq!(site.send(Request::post("/ui/dc1/kv-copy/a"), &body).await.status, StatusCode::BAD_REQUEST);
    }
    assert!(!site.has_requested("PUT"));
}

#[tokio::test]
async fn a_service_page_does_not_list_all_local_services() {
    let site = Site::over(&[
        (
            "/v1/tribune/datacenters",
            || json!({"Datacenters": [{"Name": "dc1", "State": "local"}, {"Name": "dc2", "State": "direct"}]}),
        ),
        ("/v1/tribune/services?brief&stale&cached&dc=dc2", || json!([{"Name": "web", "Critical": 2}])),
        (
            "/v1/tribune/services?healthy-limit=100&brief",
            || json!({"Services": [{"Name": "api", "Passing": 1}], "ServiceCount": 500, "InstanceCount": 900}),
        ),
        ("/v1/tribune/services?service=web", || json!([{"Name": "web", "Passing": 7}])),
        ("/v1/health/service/", || json!([{"Service": {"ID": "web-1"}}])),
    ]);
    let text = read_text(&site.get("/ui/dc1/services/web").await);
    assert!(text.contains("dc1 7 of 7 local dc2 0 of 2"), "{text}");
    assert!(!site.has_requested("GET /v1/tribune/services?brief&stale&dc=dc1"));
}
