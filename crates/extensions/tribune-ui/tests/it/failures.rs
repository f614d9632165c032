//! Pages about a failure: the changes before it, its timeline, and its place on the map.

use jiff::{SignedDuration, Timestamp};

use super::*;

const HEALTH: (&str, fn() -> Value) = ("/v1/health/service/", || {
    json!([{"Node": {"Node": "n1"}, "Service": {"ID": "web-1", "Service": "web"},
        "Checks": [{"Node": "n1", "CheckID": "http", "ServiceID": "web-1", "Status": "critical"}]}])
});

const SINCE: (&str, fn() -> Value) =
    ("/v1/tribune/since", || json!([{"Node": "n1", "CheckID": "http", "Since": minutes_ago(1)}]));

const OWN_CHANGES: (&str, fn() -> Value) = ("/v1/tribune/history?reverse&limit=1000&service=web", || {
    json!({"Changes": [
        {"Cursor": "first", "Kind": "check", "What": "changed", "Node": "n1", "Service": "web", "ServiceID": "web-1",
         "CheckID": "http", "From": "passing", "To": "critical", "Time": minutes_ago(1)},
        {"Kind": "instance", "What": "changed", "Node": "n1", "Service": "web", "ServiceID": "web-1", "Time": minutes_ago(5)},
        {"Kind": "instance", "What": "removed", "Node": "n2", "Service": "web", "ServiceID": "web-0", "Time": minutes_ago(9)},
    ]})
});

const NODE_CHANGES: (&str, fn() -> Value) = ("/v1/tribune/history?reverse&limit=1000&kind=check", || json!({}));

/// Expands to the start of the request for the changes before a cursor.
macro_rules! changes_before {
    ($cursor:literal) => {
        concat!(
            "/v1/tribune/history?reverse&limit=1000&kind=key%2Cinstance%2Cnode%2Cacl%2Cconfig%2Cleader%2Cdatacenter&before=",
            $cursor
        )
    };
}

/// A key changes once, and a heartbeat key then changes 2,000 times.
const HIDDEN_CAUSE: StubResponses = &[
    HEALTH,
    SINCE,
    OWN_CHANGES,
    NODE_CHANGES,
    (changes_before!("first"), || json!({"Older": "second", "Changes": vec![key_change("beat", 2); 1000]})),
    (changes_before!("second"), || json!({"Older": "third", "Changes": vec![key_change("beat", 3); 1000]})),
    (changes_before!("third"), || json!({"Changes": [key_change("pool", 4)]})),
];

fn minutes_ago(minutes: i64) -> String {
    (Timestamp::now() - SignedDuration::from_mins(minutes)).to_string()
}

fn key_change(key: &str, minutes: i64) -> Value {
    json!({"Kind": "key", "What": "written", "Key": key, "Time": minutes_ago(minutes), "PreviousBytes": 1})
}

/// Returns the text between two markers.
fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let found = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    found.unwrap_or_else(|| panic!("no {start} … {end} in {text}")).0
}

#[tokio::test]
async fn a_heartbeat_key_does_not_hide_the_change_before_a_failure() {
    let text = read_text(&Site::over(HIDDEN_CAUSE).get("/ui/dc1/services/web").await);
    let section = between(&text, "Changes before the failure at", "History");
    let (occasional, repeated) = section.split_once("Repeated changes").unwrap();
    assert!(occasional.contains("Key pool was changed") && !occasional.contains("beat"), "{section}");
    assert!(repeated.contains("Key beat was changed (2,000 changes)"), "{section}");
    assert!(repeated.matches("beat").count() == 1 && !section.contains("too many"), "{section}");
}

#[tokio::test]
async fn a_heartbeat_key_does_not_fill_the_history_of_the_overview() {
    const RESPONSES: StubResponses = &[
        ("/v1/tribune/services", || json!([{"Name": "web", "Passing": 1}])),
        (
            "/v1/tribune/history?reverse&limit=100&kind=check",
            || json!({"Changes": [{"Index": 1, "Kind": "leader", "Node": "s2"}]}),
        ),
        ("/v1/tribune/history", || {
            let beat = json!({"Index": 9, "Kind": "key", "What": "written", "Key": "beat", "PreviousBytes": 1});
            json!({"Older": "more", "Changes": vec![beat; 500]})
        }),
    ];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1").await);
    assert!(
        text.contains("s2 became leader") && text.contains("Key beat was changed (at least 500 changes)"),
        "{text}"
    );
    assert_eq!(text.matches("beat").count(), 1, "{text}");
    assert!(text.contains("Some changes are left out"), "{text}");
}

#[tokio::test]
async fn an_incomplete_search_for_changes_is_reported() {
    const ENDLESS: StubResponses = &[
        HEALTH,
        SINCE,
        OWN_CHANGES,
        NODE_CHANGES,
        (changes_before!("first"), || json!({"Older": "first", "Changes": []})),
    ];
    let text = read_text(&Site::over(ENDLESS).get("/ui/dc1/services/web").await);
    assert!(text.contains("too many changes to search") && !text.contains("No keys, registrations"), "{text}");
}

