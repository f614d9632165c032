//! Finding one instance among hundreds, the settings of a prepared query, and lists that ACLs may have shortened.

use super::*;

const LEADER: (&str, fn() -> Value) = ("/v1/status/leader", || json!("10.0.0.1:8300"));

/// Returns one of the instances of `web`. Each has the tag `even` or `odd`, and a tag of its own as the last of five.
fn web(number: u16) -> Value {
    let parity = if number.is_multiple_of(2) { "even" } else { "odd" };
    json!({"ID": format!("web-{number}"), "Service": "web", "Port": 20_000 + number, "Address": format!("fd00::{number}"),
        "Tags": ["a", "b", "c", parity, format!("Shard-{number}")]})
}

const MANY: StubResponses = &[
    LEADER,
    ("/v1/health/service/web", || {
        let entry = |number| {
            // These sort first, and so fill the first page of a search for `web-1`.
            let status = if (100..200).contains(&number) { "critical" } else { "passing" };
            json!({"Node": {"Node": format!("host-{}", number % 7)}, "Service": web(number), "Checks": [{"Status": status}]})
        };
        (0..500).map(entry).collect()
    }),
    ("/v1/health/service/same", || {
        let entry = |node| json!({"Node": {"Node": node}, "Service": {"ID": "same", "Service": "same"}});
        json!([entry("a"), entry("b"), entry("c")])
    }),
    ("/v1/health/node/", || json!([])),
    ("/v1/catalog/node/", || {
        let services: serde_json::Map<_, _> = (0..300).map(|number| (format!("web-{number}"), web(number))).collect();
        json!({"Node": {"Node": "big"}, "Services": services})
    }),
    ("/v1/tribune/services", || json!([{"Name": "web", "Passing": 1, "Tags": ["a", "b", "c", "d", "Shard-7"]}])),
];

/// Returns the keys of the rows of instances.
fn rows(page: &Page) -> Vec<&str> {
    page.text.split("<tr data-key=\"instance ").skip(1).map(|rest| rest.split('"').next().unwrap()).collect()
}

#[tokio::test]
async fn the_filter_of_a_service_lists_exact_matches_first() {
    let site = Site::over(MANY);
    for (filter, first, count) in [
        ("web-1", "host-1 web-1", 111),
        ("SHARD-317", "host-2 web-317", 1),
        ("20317", "host-2 web-317", 1),
        (":20317", "host-2 web-317", 1),
        ("fd00::1", "host-1 web-1", 111),
        ("%5Bfd00::317%5D:20317", "host-2 web-317", 1),
        ("host-2", "host-2 web-100", 72),
        ("+odd++host-2+", "host-2 web-107", 36),
    ] {
        let page = site.get(&format!("/ui/dc1/services/web?filter={filter}")).await;
        let text = read_text(&page);
        assert_eq!((rows(&page)[0], rows(&page).len()), (first, count.min(50)), "{filter}");
        assert!(text.contains(&format!(" {count} of 500 instances")), "{filter}: {text}");
        assert!(text.contains("400 of 500 passing"), "the heading is about the whole service: {text}");
    }
    assert!(read_text(&site.get("/ui/dc1/services/web?filter=shard-317").await).contains("web-317 Shard-317 a b c +1"));
}

#[tokio::test]
async fn the_pages_of_a_filter_have_each_match_once() {
    let site = Site::over(MANY);
    let mut all = std::collections::BTreeSet::new();
    for (number, range) in [(1, "1 to 50"), (2, "51 to 100"), (3, "101 to 111")] {
        let page = site.get(&format!("/ui/dc1/services/web?filter=web-1&page={number}")).await;
        assert!(read_text(&page).contains(&format!("{range} of 111")), "{number}");
        assert!(page.text.contains("/ui/dc1/services/web?filter=web-1&amp;page="));
        all.extend(rows(&page).into_iter().map(str::to_owned));
    }
    assert_eq!(all.len(), 111);

    let page = site.get("/ui/dc1/services/web?filter=none&page=3").await;
    assert!(rows(&page).is_empty() && read_text(&page).contains("0 of 500 instances No instance matches"));
}

#[tokio::test]
async fn a_link_to_an_instance_puts_it_first() {
    let site = Site::over(MANY);
    let page = site.get("/ui/dc1/services/same?node=B&id=same").await;
    assert_eq!(rows(&page), ["b same", "a same", "c same"]);
    assert!(page.text.contains("data-key=\"instance b same\" aria-current") && !page.text.contains("sees no instance"));

    let page = site.get("/ui/dc1/services/same?node=d&id=same").await;
    assert!(read_text(&page).contains("Your token sees no instance same on d in dc1"), "{}", page.text);
}

#[tokio::test]
async fn the_heading_of_a_service_counts_the_causes_that_it_omits() {
    const RESPONSES: StubResponses = &[("/v1/health/service/", || {
        let entry = |number| json!({"Service": web(number), "Checks": [{"Status": "critical", "Output": format!("fault {number}")}]});
        (0..5).map(entry).collect()
    })];
    let text = read_text(&Site::over(RESPONSES).get("/ui/dc1/services/web").await);
    assert!(text.contains("fault 2 2 more causes"), "{text}");
}

