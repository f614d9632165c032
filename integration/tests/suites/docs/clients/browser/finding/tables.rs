//! Long names, addresses and tags in tables, at every width.

use std::fmt::Write;

use serde_json::json;
use tribune_integration::{Browser, NodeSettings, Ready, Request, TestNode, eventually};

use crate::LIMIT;

/// A script that describes what does not fit in the tables. A panel clips its contents, so the page's own width does not
/// show that.
const MISFITS: &str = r#"
    const misfits = new Set();
    for (const cell of document.querySelectorAll("table.list td")) {
        if (!cell.checkVisibility() || !cell.innerText.trim()) continue;
        const panel = cell.closest(".panel").getBoundingClientRect();
        const box = cell.getBoundingClientRect();
        const column = `column ${cell.cellIndex + 1} of ${cell.closest("table").className}`;
        if (box.right > panel.right + 1) misfits.add(`${column} leaves its panel`);
        if (cell.scrollWidth > cell.clientWidth + 1) misfits.add(`${column} overflows`);

        // A status, a button or a short word may wrap between words, but not inside one.
        const texts = document.createTreeWalker(cell, NodeFilter.SHOW_TEXT);
        while (texts.nextNode()) {
            const text = texts.currentNode;
            if (!text.parentElement.checkVisibility() || text.parentElement.closest(".one-line")) continue;
            for (const word of text.data.matchAll(/(?<=^|\s)[a-z]{2,11}(?=$|\s)/gi)) {
                const range = new Range();
                range.setStart(text, word.index);
                range.setEnd(text, word.index + word[0].length);
                if (range.getClientRects().length > 1) misfits.add(`${column} breaks "${word[0]}"`);
            }
        }
    }
    const page = document.scrollingElement;
    if (page.scrollWidth > page.clientWidth) misfits.add("the page scrolls sideways");
    return [...misfits].join(", ");
"#;

/// The widths just above those at which the layout changes, where it has the least room.
const TIGHT_WIDTHS: [u32; 6] = [641, 741, 901, 981, 1241, 1401];

const NODE: &str = "ip-10-120-33-201.eu-west-1.compute.internal";
const ADDRESS: &str = "2001:0db8:85a3:1234:5678:8a2e:0370:7334";

/// Starts a server on which everything that users can name has a long name without spaces.
fn start() -> TestNode {
    let mut settings = NodeSettings { ready: Ready::Responding, ..NodeSettings::with_access_control() };
    let long = |prefix: &str| format!("{prefix}{}", "0123456789abcdef".repeat(6));
    let configuration =
        json!({"ui_config": {"enabled": true}, "node_name": long("server"), "node_meta": {"zone": long("z")}});
    tribune_integration::merge_json(&mut settings.configuration, &configuration);
    let node = TestNode::start_with(settings).unwrap();
    eventually("the server is in the catalog", LIMIT, || {
        Ok(node.get("/v1/health/state/any")?.text().contains("serfHealth"))
    })
    .unwrap();

    let ranked = json!({"zone": long("zone"), "tribune-priority": "2"});
    let instances = [
        (NODE.to_owned(), "plain".to_owned(), json!({}), "service"),
        (long("node"), "plain".to_owned(), json!({}), "_service_maintenance"),
        (NODE.to_owned(), "ranked".to_owned(), ranked, "service"),
        (long("node"), long("service"), json!({long("key"): long("value")}), "service"),
    ];
    for (name, service, meta, check) in instances {
        let id = long(&service[..5]);
        let registration = json!({"Node": name, "Address": ADDRESS, "NodeMeta": {"zone": "northamerica-northeast1-a"},
            "Service": {"ID": id, "Service": service, "Port": 65000, "Tags": [long("tag"), "v1"], "Meta": meta},
            "Check": {"CheckID": format!("{check}:{id}"), "Name": long("check"), "ServiceID": id, "Status": "critical",
                "Output": long("output")}});
        node.put("/v1/catalog/register", &registration).unwrap();
    }

    let session = json!({"Name": long("session"), "Node": long("node"), "NodeChecks": [], "Checks": []});
    let session = node.put("/v1/session/create", &session).unwrap().json().unwrap();
    node.put(&format!("/v1/kv/{}?acquire={}", long("key"), session["ID"].as_str().unwrap()), &json!(1)).unwrap();
    let query = json!({"Name": long("query"), "Service": {"Service": long("service"), "Tags": [long("tag")],
        "ServiceMeta": {"build": long("build")}, "Failover": {"NearestN": 2, "Datacenters": [&long("dc")[..60]]}}});
    assert_eq!(Request::new("POST", "/v1/query").body(query.to_string()).send(node.http()).unwrap().status, 200);
    node.token(&long("policy"), "").unwrap();
    let role = json!({"Name": long("role"), "Description": long("about"), "Policies": [{"Name": long("policy")}]});
    node.put("/v1/acl/role", &role).unwrap();
    Request::new("GET", "/v1/health/service/plain").header("User-Agent", &long("program")).send(node.http()).unwrap();
    node
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn long_names_push_nothing_out_of_a_table() {
    let node = start();
    let browser = Browser::start(node.dir()).unwrap();
    let node_page = format!("/nodes/{NODE}");
    let paths = [
        "",
        "/services",
        "/services/plain",
        "/services/ranked",
        "/nodes",
        &node_page,
        "/search?q=0123",
        "/search?q=65000",
        "/kv",
        "/sessions",
        "/queries",
        "/servers",
        "/datacenters",
        "/access",
        "/access/policies",
        "/access/roles",
    ];

    let mut misfits = String::new();
    for path in paths {
        browser.open(&format!("http://{}/ui/dc1{path}", node.http())).unwrap();
        assert_ne!(browser.text("table.list td").unwrap(), "", "{path} has no table");
        browser.run("for (const it of document.querySelectorAll('td details')) it.open = true").unwrap();
        for width in (360..=1600).step_by(40).chain(TIGHT_WIDTHS) {
            browser.set_viewport(width, false).unwrap();
            let found = browser.run(MISFITS).unwrap();
            if found != "" {
                writeln!(misfits, "{path} at {width}: {}", found.as_str().unwrap()).unwrap();
            }
        }
    }
    assert!(misfits.is_empty(), "{misfits}");
}
