//! The overview shows the services and the servers, and describes each incident in one place.

use super::*;

type OverviewResponse = (&'static str, fn() -> Value);

const LEADER: OverviewResponse = ("/v1/status/leader", || json!("10.0.0.1:8300"));
const WEB: OverviewResponse = ("/v1/tribune/services", || json!([{"Name": "web", "Passing": 2, "Tags": ["v1"]}]));
const MEMBERS: OverviewResponse =
    ("/v1/agent/members", || json!([member("s1", &[("role", "consul"), ("zone", "a"), ("tribune", "0.1.0")])]));
const NO_ACCESS: OverviewResponse = ("/v1/internal/acl/authorize", || json!([{"Allow": false}]));

async fn overview(responses: StubResponses) -> String {
    read_text(&Site::over(responses).get("/ui/dc1").await)
}

#[tokio::test]
async fn a_healthy_datacenter_shows_its_services_and_servers() {
    let site = Site::over(&[LEADER, WEB, MEMBERS]);
    let text = read_text(&site.get("/ui/dc1").await);
    assert!(text.contains("Services View all Service Instances Tags web 2 of 2 v1"), "{text}");
    assert!(text.contains("Server Role Zone Version s1 Leader a"), "{text}");
    assert!(text.contains("1 server; writes fail if it goes down History"), "{text}");
    // This request would wait for every server.
    assert!(!site.has_requested("GET /v1/tribune/servers"));
}

#[tokio::test]
async fn a_thousand_services_take_eight_rows() {
    const MANY: OverviewResponse =
        ("/v1/tribune/services", || (0..1000).map(|at| json!({"Name": format!("app-{at}"), "Passing": 1})).collect());
    let text = overview(&[LEADER, MANY]).await;
    assert!(text.matches("app-").count() == 8 && text.contains("992 more services"), "{text}");
}

#[tokio::test]
async fn denied_sections_are_shown_as_unknown() {
    const NAMES: OverviewResponse = ("/v1/tribune/services", || json!([{"Name": "web"}]));
    let text = overview(&[LEADER, NAMES, NO_ACCESS]).await;
    assert!(text.contains("web unknown") && text.contains("The servers are unknown"), "{text}");

    let text = overview(&[LEADER, WEB, MEMBERS, NO_ACCESS]).await;
    assert!(text.contains("s1 unknown a 0.1.0 History"), "{text}");
}

#[tokio::test]
async fn a_dead_host_is_one_row_however_many_services_it_ran() {
    const RESPONSES: StubResponses = &[
        LEADER,
        (
            "/v1/tribune/services",
            || json!([{"Name": "db", "Critical": 1}, {"Name": "web", "Passing": 1, "Critical": 1}]),
        ),
        ("/v1/health/state/critical", || json!([{"Node": "n7", "CheckID": "serfHealth", "Status": "critical"}])),
        ("/v1/catalog/node/n7", || json!({"Services": {"db-1": {"Service": "db"}, "web-1": {"Service": "web"}}})),
    ];
    let text = overview(RESPONSES).await;
    let below_headline = text.strip_prefix("Node n7 is unreachable").unwrap();
    assert!(below_headline.contains("n7 unreachable affects 2 services No healthy instances of db"), "{text}");
    assert!(below_headline.matches("n7").count() == 1 && text.matches("healthy instance").count() == 1, "{text}");
}

#[tokio::test]
async fn a_failing_service_is_one_row() {
    const RESPONSES: StubResponses = &[
        LEADER,
        ("/v1/tribune/services", || json!([{"Name": "db", "Critical": 1}, {"Name": "web", "Passing": 1}])),
        (
            "/v1/health/state/critical",
            || json!([{"Node": "n7", "CheckID": "d", "ServiceID": "1", "ServiceName": "db", "Status": "critical"}]),
        ),
    ];
    let text = overview(RESPONSES).await;
    assert_eq!(text.strip_prefix("db is down").unwrap().matches("db").count(), 1, "{text}");
    assert!(text.contains("Other services") && !text.contains("is critical"), "{text}");
}

#[tokio::test]
async fn a_dead_server_keeps_its_row_if_services_ran_on_it() {
    const RESPONSES: StubResponses = &[
        LEADER,
        ("/v1/tribune/services", || json!([{"Name": "db", "Critical": 1}])),
        ("/v1/health/state/critical", || json!([{"Node": "s3", "CheckID": "serfHealth", "Status": "critical"}])),
        ("/v1/catalog/node/s3", || json!({"Services": {"db-1": {"Service": "db"}}})),
        (
            "/v1/operator/autopilot/state",
            || json!({"Servers": {"1": leader(), "3": {"Name": "s3", "NodeStatus": "failed"}}}),
        ),
    ];
    let text = overview(RESPONSES).await;
    assert!(text.contains("Server s3 failed") && text.contains("affects db No healthy instances of db"), "{text}");
}

#[tokio::test]
async fn the_notice_about_cached_data_does_not_repeat_the_problem() {
    const LINKS: OverviewResponse = ("/v1/tribune/datacenters", || {
        json!({"Problems": [problem("datacenter-unreachable", "critical", "dc2 is unreachable.", "Check it.")],
            "Datacenters": [{"Name": "dc1", "State": "local"},
                {"Name": "dc2", "State": "unreachable", "Since": "2026-12-20T08:31:07Z"}]})
    });
    let text = read_text(&Site::over(&[LEADER, WEB, LINKS]).get("/ui/dc2").await);
    assert!(text.starts_with("Statuses are the last known ones") && text.contains("dc2 is unreachable."), "{text}");
}

#[tokio::test]
async fn queries_that_fail_for_one_reason_are_one_problem() {
    const RESPONSES: StubResponses = &[LEADER, WEB, ("/v1/agent/", || json!(504)), ("/v1/operator/", || json!(504))];
    let text = overview(RESPONSES).await;
    assert!(text.starts_with("dc1 has 1 problem") && text.contains("query this agent, the members"), "{text}");
}