#[tokio::test]
async fn a_node_with_hundreds_of_instances_has_pages_and_a_filter() {
    let site = Site::over(MANY);
    let page = site.get("/ui/dc1/nodes/big").await;
    assert!(rows(&page).len() == 50 && read_text(&page).contains("1 to 50 of 300"));

    let page = site.get("/ui/dc1/nodes/big?filter=20299").await;
    assert_eq!(rows(&page), ["web-299"]);
    assert!(page.text.contains("href=\"/ui/dc1/services/web?node=big&amp;id=web-299\""), "{}", page.text);
}

#[tokio::test]
async fn a_service_found_by_a_tag_opens_with_that_filter() {
    let site = Site::over(MANY);
    let page = site.get("/ui/dc1/services?filter=shard-7").await;
    assert!(page.text.contains("href=\"/ui/dc1/services/web?filter=shard-7\"") && page.text.contains(">Shard-7<"));
    assert!(site.get("/ui/dc1/services?filter=WE").await.text.contains("href=\"/ui/dc1/services/web\""));
}

#[tokio::test]
async fn a_search_goes_to_trusted_datacenters_and_reports_those_searched_in_part() {
    const RESPONSES: StubResponses = &[
        LEADER,
        ("/v1/tribune/datacenters", || {
            let member = |name, trust| json!({"Name": name, "State": "direct", "Trust": trust});
            json!({"Datacenters": [{"Name": "dc1", "State": "local"}, member("dc2", "trusted"), member("dc3", "trusted"),
                member("edge", "restricted")]})
        }),
        ("/v1/tribune/search?matching=web-1&limit=21&dc=dc1", || {
            let instance = |number| json!({"Service": "web", "ServiceID": format!("web-1{number}"), "Node": "near"});
            json!({"Instances": (0..21).map(instance).collect::<Value>()})
        }),
        (
            "/v1/tribune/search?matching=web-1&limit=21&dc=dc2&withhold-token",
            || json!({"Instances": [{"Service": "web", "ServiceID": "web-1", "Node": "far"}]}),
        ),
        ("/v1/tribune/search", || json!(500)),
        ("/v1/tribune/services", || json!([])),
    ];
    let site = Site::over(RESPONSES);
    let page = site.get("/ui/dc1/search?q=web-1").await;
    let text = read_text(&page);
    assert!(text.contains("Node web-1 dc2 far web-10 dc1"), "{text}");
    assert!(page.text.contains("href=\"/ui/dc2/services/web?node=far&amp;id=web-1\""), "{}", page.text);
    for name in ["dc3", "edge"] {
        assert!(text.contains(&format!("{name} was searched only by service name")), "{text}");
    }
    assert!(!site.has_requested("GET /v1/tribune/search?matching=web-1&limit=21&dc=edge"));
}

#[tokio::test]
async fn a_prepared_query_shows_every_setting_but_its_token() {
    const RESPONSES: StubResponses = &[("/v1/query", || {
        json!([{"Name": "geo-", "Token": "classified", "Session": "s-1", "DNS": {"TTL": "10s"},
            "Template": {"Type": "name_prefix_match", "Regexp": "^geo-(.*)$", "RemoveEmptyTags": true},
            "Service": {"Service": "${match(1)}", "OnlyPassing": true, "IgnoreCheckIDs": ["disk"], "Near": "_agent",
                "Tags": ["a", "b", "!old", "c", "d", "e"], "NodeMeta": {"rack": "r1"}, "ServiceMeta": {"beta": "", "v": "2"},
                "Connect": true, "Failover": {"NearestN": 2, "Datacenters": ["dc9"]}}}])
    })];
    let site = Site::over(RESPONSES);
    let page = site.get("/ui/dc1/queries").await;
    let expected = "geo-* .query.consul ${match(1)} Health passing Ignored checks disk With tags a b c d e \
        Without tags old Service metadata beta= v=2 Node metadata rack=r1 Service mesh only native instances \
        Nearest first from the queried agent Name pattern ^geo-(.*)$ Empty tags ignored \
        Permissions those of the query's own token DNS TTL 10s Ends with session s-1 the nearest 2 datacenters, then dc9";
    assert_eq!(read_text(&page).split_once("Fails over to ").unwrap().1, expected);
    assert!(!page.text.contains("classified"));
    assert!(read_text(&site.get("/ui/dc2/queries").await).contains(".query.dc2.consul"));
}

/// The API does not mark the responses of the anonymous user.
#[tokio::test]
async fn an_anonymous_user_with_narrow_rules_is_warned_of_hidden_entries() {
    const ANONYMOUS: (&str, fn() -> Value) =
        ("/v1/acl/token/self", || json!({"AccessorID": "00000000-0000-0000-0000-000000000002"}));
    const SERVICES: (&str, fn() -> Value) = ("/v1/tribune/services", || json!([{"Name": "web", "Passing": 1}]));
    const NARROW: StubResponses = &[
        ANONYMOUS,
        SERVICES,
        ("/v1/internal/acl/authorize", || json!([{"Allow": false}])),
        ("/v1/health/service/", || json!([])),
    ];
    const BROAD: StubResponses = &[ANONYMOUS, SERVICES, ("/v1/internal/acl/authorize", || json!([{"Allow": true}]))];

    let text = read_text(&Site::over(NARROW).get("/ui/dc1/services").await);
    assert!(text.contains("1 visible service Some services or instances may be hidden"), "{text}");
    let text = read_text(&Site::over(NARROW).get("/ui/dc1/services/web").await);
    assert!(text.contains("node:read") && !text.contains("Not found"), "{text}");
    let text = read_text(&Site::over(BROAD).get("/ui/dc1/services").await);
    assert!(text.contains("1 service") && !text.contains("hidden"), "{text}");
}
