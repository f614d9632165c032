//! Finding one instance among hundreds in any datacenter, and learning what a token's rules hide.

mod tables;

use serde_json::{Value, json};
use tribune_integration::{Browser, Federation, FederationSettings, Member, TestNode, eventually};

use crate::LIMIT;

const MANAGEMENT: &str = "11111111-eeee-4000-8000-000000000001";
const FIRST_ROW: &str = ".instances tbody tr:first-child";

/// Two datacenters with default-deny ACLs, and a browser for the client agent of the first.
struct TwoSites {
    federation: Federation,
    browser: Browser,
}

impl TwoSites {
    fn start() -> Self {
        let tokens = json!({"initial_management": MANAGEMENT, "agent": MANAGEMENT, "replication": MANAGEMENT,
            "default": MANAGEMENT});
        let acl = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
        let mut settings = FederationSettings::linked(vec![Member::new("dc1", 1, 1), Member::new("dc2", 1, 0)]);
        let configuration = json!({"primary_datacenter": "dc1", "acl": acl, "ui_config": {"enabled": true}});
        tribune_integration::merge_json(&mut settings.configuration, &configuration);
        let federation = Federation::start_with(settings).unwrap();
        let browser = Browser::start(federation.dc(0).node(1).dir()).unwrap();
        browser.set_viewport(1280, false).unwrap();

        let sites = Self { federation, browser };
        eventually("dc2 has the management token", LIMIT, || {
            Ok(sites.server(1).get("/v1/acl/token/self")?.status == 200)
        })
        .unwrap();
        sites
    }

    fn server(&self, datacenter: usize) -> &TestNode {
        self.federation.dc(datacenter).node(0)
    }

    fn open(&self, path: &str) {
        self.browser.open(&format!("http://{}/ui/{path}", self.federation.dc(0).node(1).http())).unwrap();
    }

    fn sees(&self, selector: &str, text: &str) -> String {
        self.browser.wait_for_text(selector, text).unwrap()
    }

    fn log_in(&self, secret: &str) {
        self.browser.develop("Network.clearBrowserCookies", &json!({})).unwrap();
        self.open("login");
        self.browser.fill("token", &format!("{secret}\u{e007}")).unwrap();
        self.sees("main", "in dc1");
    }

    /// Opens a page until it has a text. A search skips a datacenter that is slow, which it can be on a busy machine.
    fn finds(&self, path: &str, selector: &str, expected: &str) {
        let found = eventually(&format!("{selector} of {path} has {expected:?}"), LIMIT, || {
            self.open(path);
            Ok(self.browser.text(selector)?.contains(expected))
        });
        assert!(found.is_ok(), "{found:?}: {}", self.browser.text("main").unwrap());
    }
}

/// Registers instances on the node `host-NUMBER`.
fn register(server: &TestNode, number: u16, services: &[Value]) {
    let node = format!("host-{number}");
    let mut operations =
        vec![json!({"Node": {"Verb": "set", "Node": {"Node": node, "Address": format!("10.9.0.{number}")}}})];
    operations.extend(services.iter().map(|it| json!({"Service": {"Verb": "set", "Node": node, "Service": it}})));
    server.put("/v1/txn", &json!(operations)).unwrap();
}

