//! The list of nodes shows each node's role, zone and version, and says where it does not know them.

use super::*;

const RESPONSES: StubResponses = &[
    ("/v1/status/leader", || json!("10.0.0.1:8300")),
    ("/v1/tribune/nodes", || {
        json!([{"Node": "App", "Status": "passing", "Zone": "west"}, {"Node": "db", "Status": "passing", "External": true},
            {"Node": "new", "Status": "passing"}, {"Node": "s1", "Status": "passing", "Zone": "east"}])
    }),
    ("/v1/agent/members", || {
        json!([
            member("app", &[("role", "node"), ("tribune", "0.1.0")]),
            member("s1", &[("role", "consul"), ("tribune", "0.2.0")])
        ])
    }),
    ("/v1/tribune/servers?stale&cached&dc=dc2", || json!({"Servers": [{"Name": "s1", "Version": "0.3.0"}]})),
];

#[tokio::test]
async fn nodes_have_a_role_a_zone_and_a_version() {
    let site = Site::over(RESPONSES);
    for (path, expected) in [
        ("dc1/nodes", "App Client west 0.1.0 0 db External 0 new unknown unknown 0 s1 Server east 0.2.0 0"),
        ("dc1/nodes?filter=0.1", "App Client west 0.1.0 0"),
        ("dc1/nodes?filter=east", "s1 Server east 0.2.0 0"),
        ("dc1/nodes?filter=external", "db External 0"),
        // The local members say nothing about the nodes of the same name elsewhere.
        ("dc2/nodes", "App Client west unknown 0 db External 0 new Client unknown 0 s1 Server east 0.3.0 0"),
        ("dc3/nodes?filter=s1", "s1 unknown east unknown 0"),
    ] {
        let text = read_text(&site.get(&format!("/ui/{path}")).await);
        assert_eq!(text.split_once("Instances Status ").unwrap().1, expected, "{path}");
    }
}

#[tokio::test]
async fn the_list_follows_an_upgrade_although_the_catalog_does_not_change() {
    let page = Site::over(RESPONSES).get("/ui/dc1/nodes").await;
    assert!(page.headers["x-tribune-version"].to_str().unwrap().starts_with("7/"));
}
