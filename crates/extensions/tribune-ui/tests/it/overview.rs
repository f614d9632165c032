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
    assert!(text.starts_with("dc2 is unreachable. Statuses are the last known ones"), "{text}");
    assert_eq!((text.matches("dc2 is unreachable.").count(), text.matches("Check it.").count()), (1, 1), "{text}");
}

#[tokio::test]
async fn queries_that_fail_for_one_reason_are_one_problem() {
    const RESPONSES: StubResponses = &[LEADER, WEB, ("/v1/agent/", || json!(504)), ("/v1/operator/", || json!(504))];
    let text = overview(RESPONSES).await;
    assert!(text.starts_with("dc1 has 1 problem") && text.contains("query this agent, the members"), "{text}");
}

#[tokio::test]
async fn a_lost_quorum_is_one_notice_but_hides_no_other_fault() {
    const RESPONSES: StubResponses = &[
        ("/v1/status/leader", || json!("")),
        WEB,
        ("/v1/agent/members", || {
            let server =
                |(name, status)| tribune_api::agent::MemberBody { status, ..member(name, &[("role", "consul")]) };
            json!([("s1", 1), ("s2", 4), ("s3", 4)].map(server))
        }),
        (
            "/v1/tribune/datacenters",
            || json!({"Problems": [problem("name-conflict", "critical", "Twins.", "Rename.")]}),
        ),
    ];
    let page = Site::over(RESPONSES).get("/ui/dc1").await;
    let text = read_text(&page);
    let (notice, rest) = text.split_once("The health of dc1 is unknown").unwrap();
    assert!(notice.starts_with("dc1 has no leader.") && notice.contains("until 2 of 3 are running"), "{text}");
    assert!(notice.contains("Server s2 failed") && rest.contains("Twins. Rename."), "{text}");
    assert_eq!(page.text.matches("class=\"notice").count(), 2, "{text}");
}

#[tokio::test]
async fn checks_that_fail_to_load_do_not_pass_for_none() {
    // The diagnosis reads only the critical ones.
    let text = overview(&[LEADER, WEB, ("/v1/health/state/warning", || json!(500))]).await;
    assert!(text.starts_with("dc1 has 1 problem") && text.contains("Failed to query the failing checks"), "{text}");
}

#[tokio::test]
async fn a_failed_lock_holder_is_one_unreachable_node() {
    const RESPONSES: StubResponses = &[
        LEADER,
        WEB,
        (
            "/v1/health/state/critical",
            || json!([{"Node": "n7", "CheckID": "tribune-unreachable:", "Status": "critical"}]),
        ),
        ("/v1/health/state/warning", || json!([{"Node": "n7", "CheckID": "serfHealth", "Status": "warning"}])),
        ("/v1/tribune/nodes", || json!([{"Node": "n7", "Status": "critical"}])),
    ];
    let site = Site::over(RESPONSES);
    let page = site.get("/ui/dc1").await;
    assert!(
        read_text(&page).starts_with("Node n7 is unreachable") && !page.text.contains("sign warn"),
        "{}",
        page.text
    );
    let nodes = read_text(&site.get("/ui/dc1/nodes").await);
    assert!(nodes.contains("unreachable") && !nodes.contains("1 more"), "{nodes}");
}

#[tokio::test]
async fn a_service_that_failed_with_its_node_names_its_failover() {
    const RESPONSES: StubResponses = &[
        LEADER,
        ("/v1/catalog/datacenters", || json!(["dc1", "dc2"])),
        ("/v1/tribune/services", || json!([{"Name": "db", "Critical": 1}, {"Name": "web", "Critical": 1}])),
        ("/v1/health/state/critical", || json!([{"Node": "n7", "CheckID": "serfHealth", "Status": "critical"}])),
        ("/v1/catalog/node/n7", || json!({"Services": {"db-1": {"Service": "db"}, "web-1": {"Service": "web"}}})),
        ("/v1/config/sameness-group", || json!([{"Name": "all", "DefaultForFailover": true}])),
        ("/v1/health/service/db", || json!([{"Node": {"Datacenter": "dc2"}}])),
        ("/v1/health/service/web", || json!([{"Node": {"Datacenter": "dc2"}, "Checks": [{"Status": "critical"}]}])),
    ];
    let text = overview(RESPONSES).await;
    assert!(
        text.contains("No healthy instances of db (served from dc2 ), web") && text.matches("served").count() == 1,
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_long_list_of_checks_is_awaited() {
    let api = InProcessAgent::new(|request: Request<Bytes>| async move {
        let path = request.uri().path();
        if path.starts_with("/v1/health/state/") {
            tokio::time::sleep(std::time::Duration::from_secs(15)).await;
        }
        let found = [LEADER, WEB].iter().chain(NO_PROBLEMS).find(|(begins, _)| path.starts_with(begins));
        stub_response(&found.map_or(json!(404), |(_, respond)| respond()))
    });
    let config = Config {
        content_path: "/ui/".to_owned(),
        datacenter: "dc1".to_owned(),
        node: "n1".to_owned(),
        dns_domain: "consul".to_owned(),
        dns: None,
        http_address: None,
        dns_only_passing: false,
        sessions: Default::default(),
        session_ttl: std::time::Duration::from_secs(3600),
    };
    let site = Site { pages: tribune_ui::router(api, config), requests: RequestLog::default() };
    let text = read_text(&site.get("/ui/dc1").await);
    assert!(text.starts_with("All visible services are healthy"), "{text}");
}

#[tokio::test]
async fn services_that_a_digest_omits_are_counted() {
    fn digest(healthy: usize) -> Value {
        let mut services: Vec<_> = (0..healthy).map(|at| json!({"Name": format!("s{at:03}"), "Passing": 3})).collect();
        services.push(json!({"Name": "web", "Critical": 3}));
        json!({"Services": services, "ServiceCount": 900, "InstanceCount": 2700})
    }
    let site = Site::over(&[
        LEADER,
        ("/v1/tribune/services?healthy-limit=100&", || digest(100)),
        ("/v1/tribune/services?healthy-limit=200&", || digest(200)),
        ("/v1/tribune/services?stale", || json!([{"Name": "s777", "Passing": 3}])),
    ]);
    for (page, expected) in [
        ("", &["web is down", "900 services with 2,700 instances", "891 more services"][..]),
        ("/services", &["900 services", "web 0 of 3", "s098", "1 to 100 of 900"]),
        ("/services?page=2", &["s099", "s198", "101 to 200 of 900"]),
        ("/services?status=unhealthy", &["1 of 900 services"]),
        ("/services?filter=777", &["s777"]),
        ("/services?sort=instances", &["s777"]),
        ("/services?status=passing", &["s777"]),
    ] {
        let text = read_text(&site.get(&format!("/ui/dc1{page}")).await);
        assert!(expected.iter().all(|part| text.contains(part)), "{page}: {text}");
    }
}
