//! An operator's tasks from start to finish, on a client agent of a federation with TLS and default-deny ACLs. The tasks
//! share one federation, because starting it takes most of the time.

use std::net::Ipv4Addr;

use serde_json::{Value, json};
use tribune_integration::{
    Backend, Browser, Federation, FederationSettings, Member, Request, Response, TestNode, eventually,
};

use super::{HAS_FILLED_DOT, assert_readable};
use crate::LIMIT;

const MANAGEMENT: &str = "11111111-eeee-4000-8000-000000000001";
/// The client agents of `dc1`: the one that serves the UI, and the one that runs `web-1`.
const UI_HOST: usize = 3;
const WEB_HOST: usize = 4;
const KEY: &str = "config/web/pool.json";

struct Console {
    federation: Federation,
    browser: Browser,
    /// The secrets of two operators.
    maria: String,
    deploy: String,
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn an_operator_handles_an_incident_in_the_browser() {
    let tokens = json!({"initial_management": MANAGEMENT, "agent": MANAGEMENT, "replication": MANAGEMENT});
    let acl = json!({"enabled": true, "default_policy": "deny", "token_ttl": "1s", "tokens": tokens});
    let configuration = json!({"primary_datacenter": "dc1", "acl": acl, "ui_config": {"enabled": true},
        "performance": {"raft_multiplier": 2}});
    let members = vec![Member::new("dc1", 3, 2), Member::new("dc2", 1, 0)];
    let dir = tempfile::tempdir().unwrap();
    let browser = Browser::start(dir.path()).unwrap();
    let with_default = json!({"acl": {"tokens": {"default": MANAGEMENT}}});
    let mut settings = FederationSettings { configuration, ..FederationSettings::linked(members) };
    tribune_integration::merge_json(&mut settings.configuration, &with_default);

    let federation = Federation::start_with(settings).unwrap();
    let mut console = Console { federation, browser, maria: String::new(), deploy: String::new() };
    console.browser.set_viewport(1600, false).unwrap();
    console.prepare();
    let mut backend = Backend::start("web", Ipv4Addr::LOCALHOST).unwrap();
    console.deploy_web(&backend);
    console.log_in(&console.maria);
    console.change_a_key_just_before_a_failure(&mut backend);
    console.find_where_the_service_is_healthy();
    console.find_and_revert_the_change();
    backend.revive().unwrap();
    console.drain_an_instance_on_another_host();

    let viewer = console.create_a_token();
    console.check_the_audit_trail(&viewer);
    console.check_the_layout();
    console.use_the_token(&viewer);
    console.lose_a_datacenter();
}

impl Console {
    fn node(&self, number: usize) -> &TestNode {
        self.federation.dc(0).node(number)
    }

    fn send(&self, token: &str, method: &str, target: &str, body: &str) -> Response {
        Request::new(method, target).header("X-Consul-Token", token).body(body).send(self.node(UI_HOST).http()).unwrap()
    }

    fn put(&self, token: &str, target: &str, body: &Value) -> Value {
        let response = self.send(token, "PUT", target, &body.to_string());
        assert_eq!(response.status, 200, "{target}: {}", response.text());
        response.json().unwrap_or_default()
    }

    fn address(&self, path: &str) -> String {
        format!("http://{}/ui/{path}", self.node(UI_HOST).http())
    }

    fn open(&self, path: &str) {
        self.browser.open(&self.address(path)).unwrap();
    }