#[tokio::test]
async fn timeline_rows_name_the_node_and_mark_changes() {
    let page = Site::over(HIDDEN_CAUSE).get("/ui/dc1/services/web").await;
    let text = read_text(&page);
    let timeline = between(&text, "Timeline", "UTC");
    for expected in
        ["web-1 on n1", "web-1 was updated at", "web-0 on n2", "web-0 was deregistered at", "Key pool was changed at"]
    {
        assert!(timeline.contains(expected), "{expected}: {timeline}");
    }
    assert_eq!(page.text.matches("<line class=\"change\"").count(), 3, "{}", page.text);
}

#[tokio::test]
async fn the_map_distinguishes_an_unreachable_datacenter_from_a_failed_service() {
    let site = Site::over(&[
        (
            "/v1/tribune/datacenters",
            || json!({"Datacenters": [{"Name": "dc1", "State": "local"}, {"Name": "dc2", "State": "unreachable"}]}),
        ),
        ("/v1/tribune/services", || json!([{"Name": "web", "Critical": 1}])),
    ]);
    let page = site.get("/ui/dc1/datacenters").await.text;
    let failed = between(&page, "<title>dc1: local", "</a>");
    let unreachable = between(&page, "<title>dc2: unreachable", "</a>");
    assert!(failed.contains("sign bad") && !failed.contains("unreached"), "{failed}");
    assert!(unreachable.contains("unreached") && !unreachable.contains("bad"), "{unreachable}");
}

fn registration(number: usize, minutes: i64) -> Value {
    json!({"Cursor": format!("{number}.0"), "Kind": "instance", "What": "added", "Node": "n1", "Service": "web",
        "ServiceID": format!("web-{number}"), "Time": minutes_ago(minutes)})
}

const NEWEST_STEPS: (&str, fn() -> Value) =
    ("/v1/tribune/history", || json!({"Older": "8.0", "Changes": [registration(10, 1), registration(9, 1)]}));

#[tokio::test]
async fn a_deployment_is_counted_back_to_its_first_step() {
    const RESPONSES: StubResponses = &[
        ("/v1/tribune/services", || json!([{"Name": "web", "Passing": 1}])),
        ("/v1/tribune/history?reverse&limit=100&kind=check", || json!({})),
        // The last of these belongs to an earlier deployment.
        (
            "/v1/tribune/history?reverse&limit=1000&kind=instance&service=web&before=9.0",
            || json!({"Changes": [registration(9, 1), registration(8, 2), registration(7, 3), registration(6, 9)]}),
        ),
        NEWEST_STEPS,
    ];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1").await);
    assert!(text.contains("web : 4 instances registered") && !text.contains("web-6"), "{text}");
}

#[tokio::test]
async fn the_overview_completes_only_the_deployments_that_it_lists() {
    fn mass_registration() -> Value {
        let of_own_service = |index| {
            let mut change = registration(index, 1);
            change["Service"] = json!(format!("s{index}"));
            change
        };
        json!({"Older": "9.0", "Changes": (10..510).rev().map(of_own_service).collect::<Vec<_>>()})
    }
    let site = Site::over(&[
        ("/v1/tribune/services", || json!([{"Name": "web", "Passing": 1}])),
        ("/v1/tribune/history?reverse&limit=500", mass_registration),
        ("/v1/tribune/history", || json!({})),
    ]);
    site.get("/ui/dc1").await;
    let requests = site.requests.lock().unwrap();
    let reads: Vec<_> = requests.iter().filter(|(_, path, ..)| path.contains("kind=instance&")).collect();
    assert!(reads.len() == 12 && reads.iter().all(|(_, path, ..)| path.contains("&service=s")), "{reads:?}");
}

#[tokio::test]
async fn a_count_that_cannot_be_completed_is_a_lower_bound() {
    const RESPONSES: StubResponses = &[
        ("/v1/tribune/history?reverse&limit=1000&kind=instance", || json!(500)),
        ("/v1/tribune/history?reverse&limit=1000&before", || json!(500)),
        NEWEST_STEPS,
    ];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1/history").await);
    assert!(text.contains("at least 2 instances registered"), "{text}");
}

#[tokio::test]
async fn a_history_section_counts_the_lines_that_it_omits() {
    const RESPONSES: StubResponses = &[
        ("/v1/health/service/", || json!([{"Service": {"ID": "web-1"}}])),
        (
            "/v1/tribune/history?reverse&limit=1000&service=web",
            || json!({"Changes": (0..15).map(|at| registration(20 - at, 3 * at as i64)).collect::<Vec<_>>()}),
        ),
        NODE_CHANGES,
    ];
    let page = Site::over(RESPONSES).get("/ui/dc1/services/web").await.text;
    assert!(page.contains("history?service=web&amp;before=8.0\">3 more</a>"), "{page}");
}

#[tokio::test]
async fn the_removal_of_the_last_node_stands_in_for_an_unknown_start_of_the_outage() {
    const RESPONSES: StubResponses = &[
        ("/v1/health/service/", || json!([])),
        ("/v1/tribune/history?reverse&limit=1000&service=web", || json!({"Changes": [registration(1, 9)]})),
        (
            NODE_CHANGES.0,
            || json!({"Changes": [{"Cursor": "gone", "Index": 5, "Kind": "node", "What": "removed", "Node": "n1", "Time": minutes_ago(2)}]}),
        ),
        (changes_before!("gone"), || json!({"Changes": [key_change("pool", 4)]})),
    ];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1/services/web").await);
    assert!(between(&text, "Changes before the failure at", "History").contains("Key pool"), "{text}");
}
