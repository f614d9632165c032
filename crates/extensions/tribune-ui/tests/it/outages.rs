//! No page may look healthy if the present health is unknown, or look broken because of planned work.

use super::*;

type StubResponse = (&'static str, fn() -> Value);

const LEADER: StubResponse = ("/v1/status/leader", || json!("10.0.0.1:8300"));
const LINKS: StubResponse = ("/v1/tribune/datacenters", || links("direct"));
const SERVICES: StubResponse = ("/v1/tribune/services", || json!([{"Name": "web", "Passing": 1}]));
const INSTANCES: StubResponse = ("/v1/health/service/", || json!([{"Service": {"ID": "web-1"}}]));
const NODES: StubResponse = ("/v1/tribune/nodes", || json!([{"Node": "n1", "Status": "passing"}]));
const REMOTE_COUNTS: &str = "/v1/tribune/services?brief&stale&cached&dc=dc2";

const HEALTHY: StubResponses = &[LEADER, LINKS, SERVICES, INSTANCES, NODES];
const UNREACHABLE: StubResponses =
    &[("/v1/tribune/datacenters", || links("unreachable")), LEADER, SERVICES, INSTANCES, NODES];
const NO_LEADER: StubResponses =
    &[("/v1/status/leader?stale&dc=dc1", || json!("")), LEADER, LINKS, SERVICES, INSTANCES, NODES];
const NO_REMOTE_LEADER: StubResponses = &[
    ("/v1/status/leader?stale&cached&dc=dc2", || json!("")),
    (REMOTE_COUNTS, || json!({"Age": 40, "Body": [{"Name": "web", "Passing": 1}]})),
    LEADER,
    LINKS,
    SERVICES,
    INSTANCES,
    NODES,
];
const LATE_REMOTE_LEADER: StubResponses = &[
    ("/v1/status/leader?stale&cached&dc=dc2", || json!(504)),
    (REMOTE_COUNTS, || json!({"Age": 40, "Body": [{"Name": "web", "Passing": 1}]})),
    LEADER,
    LINKS,
    SERVICES,
    INSTANCES,
    NODES,
];
const LATE_LEADER_AND_COPY: StubResponses = &[
    ("/v1/status/leader?stale&cached&dc=dc2", || json!(504)),
    (REMOTE_COUNTS, || json!(504)),
    LEADER,
    LINKS,
    SERVICES,
    INSTANCES,
    NODES,
];
const FAILED_LEADER_AND_COPY: StubResponses = &[
    ("/v1/status/leader?stale&cached&dc=dc2", || json!(500)),
    (REMOTE_COUNTS, || json!(500)),
    LEADER,
    LINKS,
    SERVICES,
    INSTANCES,
    NODES,
];
const NO_SERVERS: StubResponses =
    &[("/v1/tribune/datacenters", || json!({"Age": 2, "Body": links("direct")})), SERVICES, INSTANCES, NODES];

fn links(state: &str) -> Value {
    json!({"Datacenters": [{"Name": "dc1", "State": "local"},
        {"Name": "dc2", "State": state, "Since": "2026-12-20T08:31:07Z"}]})
}

fn is_marked_stale(page: &Page) -> bool {
    page.text.contains("class=\"stale\"")
}

#[tokio::test]
async fn last_known_health_is_not_presented_as_current() {
    for (responses, datacenter, notice) in [
        (UNREACHABLE, "dc2", "dc2 has been unreachable for"),
        (NO_LEADER, "dc1", "dc1 has no leader"),
        (NO_REMOTE_LEADER, "dc2", "dc2 has no leader"),
        (LATE_REMOTE_LEADER, "dc2", "dc2 is not responding"),
        (LATE_LEADER_AND_COPY, "dc2", "dc2 is not responding"),
        (FAILED_LEADER_AND_COPY, "dc2", "dc2 is not responding"),
        (NO_SERVERS, "dc1", "This agent cannot reach the servers of dc1"),
        (NO_SERVERS, "dc2", "This agent cannot reach the servers of dc1"),
    ] {
        for path in ["", "/services", "/services/web", "/nodes"] {
            let path = format!("/ui/{datacenter}{path}");
            let before = Site::over(HEALTHY).get(&path).await;
            assert!(before.status == StatusCode::OK && !is_marked_stale(&before), "{path}");

            // The outage leaves the index unchanged, and must reach an open page all the same.
            let page = Site::over(responses).send(Request::get(&path).header("x-tribune-version", "7"), "").await;
            assert!(page.status == StatusCode::OK && is_marked_stale(&page), "{path}: {notice}");
            let text = read_text(&page);
            assert!(text.starts_with(notice), "{path}: {text}");
            assert_eq!(text.matches(notice).count(), 1, "{path}: {text}");
            assert!(!text.contains("all passing") && !text.contains("are healthy"), "{path}: {text}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn neither_distance_nor_a_restriction_is_an_outage() {
    const DISTANT: StubResponses = &[
        ("/v1/tribune/datacenters", || {
            json!({"Datacenters": [{"Name": "dc1", "State": "local"},
                {"Name": "distant", "State": "direct", "RoundTrip": 1.4}]})
        }),
        LEADER,
        SERVICES,
        INSTANCES,
    ];
    const RESTRICTED: StubResponses = &[
        ("/v1/status/leader?stale&cached&dc=dc2", || json!(403)),
        (REMOTE_COUNTS, || json!(504)),
        LEADER,
        LINKS,
        SERVICES,
        INSTANCES,
    ];
    for (responses, path) in [(DISTANT, "/ui/distant/services/web"), (RESTRICTED, "/ui/dc2/services/web")] {
        let page = Site::over(responses).get(path).await;
        assert!(!is_marked_stale(&page) && page.text.contains("all passing"), "{}", page.text);
    }
}

#[tokio::test]
async fn a_datacenter_that_may_be_mistyped_is_not_an_outage() {
    const NO_PATH: StubResponses =
        &[("/v1/status/leader?stale&dc=dc1", || json!("10.0.0.1:8300")), LINKS, ("/v1/", || json!(500))];
    let page = Site::over(NO_PATH).get("/ui/dc9/services").await;
    assert!(page.status.is_server_error() && !page.text.contains("dc9 is not responding"), "{}", page.text);
}

#[tokio::test]
async fn a_new_cache_entry_does_not_make_data_without_a_leader_look_recent() {
    const RESPONSES: StubResponses = &[
        ("/v1/status/leader?stale&cached&dc=dc2", || json!("")),
        ("/v1/tribune/nodes", || json!({"Age": 1, "Body": [{"Node": "n1", "Status": "passing"}]})),
        LEADER,
        LINKS,
    ];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc2/nodes").await);
    assert!(text.starts_with("dc2 has no leader") && !text.contains("Showing cached data"), "{text}");
}

#[tokio::test]
async fn an_outage_does_not_mark_the_pages_of_another_datacenter() {
    for (responses, path) in [(UNREACHABLE, "/ui/dc1/services/web"), (NO_LEADER, "/ui/dc2/services/web")] {
        let page = Site::over(responses).get(path).await;
        assert!(!is_marked_stale(&page) && page.text.contains("all passing"), "{}", page.text);
    }
}

#[tokio::test]
async fn discovery_suggests_only_requests_that_work_during_the_outage() {
    let remote = Site::over(UNREACHABLE).get("/ui/dc2/services/web").await.text;
    assert!(remote.contains("web?passing&amp;dc=dc2&amp;stale'"), "{remote}");
    let local = Site::over(NO_LEADER).get("/ui/dc1/services/web").await.text;
    assert!(local.contains("web?passing&amp;stale'"), "{local}");
    let isolated = Site::over(NO_SERVERS).get("/ui/dc1/services/web").await.text;
    assert!(isolated.contains("Other lookups fail") && !isolated.contains("curl"), "{isolated}");
}

#[tokio::test]
async fn outages_include_whole_datacenters() {
    const NO_LEADER_OR_LINKS: StubResponses = &[("/v1/status/leader", || json!("")), SERVICES];
    for (responses, outage, green_cells) in [
        (UNREACHABLE, "Outages Datacenter dc2 has been unreachable for", 1),
        (NO_LEADER, "Outages Datacenter dc1 : no leader", 1),
        (NO_LEADER_OR_LINKS, "Outages Datacenter dc1 : no leader", 0),
        (NO_REMOTE_LEADER, "Outages Datacenter dc2 : not updating", 1),
        (NO_SERVERS, "Outages Datacenter dc1 : no connection", 0),
    ] {
        let page = Site::over(responses).get("/ui/dc1/federation").await;
        assert!(read_text(&page).contains(outage), "{}", page.text);
        assert_eq!(page.text.matches("<td class=\"ok\"").count(), green_cells, "{outage}");
    }

    let map = Site::over(NO_SERVERS).get("/ui/dc1/datacenters").await.text;
    assert!(map.contains("<line class=\"unknown\""), "{map}");
    let overview = read_text(&Site::over(NO_REMOTE_LEADER).get("/ui/dc1").await);
    assert!(overview.starts_with("No current data from dc2"), "{overview}");
    let search = read_text(&Site::over(UNREACHABLE).get("/ui/dc1/search?q=web").await);
    assert!(search.contains("dc2 was not searched: it is unreachable"), "{search}");
}

#[tokio::test]
async fn an_unreadable_datacenter_is_neither_healthy_nor_an_outage() {
    const DENIED: StubResponses = &[(REMOTE_COUNTS, || json!(403)), LEADER, LINKS, SERVICES];
    const ONLY_NAMES: StubResponses = &[(REMOTE_COUNTS, || json!([{"Name": "web"}])), LEADER, LINKS, SERVICES];
    for responses in [DENIED, ONLY_NAMES] {
        let site = Site::over(responses);
        let matrix = read_text(&site.get("/ui/dc1/federation").await);
        assert!(matrix.contains("not counted above: dc2 (no access)") && !matrix.contains("Outages"), "{matrix}");
        let overview = read_text(&site.get("/ui/dc1").await);
        assert!(overview.contains("No access to the health of dc2"), "{overview}");
    }

    let search = Site::over(ONLY_NAMES).get("/ui/dc1/search?q=web").await.text;
    assert!(search.contains("sign unknown") && !search.contains("sign ok"), "{search}");
    let site = Site::over(&[("/v1/tribune/services", || json!([{"Name": "web"}]))]);
    assert!(site.get("/ui/dc1/services?status=passing").await.text.contains("No matching services"));
}

#[tokio::test]
async fn an_outage_elsewhere_does_not_hide_that_a_datacenter_is_unreadable() {
    const RESPONSES: StubResponses = &[
        ("/v1/tribune/datacenters", || {
            let mut body = links("unreachable");
            body["Problems"] =
                json!([problem("datacenter-unreachable", "critical", "dc2 is unreachable.", "Check it.")]);
            body
        }),
        ("/v1/tribune/services", || json!([{"Name": "web"}])),
        LEADER,
    ];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1").await);
    assert!(text.contains("dc2 is unreachable.") && text.contains("No access to the health of dc1"), "{text}");
}

#[tokio::test]
async fn a_drain_is_not_a_failure() {
    const DRAINED: StubResponses = &[
        ("/v1/tribune/datacenters", || {
            json!({"Problems": [problem("datacenter-drained", "planned", "dc2 is drained.", "Undrain dc2.")],
                "Datacenters": [{"Name": "dc1", "State": "local"}, {"Name": "dc2", "State": "direct", "Drained": true}]})
        }),
        (REMOTE_COUNTS, || json!([{"Name": "web", "Critical": 1}])),
        LEADER,
        SERVICES,
    ];
    let page = Site::over(DRAINED).get("/ui/dc1").await;
    let text = read_text(&page);
    assert!(text.starts_with("All visible services are healthy 1 service"), "{text}");
    assert!(text.contains("Undrain dc2.") && page.text.contains("notice problem maint"), "{}", page.text);
}

/// An open page looks for an outage every few seconds, which must not cost as much as rendering it.
#[tokio::test]
async fn an_idle_list_reads_only_its_index_and_its_freshness() {
    for path in ["/ui/dc1/services", "/ui/dc1/nodes"] {
        let site = Site::over(HEALTHY);
        let page = site.send(Request::get(path).header("x-tribune-version", "7"), "").await;
        assert_eq!(page.status, StatusCode::NO_CONTENT, "{path}");
        let requests = site.requests.lock().unwrap().clone();
        for (_, target, ..) in requests {
            assert!(["index=7", LEADER.0, LINKS.0].into_iter().any(|part| target.contains(part)), "{path}: {target}");
        }
    }
}
