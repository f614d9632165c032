//! The overview shows the diagnosis, and the servers page recommends the right kind of backup.

use super::*;

#[tokio::test]
async fn dead_server_is_reported_with_failure_tolerance() {
    const RESPONSES: StubResponses = &[
        ("/v1/status/leader", || json!("10.0.0.1:8300")),
        ("/v1/tribune/services", || json!([{"Name": "consul", "Passing": 2, "Critical": 1}])),
        ("/v1/health/state/critical", || json!([{"Node": "srv-3", "CheckID": "serfHealth", "Status": "critical"}])),
        ("/v1/catalog/node/srv-3", || json!({"Node": {}, "Services": {"consul": {"Service": "consul"}}})),
        ("/v1/operator/autopilot/state", || {
            let failed = json!({"Name": "srv-3", "NodeStatus": "failed"});
            json!({"FailureTolerance": 0, "Servers": {"1": leader(), "3": failed}})
        }),
    ];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1").await);
    assert!(text.starts_with("dc1 has 1 problem 1 service"), "{text}");
    assert!(text.contains("Server srv-3 failed. dc1 loses quorum if one more fails. Restart it"), "{text}");
    // Only its row among the servers names it again.
    assert!(text.contains("srv-3 Down") && !text.contains("unreachable") && !text.contains("consul"), "{text}");
}

#[tokio::test]
async fn unreachable_datacenter_appears_in_the_headline() {
    const RESPONSES: StubResponses = &[
        ("/v1/tribune/services", || json!([{"Name": "web", "Passing": 1}])),
        ("/v1/catalog/datacenters", || json!(["dc1", "dc2"])),
        ("/v1/status/leader", || json!("10.0.0.1:8300")),
        ("/v1/tribune/datacenters", || {
            let problem = problem("datacenter-unreachable", "critical", "dc2 is unreachable.", "Check the network.");
            json!({"Problems": [problem], "Datacenters": [{"Name": "dc1", "State": "local"},
                {"Name": "dc2", "State": "unreachable", "Since": "2026-12-20T08:31:07Z", "Reason": "timed out",
                 "Primary": "dc1", "Version": "0.1.0", "ClusterID": "x"}]})
        }),
    ];

    let site = Site::over(RESPONSES);
    let page = site.get("/ui/dc1").await;
    assert!(page.text.contains("Check the network."), "{}", page.text);
    assert!(read_text(&site.get("/ui/dc1/datacenters").await).contains("timed out"));
    assert!(read_text(&page).starts_with("dc1 has 1 problem"), "{}", page.text);
}

#[tokio::test]
async fn a_full_disk_appears_in_the_overview() {
    const RESPONSES: StubResponses = &[
        ("/v1/tribune/services", || json!([{"Name": "web", "Passing": 1}])),
        ("/v1/operator/autopilot/state", || {
            let mut server = leader();
            server["Vitals"] = json!({"DiskFull": true});
            json!({"Servers": {"1": server}})
        }),
    ];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1").await);
    assert!(text.starts_with("dc1 has 1 problem") && text.contains("The disk of server s1 is nearly full."), "{text}");
}

#[tokio::test]
async fn facts_that_a_user_may_not_read_are_named_but_not_requested() {
    let site = Site::over(&[
        ("/v1/tribune/services", || json!([{"Name": "web", "Passing": 1}])),
        ("/v1/internal/acl/authorize", || json!([{"Allow": false}])),
    ]);
    let text = read_text(&site.get("/ui/dc1").await);
    assert!(text.starts_with("All visible services are healthy No access to this agent or the servers"), "{text}");
    assert!(!site.has_requested("GET /v1/operator") && !site.has_requested("GET /v1/agent/self"));
}

#[tokio::test]
async fn the_diagnosis_of_another_datacenter_withholds_the_token() {
    let site = Site::over(&[("/v1/tribune/services", || json!([{"Name": "web", "Passing": 1}]))]);
    site.get("/ui/dc2").await;
    assert!(site.has_requested("GET /v1/operator/autopilot/state?dc=dc2"));
    for (_, target, ..) in site.requests.lock().unwrap().iter() {
        assert!(!target.contains("dc=dc2") || target.contains("withhold-token"), "{target}");
    }
}

#[tokio::test]
async fn a_snapshot_is_not_recommended_where_it_would_lack_the_ca() {
    const SERVERS: (&str, fn() -> Value) = ("/v1/tribune/servers", || json!({}));
    const ENROLLED: StubResponses = &[SERVERS, ("/v1/operator/autopilot/state", || json!({"GossipKey": "current"}))];
    const UNKNOWN: StubResponses = &[SERVERS, ("/v1/operator/autopilot/state", || json!(403))];
    for (responses, expected) in [(ENROLLED, [true, false]), (&[SERVERS], [false, true]), (UNKNOWN, [true, true])] {
        let text = Site::over(responses).get("/ui/dc1/servers").await.text;
        assert_eq!(["backup save", "snapshot save"].map(|command| text.contains(command)), expected, "{text}");
    }
}