    fn click(&self, label: &str) {
        self.browser.click(label).unwrap();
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

    fn prepare(&mut self) {
        let create = |description: &str| {
            let token = json!({"Description": description, "Policies": [{"Name": "global-management"}]});
            self.put(MANAGEMENT, "/v1/acl/token", &token)["SecretID"].as_str().unwrap().to_owned()
        };
        (self.maria, self.deploy) = (create("Maria"), create("deploy pipeline"));

        let group = json!({"Kind": "sameness-group", "Name": "all", "DefaultForFailover": true, "IncludeLocal": true,
            "Members": [{"Peer": "dc2"}]});
        self.put(MANAGEMENT, "/v1/config", &group);
        for (id, service) in [("web-8", "web"), ("web-9", "web"), ("payroll-1", "payroll")] {
            let instance = json!({"Node": "far", "Address": "10.2.0.1", "Service": {"ID": id, "Service": service}});
            self.put(MANAGEMENT, "/v1/catalog/register?dc=dc2", &instance);
        }
        eventually("dc2 has replicated the tokens", LIMIT, || {
            Ok(self.send(&self.deploy, "GET", "/v1/acl/token/self?dc=dc2", "").status == 200)
        })
        .unwrap();
    }

    fn deploy_web(&self, backend: &Backend) {
        let check = json!({"HTTP": format!("http://{}/", backend.address()), "Interval": "200ms", "Timeout": "30s"});
        let instance = json!({"ID": "web-1", "Name": "web", "Meta": {"build": "4711"}, "Check": check});
        assert_eq!(self.node(WEB_HOST).put("/v1/agent/service/register", &instance).unwrap().status, 200);
        self.put(&self.maria, &format!("/v1/kv/{KEY}?flags=7"), &json!({"size": 40}));
    }

    fn change_a_key_just_before_a_failure(&self, backend: &mut Backend) {
        self.open("dc1/services/web");
        self.sees(".heading", "1 instance, all passing");
        // The address in the audit trail is that of the connection, whatever the client claims.
        let write = Request::new("PUT", &format!("/v1/kv/{KEY}?flags=7")).header("X-Forwarded-For", "203.0.113.9");
        let write = write.header("X-Consul-Token", &self.deploy).body(r#"{"size":4}"#);
        assert_eq!(write.send(self.node(WEB_HOST).http()).unwrap().text(), "true");
        backend.kill();
        self.sees(".heading .cause", "1× connection refused GET http://");
    }

    fn find_where_the_service_is_healthy(&self) {
        self.click("All services");
        self.sees(".matrix tbody tr:first-child", "web 0/1 2/2");
        self.sees("aside", "web is down in dc1 Healthy in dc2");
        self.click("web");
        self.sees(".heading", "Down: 0 of 1 passing in dc1 · 2 healthy in dc2");
        self.sees("aside", "DNS fails over to dc2");
        self.click("2 healthy in dc2");
        self.sees(".instances", "web-9");
        self.click("Servers");

        let servers = self.sees(".list", &self.federation.dc(1).name(0));
        assert!(!servers.contains(&self.federation.dc(0).name(0)), "{servers}");
        self.click("Datacenter dc2");
        self.click("dc1");
        self.sees(".list", &self.federation.dc(0).name(0));

        // A search skips a datacenter that is slow to respond, which it can be on a busy machine.
        eventually("the search finds a remote service", LIMIT, || {
            self.browser.fill("q", "payroll\u{e007}")?;
            Ok(self.browser.text(".heading")?.contains("in dc2"))
        })
        .unwrap();
        self.sees(".heading", "payroll 1 instance, all passing in dc2");
    }

    fn find_and_revert_the_change(&self) {
        self.open("dc1/services/web");
        let states = self.browser.run("return document.querySelector('.states').ariaLabel").unwrap();
        assert!(
            states.as_str().is_some_and(|it| it.starts_with("critical from") && it.contains("passing from")),
            "{states}"
        );

        let text = self.sees("main", "Changes before the failure at");
        let suspect = format!("Key {KEY} was changed Diff by \"deploy pipeline\" from 127.");
        assert!(
            text.contains(&suspect) && text.contains(&format!("via {}", self.federation.dc(0).name(WEB_HOST))),
            "{text}"
        );

        self.click(KEY);
        self.sees(".revisions li:first-child", r#"Restore earlier value − {"size":40} + {"size":4}"#);
        self.click("Restore earlier value");
        self.click("Save");
        self.sees(".revisions li:first-child", "by \"Maria\"");

        let entry = self.send(MANAGEMENT, "GET", &format!("/v1/kv/{KEY}"), "").json().unwrap();
        assert_eq!((&entry[0]["Value"], &entry[0]["Flags"]), (&json!("eyJzaXplIjo0MH0="), &json!(7)));
        self.put(&self.deploy, &format!("/v1/kv/{KEY}"), &json!({"size": 41}));
        self.sees(".value", "41");
        self.click("Edit");
        self.browser.fill("value", r#"{"size": 42,}"#).unwrap();
        self.click("Review changes");
        self.sees(".notice", "not valid JSON");
    }

    fn drain_an_instance_on_another_host(&self) {
        let status_on_host =
            || self.node(WEB_HOST).get("/v1/agent/health/service/id/web-1?format=text").map(|it| it.text());
        let target = format!("web-1 on {}", self.federation.dc(0).name(WEB_HOST));
        self.open("dc1/services/web");
        self.sees(".heading", "all passing");
        self.click(&format!("Start maintenance of {target}"));
        self.sees(".notice", "No healthy instance would be left of web");
        self.browser.fill("reason", "kernel upgrade\u{e007}").unwrap();
        eventually("the host is drained", LIMIT, || Ok(status_on_host()? == "maintenance")).unwrap();

        self.open("dc1");
        self.sees("h1", "No service is failing");
        self.sees("aside", "web-1 entered maintenance: kernel upgrade by \"Maria\"");
        self.open("dc1/services/web");
        self.click(&format!("End maintenance of {target}"));
        self.click("End maintenance");
        eventually("the host serves again", LIMIT, || Ok(status_on_host()? == "passing")).unwrap();
    }

    /// Creates a policy, a role with that policy, and a token with that role. Returns the secret.
    fn create_a_token(&self) -> String {
        self.open("dc1/access/policies");
        self.click("Create policy");
        self.browser.fill("name", "web-viewer").unwrap();
        let rules = r#"node_prefix "" { policy = "read" } key_prefix "config/" { policy = "read" } service "web" { policy = "read" }"#;
        self.browser.fill("rules", &format!(r#"{rules} servce "db" {{ policy = "read" }}"#)).unwrap();
        self.click("Review changes");
        self.sees(".notice", r#"did you mean "service"?"#);
        self.click("Continue editing");
        self.browser.fill("rules", rules).unwrap();
        self.click("Review changes");
        eventually("the warning is gone", LIMIT, || Ok(self.browser.text(".notice").is_ok_and(|it| it.is_empty())))
            .unwrap();

        self.click("Save");
        self.sees("main", "No token links to it");
        self.open("dc1/access/roles");
        self.click("Create role");
        self.click("web-viewer");
        self.browser.fill("name", "viewers\u{e007}").unwrap();
        self.sees("main", "policy web-viewer");
        self.open("dc1/access");
        self.click("Create token");
        self.click("viewers");
        self.browser.fill("description", "Wallboard\u{e007}").unwrap();

        let secret = self.sees("#secret code", "-");
        self.click("Done");
        self.sees("main", "role viewers");
        assert!(!self.html().contains(&secret));
        secret
    }

    fn html(&self) -> String {
        self.browser.run("return document.documentElement.outerHTML").unwrap().as_str().unwrap().to_owned()
    }

    fn check_the_audit_trail(&self, viewer: &str) {
        self.open("dc1/history");
        self.click("Audit trail");
        self.sees(".changes", "Token Wallboard was created Diff by \"Maria\" from 127.");
        let secrets = [MANAGEMENT, &self.maria, &self.deploy, viewer];
        let mut copies = vec![self.html().into_bytes()];
        let nodes = self.federation.dcs().iter().flat_map(|dc| dc.servers().map(|server| dc.node(server)));
        for node in nodes {
            let has_token = || Ok(node.get("/v1/tribune/history?kind=acl&reverse")?.text().contains("Wallboard"));
            eventually("every server has recorded the token", LIMIT, has_token).unwrap();
            let files = std::fs::read_dir(node.data_dir().join("raft/history")).unwrap();
            copies.push(files.flat_map(|file| std::fs::read(file.unwrap().path()).unwrap()).collect());
        }

        for copy in copies.iter().map(|bytes| String::from_utf8_lossy(bytes)) {
            assert!(copy.contains("Wallboard") && !secrets.iter().any(|secret| copy.contains(secret)));
        }
    }

    fn check_the_layout(&self) {
        let pages = ["", "/federation", "/datacenters", "/services/web", "/history", "/access", "/access/tokens/new"];
        assert_readable(&self.browser, pages.map(|page| self.address(&format!("dc1{page}"))));
    }

    fn use_the_token(&self, viewer: &str) {
        assert_eq!(self.send(viewer, "GET", &format!("/v1/kv/{KEY}"), "").status, 200);
        self.log_in(viewer);
        self.open("dc1/federation");
        self.sees(".matrix", "web 1/1 2/2");
        let host = format!("dc1/nodes/{}", self.federation.dc(0).name(WEB_HOST));
        let key = format!("dc1/kv/{KEY}");
        let pages = ["dc1/federation", "dc2", "dc2/services", "dc2/services/web", "dc2/nodes/far", "dc2/history"];
        for page in
            pages.into_iter().chain(["dc1/search?q=r", "dc1/history", "dc1/access", "dc1/kv/config/", &key, &host])
        {
            self.open(page);
            // The offer to send the token to dc2 is the only form for a viewer, and changes no data.
            let html = self.html().replace(r#"method="post" action="/ui/dc2/send-token""#, "");
            for hidden in ["payroll", "Maria", "deploy pipeline", r#"method="post""#, "/maintenance", "?edit", "/new"] {
                assert!(!html.contains(hidden), "{page} shows {hidden}");
            }
        }

        for page in
            ["dc2/maintenance?node=far", "dc1/access/tokens/new", &format!("{key}?edit"), "dc1/history?author=any"]
        {
            self.open(page);
            self.sees("h1", "Access denied");
        }
    }

    fn lose_a_datacenter(&self) {
        self.open("dc2/services");
        self.sees(".list", "web");
        self.federation.dc(1).pause(0).unwrap();
        self.open("dc1/federation");
        self.sees(".totals", "Datacenters reachable 1of 2");
        self.sees(".matrix td.unknown", "2/2");
        self.sees("aside", "Datacenter dc2 has been unreachable for");
        self.open("dc2");
        self.sees(".notice", "Showing cached data from");
        self.sees(".notice.outage", "with a token that has operator:read");
        for page in ["dc2/services", "dc2/services/web"] {
            self.open(page);
            let text = self.sees(".notice", "dc2 has been unreachable for");
            assert!(text.contains("Showing cached data from"), "{page}: {}", self.browser.text("main").unwrap());
        }
        self.sees(".heading", "Health unknown. Last known: 2 of 2 passing in dc2");
        assert_eq!(self.browser.run(HAS_FILLED_DOT).unwrap(), false);
        let lookup = "/v1/health/service/web?passing&dc=dc2&stale";
        self.sees("aside", lookup);
        eventually("the suggested request works", LIMIT, || {
            Ok(self.send(MANAGEMENT, "GET", lookup, "").text().contains("web-9"))
        })
        .unwrap();

        self.federation.dc(1).resume(0).unwrap();
        eventually("the page recovers", LIMIT, || Ok(!self.browser.text("main")?.contains("has been unreachable")))
            .unwrap();
    }
}
