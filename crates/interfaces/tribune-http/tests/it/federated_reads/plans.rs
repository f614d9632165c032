//! Repeated reads of the mirror, which a cached plan serves without the router.

use super::*;

/// Returns whether a request reaches the router, which takes it. A cached plan only borrows it.
async fn is_routed(node: &TestNode, uri: &str, token: &str) -> bool {
    let mut request = Request::get(uri).header("x-consul-token", token).body(Body::empty()).unwrap();
    assert_eq!(node.http.handle(&mut request).await.status(), 200, "{uri}");
    request.uri().query().is_none()
}

/// Returns the response from a cached plan, after comparing it with that of the router.
async fn repeat(node: &TestNode, uri: &str) -> TestResponse {
    // A change makes the first response a cache miss.
    let first = node.get(uri).await;
    let planned = node.get(uri).await;
    let routed = node.request(Request::get(uri).header("x-unknown", "1"), "").await;
    assert_eq!(first.status_and_text(), routed.status_and_text(), "{uri}");
    assert_eq!(planned.status_and_text(), routed.status_and_text(), "{uri}");
    // The router adds the length itself, which is otherwise left to the connection.
    let headers = |response: &TestResponse| {
        let mut headers = response.headers.clone();
        headers.remove("content-length");
        headers
    };
    assert_eq!(headers(&planned), headers(&routed), "{uri}");
    planned
}

#[tokio::test]
async fn a_repeated_read_skips_the_router_and_follows_the_mirror() {
    let (node, far, catalogs) = start(EntrySettings::default()).await;
    let uris = [
        "/v1/health/service/web?dc=dc2&cached",
        "/v1/health/service/web?dc=dc2&max_stale=60s",
        "/v1/catalog/service/web?dc=dc2&cached&pretty",
        "/v1/catalog/services?dc=dc2&cached",
        "/v1/catalog/services?dc=dc2&max_stale=60s",
        "/v1/catalog/nodes?dc=dc2&max_stale=60s",
    ];
    for (number, uri) in uris.into_iter().enumerate() {
        // The front end forwards a stale read that gets 421.
        let status_of = |cached: u16| if uri.contains("cached") { cached } else { 421 };
        catalogs.store("dc2", &far, None);
        assert!(is_routed(&node, uri, "").await, "{uri}");
        assert!(!is_routed(&node, uri, "").await, "{uri}");

        let before = repeat(&node, uri).await;
        let added = format!("added-{number}");
        register(&far, &added, "passing").await;
        catalogs.store("dc2", &far, None);
        let after = repeat(&node, uri).await;
        assert!(after.text().contains(&added) && after.index() > before.index(), "{uri}: {after:?}");

        catalogs.store("dc2", &far, Some(30));
        assert_eq!(marks(&repeat(&node, uri).await)[1..], ["30", "dc2"], "{uri}");
        catalogs.store("dc2", &far, Some(90));
        let limited = node.request(Request::get(uri).header("cache-control", "max-age=60"), "").await;
        assert_eq!(limited.status, status_of(500), "{uri}");
        assert_eq!(repeat(&node, uri).await.status, status_of(200), "{uri}");

        catalogs.store("dc2", &far, None);
        for (failure, status) in [
            (CallError::Denied("restricted".to_owned()), 403),
            (CallError::NotSent("unreachable".to_owned()), 500),
            (CallError::Refused("removed".to_owned()), 500),
        ] {
            *catalogs.failure.lock().unwrap() = Some(failure);
            assert_eq!(repeat(&node, uri).await.status, status_of(status), "{uri}");
        }
        *catalogs.failure.lock().unwrap() = None;
        assert!(!is_routed(&node, uri, "").await, "{uri}");
    }
}

#[tokio::test]
async fn a_repeated_read_applies_the_remote_rights_of_each_token() {
    let node = acl::start().await;
    let catalogs = Arc::new(FakeCatalogs::default());
    *node.others.catalogs.lock().unwrap() = Some(catalogs.clone());
    let manager = acl::bootstrap(&node).await;
    let instance = json!({"Node": "far", "Address": "10.0.0.1", "Service": {"Service": "web"}});
    manager.put("catalog/register", instance).await.json();

    // Neither token has any rights here, so they share a plan.
    let rules = r#"service "web" { policy = "read" } node "far" { policy = "read" }"#;
    let mut tokens = Vec::new();
    for (name, rules) in [("far", rules.to_owned()), ("other", rules.replace("far", "other"))] {
        manager.put("acl/policy", json!({"Name": name, "Rules": rules, "Datacenters": ["dc2"]})).await.json();
        tokens.push(manager.put("acl/token", json!({"Policies": [{"Name": name}]})).await.json());
    }
    let caller = |token: &Value| acl::Caller { node: &node, token: token["SecretID"].as_str().unwrap().to_owned() };
    let reader = caller(&tokens[0]);
    let stranger = caller(&tokens[1]);
    catalogs.store("dc2", &node, None);

    let path = "health/service/web?dc=dc2&cached";
    assert!(is_routed(&node, &format!("/v1/{path}"), &reader.token).await);
    assert!(!is_routed(&node, &format!("/v1/{path}"), &stranger.token).await);
    assert_eq!(stranger.get(path).await.text(), "[]");
    let response = reader.get(path).await;
    assert_eq!((locations(&response.json()).as_str(), marks(&response)), ("far@dc2", ["HIT", "0", ""]));

    let token_path = format!("acl/token/{}", tokens[0]["AccessorID"].as_str().unwrap());
    manager.put(&token_path, json!({"Policies": [{"Name": "other"}]})).await.json();
    catalogs.store("dc2", &node, None);
    assert_eq!(reader.get(path).await.text(), "[]");
    manager.put(&token_path, json!({"Policies": []})).await.json();
    catalogs.store("dc2", &node, None);
    assert!(reader.get(path).await.text().contains("lacks permission 'service:read'"));
    assert_eq!(manager.request("DELETE", &token_path, "").await.status, 200);
    assert_eq!(reader.get(path).await.status, 403);
}

#[tokio::test]
async fn a_repeated_read_translates_addresses_for_its_own_origin() {
    let settings = EntrySettings { translates_addresses: true, ..EntrySettings::default() };
    let (node, _far, _catalogs) = start(settings).await;
    for (entered_in, expected) in [("dc1", "198.51.100.1"), ("dc2", "10.0.0.1")] {
        let datacenter = DatacenterName::new(entered_in).unwrap();
        let origin = OriginAgent { node: NodeName::new("entry").unwrap(), datacenter, settings, writer: None };
        let request = Request::get("/v1/catalog/service/web?dc=dc2&cached").extension(Arc::new(origin));
        assert_eq!(node.request(request, "").await.json()[0]["Address"], expected, "{entered_in}");
    }
}