/// Returns an instance whose ID, tag, address and port no other has.
fn instance(service: &str, number: u16) -> Value {
    json!({"ID": format!("{service}-{number}"), "Service": service, "Tags": [format!("shard-{number}")],
        "Address": format!("fd00::{number}"), "Port": 20_000 + number})
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn one_of_500_instances_is_found_in_any_datacenter() {
    let sites = TwoSites::start();
    // The lowest numbers are on the last node, so that the catalog lists `web-1` after `web-100`.
    for (datacenter, first) in [(0, 0), (1, 500)] {
        for host in 0..10 {
            let numbers = (0..50).map(|number| first + (9 - host) * 50 + number);
            register(
                sites.server(datacenter),
                host,
                &numbers.map(|number| instance("web", number)).collect::<Vec<_>>(),
            );
        }
    }
    sites.log_in(MANAGEMENT);

    for (number, datacenter) in [(317, "dc1"), (817, "dc2")] {
        let port = 20_000 + number;
        let address = format!("fd00::{number}");
        let endpoint = format!("[{address}]:{port}");
        for term in [format!("web-{number}"), format!("shard-{number}"), address, endpoint, port.to_string()] {
            sites.finds(&format!("dc1/search?q={term}"), FIRST_ROW, &format!("web-{number} "));
            sites.sees(".heading", &format!("500 instances, all passing in {datacenter}"));
        }
    }
    sites.finds("dc1/search?q=web-1", ".results tbody tr:first-child", "web-1 dc1");
    sites.browser.click("web-1").unwrap();
    sites.sees(".instances [aria-current]", "web-1 shard-1 host-9");

    // The filter applies while the user types, and the list goes on following the catalog.
    sites.browser.fill("filter", "host-3").unwrap();
    sites.sees(".panel h2", "50 of 500 instances");
    register(sites.server(0), 3, &[instance("web", 1000)]);
    sites.sees(".panel h2", "51 of 501 instances");
    sites.sees(".pages", "1 to 50 of 51");
    sites.browser.click("Next").unwrap();
    sites.sees(".pages", "51 to 51 of 51");
    assert_eq!(sites.browser.text(".instances .name").unwrap(), "web-349 shard-349");

    // The way back from maintenance, and the link on a node's page, lead to the instance too.
    sites.browser.click("Start maintenance of web-349 on host-3").unwrap();
    sites.browser.click("Cancel").unwrap();
    sites.sees(FIRST_ROW, "web-349 ");
    sites.open("dc2/nodes/host-0");
    sites.browser.fill("filter", "20999").unwrap();
    sites.sees(".panel h2", "1 of 50 instances");
    sites.browser.click("web-999").unwrap();
    sites.sees(".instances [aria-current]", "web-999 shard-999 host-0");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn hidden_nodes_and_instances_are_not_reported_as_absent() {
    let sites = TwoSites::start();
    for datacenter in [0, 1] {
        for host in [1, 2] {
            register(sites.server(datacenter), host, &[instance("web", host), instance("db", host)]);
        }
    }
    let log_in_with = |name: &str, node_rule: &str| {
        let rules = format!(r#"service "web" {{ policy = "write" }} {node_rule}"#);
        sites.log_in(&sites.server(0).token(name, &rules).unwrap());
    };

    for (name, node_rule) in [("other-node", r#"node "elsewhere" { policy = "read" }"#), ("no-node", "")] {
        log_in_with(name, node_rule);
        for datacenter in ["dc1", "dc2"] {
            let page = format!("{datacenter}/services/web");
            sites.finds(&page, "h1", "Your token cannot see the instances of web");
            sites.sees(".empty", "node:read");
            sites.finds(&format!("{datacenter}/nodes"), ".empty", "node:read");
            sites.finds(&format!("{datacenter}/nodes/host-1"), ".empty", "node:read");
            sites.finds(&format!("{datacenter}/services"), ".notice", "node:read");
            sites.finds(&format!("{datacenter}/search?q=web-1"), ".notice", "node:read");
        }
    }

    log_in_with("one-node", r#"node "host-1" { policy = "read" }"#);
    for datacenter in ["dc1", "dc2"] {
        sites.finds(&format!("{datacenter}/services/web"), ".heading", "1 of 1 visible instance passing");
        sites.sees(".notice", "Some instances are hidden from your token. It needs node:read");
        sites.finds(&format!("{datacenter}/nodes"), ".heading", "1 visible node");
        sites.finds(&format!("{datacenter}/nodes/host-1"), ".heading", "1 visible instance");
        sites.sees(".notice", "Some instances are hidden from your token. It needs service:read");
    }
    sites.finds("dc1/maintenance?node=host-1&id=db-1&service=db", "h1", "Access denied");

    log_in_with("all-nodes", r#"node_prefix "" { policy = "read" }"#);
    for datacenter in ["dc1", "dc2"] {
        sites.finds(&format!("{datacenter}/services/web"), ".heading", "2 instances, all passing");
        assert!(!sites.browser.text("main").unwrap().contains("hidden"));
    }
}
