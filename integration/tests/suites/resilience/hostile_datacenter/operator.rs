//! An operator at the hub who uses the routes, UI pages, DNS forms and commands, and notes every unsafe response.
//!
//! Routes and commands come from the reference pages, and UI pages from links, so new ones are covered.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use hickory_proto::rr::RecordType;
use regex::Regex;
use serde_json::json;
use tribune_integration::{DnsProbe, Program, Request, Response, TestNode};

use super::proxy::MARKUP;
use super::{LOCAL, MANAGEMENT};

/// Commands that start, stop or reconfigure the local agent, or stream its log.
const SKIPPED_COMMANDS: [&str; 8] = ["agent", "init", "demo", "leave", "monitor", "debug", "takeover", "acl setup"];

pub(super) struct HubOperator<'a> {
    agent: &'a TestNode,
    cookie: String,
    pub(super) violations: BTreeSet<String>,
}

impl<'a> HubOperator<'a> {
    /// Logs in to the agent's UI with the management token.
    pub(super) fn log_in(agent: &'a TestNode) -> Self {
        let page = agent.get("/ui/login").unwrap().text();
        let form_token = page.split_once("name=\"form_token\" value=\"").unwrap().1.split('"').next().unwrap();
        let login = Request::new("POST", "/ui/login").body(format!("form_token={form_token}&token={MANAGEMENT}"));
        let response = login.send(agent.http()).unwrap();
        let cookie = response.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
        Self { agent, cookie, violations: BTreeSet::new() }
    }

    /// Sends every route to `edge`, with secrets in every place where a client can put one.
    pub(super) fn use_routes(&mut self) {
        let reference = reference("routes.md");
        let row = Regex::new(r"(?m)^\| ([A-Z, ]+) \| `(/[^`]*)`").unwrap();
        let parameter = Regex::new(r"\{\w+\}").unwrap();
        assert!(row.find_iter(&reference).count() > 100);
        for route in row.captures_iter(&reference) {
            let value = if route[2].starts_with("/v1/acl/") { MANAGEMENT } else { "billing" };
            let path = parameter.replace_all(&route[2], value);
            for method in route[1].split(", ") {
                // These ignore `?dc`, and either change the agent or never end.
                let is_endless = path.ends_with("/monitor") || path.ends_with("/stream");
                if path.starts_with("/v1/agent/") && (method != "GET" || is_endless) {
                    continue;
                }
                let request = |query: &str| Request::new(method, &format!("{path}?{query}"));
                let body = json!({"Token": MANAGEMENT, "BearerToken": LOCAL}).to_string();
                self.send(request("dc=edge").header("X-Consul-Token", MANAGEMENT).body(body));
                self.send(request(&format!("dc=edge&token={MANAGEMENT}")));
                if method == "GET" {
                    self.send(request("dc=edge&cached").header("Authorization", &format!("Bearer {LOCAL}")));
                    self.send(request("").header("X-Consul-Token", MANAGEMENT));
                }
            }
        }
        self.send(Request::new("GET", "/v1/query/named/execute"));
        self.send(Request::new("GET", "/v1/query/any/execute?dc=edge"));
    }

    /// Follows the links of the hub's UI, and returns each page together with the same page about `edge`.
    pub(super) fn find_pages(&mut self) -> BTreeSet<String> {
        let link = Regex::new(r##"href="(/ui/hub[^"?#]*)"##).unwrap();
        let mut pages = BTreeSet::new();
        let mut pending =
            ["/ui/", "/ui/hub", "/ui/hub/services/billing", "/ui/hub/search?q=bill"].map(String::from).to_vec();
        while let Some(page) = pending.pop() {
            if pages.insert(page.clone()) {
                let text = self.send(Request::new("GET", &page)).text();
                pending.extend(link.captures_iter(&text).map(|found| found[1].to_owned()));
                pages.insert(page.replace("hub", "edge"));
            }
        }
        assert!(pages.len() > 30, "{pages:?}");
        pages
    }

    /// Looks up every form of name. A new `name` bypasses the caches.
    pub(super) fn use_dns(&self, name: &str) {
        let probe = DnsProbe::new(self.agent.dns());
        let forms = ["@.service", "v1.@.service", "_@._tcp", "@.service.http.port", "@.node", "@.query", "named.query"];
        std::thread::scope(|scope| {
            for form in forms {
                for suffix in ["", ".edge", ".edge.dc", ".edge.peer", ".all.sg", "._all"] {
                    let question = format!("{}{suffix}.consul.", form.replace('@', name));
                    scope.spawn(move || probe.query(&question, RecordType::SRV).unwrap());
                }
            }
        });
    }

    /// Runs every command, against `edge` if it takes a datacenter.
    pub(super) fn use_commands(&self) {
        let entry = json!({"Kind": "sameness-group", "Name": "other", "Meta": {"secret": LOCAL}});
        fs::write(self.agent.dir().join("secret.json"), entry.to_string()).unwrap();
        let reference = reference("commands.md");
        let usage = Regex::new(r"(?m)^tribune ([a-z -]+) \[OPTIONS\]").unwrap();
        assert!(usage.find_iter(&reference).count() > 80);
        for section in reference.split("\n##") {
            let Some(found) = usage.captures(section) else { continue };
            let command = &found[1];
            if !SKIPPED_COMMANDS.iter().any(|skipped| command.starts_with(skipped)) {
                let datacenter = if section.contains("`-datacenter`") { "-datacenter=edge" } else { "" };
                self.run(&format!("{command} {datacenter} {}", arguments_of(command)));
            }
        }
    }

    /// Runs a command, which may fail, and returns what it prints. One that keeps retrying is stopped.
    pub(super) fn run(&self, line: &str) -> String {
        let output = Command::new("timeout")
            .args(["-s", "KILL", "5"])
            .arg(Program::under_test().path().unwrap())
            .args(line.split_whitespace())
            .env("CONSUL_HTTP_ADDR", self.agent.http().to_string())
            .env("CONSUL_HTTP_TOKEN", MANAGEMENT)
            .current_dir(self.agent.dir())
            .output()
            .unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        println!("tribune {line}: {} {}", output.status, error.lines().next().unwrap_or_default());
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Sends a request with the UI's cookie, and checks that `edge` controls nothing that a client would act on.
    pub(super) fn send(&mut self, request: Request) -> Response {
        let subject = format!("{} {}", request.method, request.target);
        let request = request.header("Cookie", &format!("{}; other={LOCAL}", self.cookie));
        let response = request.send(self.agent.http()).unwrap_or_else(|error| panic!("{subject}: {error:#}"));
        for (name, _) in response.headers.iter().filter(|(_, value)| value.contains("hostile")) {
            self.violations.insert(format!("{subject}: the response has the header {name} from edge"));
        }
        let has = |name: &str, part: &str| response.header(name).is_some_and(|value| value.contains(part));
        let is_inert = !has("content-type", "html")
            && has("x-content-type-options", "nosniff")
            && (has("content-security-policy", "sandbox") || response.text() != MARKUP);
        if response.text().contains(MARKUP) && !is_inert {
            self.violations.insert(format!("{subject}: a browser may run markup from edge: {:?}", response.headers));
        }
        response
    }
}

fn reference(page: &str) -> String {
    fs::read_to_string(crate::repository().join("docs/reference").join(page)).unwrap()
}

/// Returns the arguments that a command needs to send a request.
fn arguments_of(command: &str) -> &'static str {
    match command.split(' ').collect::<Vec<_>>()[..] {
        ["config", "list"] => "-kind=sameness-group",
        [.., "list"] => "",
        ["acl", "auth-method", "create"] => "-name=billing -type=jwt -config=@secret.json",
        ["acl", "binding-rule", "create"] => "-method=billing -bind-type=service -bind-name=billing",
        ["acl", "token", "create"] => "-service-identity=billing",
        ["acl", "role", "create"] => "-name=billing -service-identity=billing",
        ["acl", "token" | "binding-rule", _] | ["acl", "role", "update"] | [.., "remove-peer"] => {
            "-id=11111111-0000-4000-8000-000000000000"
        }
        ["acl", "auth-method" | "policy" | "role" | "templated-policy", _] | ["event"] => "-name=billing",
        ["acl", "why"] => "service:read billing",
        ["config", "write"] | ["snapshot", "restore"] => "secret.json",
        ["config", _] => "-kind=sameness-group -name=other",
        ["history", "purge"] => "-key=billing",
        ["keyring"] => "-list",
        ["services", "register"] => "-name=other",
        ["services", "deregister"] => "-id=other",
        ["kv", "put"] => "billing @secret.json",
        ["kv", "import"] => r#"[{"key":"billing","value":""}]"#,
        ["lock"] => "billing true",
        ["login"] => "-method=billing -bearer-token-file=secret.json -token-sink-file=sink",
        ["rtt"] => "-wan billing.edge",
        ["watch"] => "-type=service -service=billing",
        ["federation" | "kv" | "snapshot", _] | ["force-leave" | "health"] => "billing",
        _ => "",
    }
}
