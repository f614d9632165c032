//! ACL enforcement by agents: a default-deny server and client agent, with real tokens.

use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::{ClusterSettings, DnsProbe, Request, Response, TestCluster, eventually};

use crate::LIMIT;

const MANAGEMENT: &str = "11111111-aaaa-4000-8000-000000000001";
const RECOVERY: &str = "22222222-aaaa-4000-8000-000000000002";
const UNKNOWN: &str = "33333333-aaaa-4000-8000-000000000003";

/// Time limit for an agent's decision, regardless of which nodes are down.
const DECISION_TIME_MAX: Duration = Duration::from_secs(3);

struct Datacenter {
    cluster: TestCluster,
    server: usize,
    client: usize,
}

impl Datacenter {
    /// All requests are allowed until the agents have formed one datacenter.
    fn start() -> Self {
        let tokens = json!({"initial_management": MANAGEMENT, "default": MANAGEMENT, "agent_recovery": RECOVERY});
        let acl = json!({
            "enabled": true, "default_policy": "deny", "token_ttl": "1s",
            "tokens": tokens,
        });
        let configuration = json!({"acl": acl});
        let settings = ClusterSettings { servers: 1, clients: 1, configuration, ..ClusterSettings::default() };
        let cluster = TestCluster::start_with(settings).unwrap();
        let server = cluster.servers().start;
        let client = cluster.clients().start;
        Self { cluster, server, client }
    }

    fn send_request(&self, node: usize, method: &str, target: &str, token: &str, body: &Value) -> Response {
        let request = Request::new(method, target).header("X-Consul-Token", token);
        let request = if body.is_null() { request } else { request.body(body.to_string()) };
        request.send(self.cluster.http(node)).unwrap()
    }

    fn get(&self, node: usize, target: &str, token: &str) -> Response {
        self.send_request(node, "GET", target, token, &Value::Null)
    }

    /// A write that has to succeed.
    fn put(&self, node: usize, target: &str, token: &str, body: &Value) -> Response {
        let response = self.send_request(node, "PUT", target, token, body);
        assert_eq!(response.status, 200, "{target}: {}", response.text());
        response
    }

    /// A new token with these rules.
    fn token(&self, name: &str, rules: &str) -> String {
        self.put(self.server, "/v1/acl/policy", MANAGEMENT, &json!({"Name": name, "Rules": rules}));
        let created = self.put(self.server, "/v1/acl/token", MANAGEMENT, &json!({"Policies": [{"Name": name}]}));
        created.json().unwrap()["SecretID"].as_str().unwrap().to_owned()
    }

    fn set_agent_token(&self, node: usize, name: &str, secret: &str) {
        self.put(node, &format!("/v1/agent/token/{name}"), MANAGEMENT, &json!({"Token": secret}));
    }

    /// Waits until DNS on a node returns this result for `web`.
    fn wait_for_dns(&self, node: usize, expected: (ResponseCode, usize)) {
        let probe = DnsProbe::new(self.cluster.node(node).dns());
        let mut last = None;
        let waited = eventually("DNS follows its token", LIMIT, || {
            let response = probe.query("web.service.consul", RecordType::SRV)?;
            last = Some((response.metadata.response_code, response.answers.len()));
            Ok(last == Some(expected))
        });
        assert!(waited.is_ok(), "node {node}: {last:?} instead of {expected:?}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn agents_enforce_acls_on_services_and_dns() {
    let dc = Datacenter::start();
    let own = "node_prefix \"\" { policy = \"read\" } ";
    let web = dc.token("web", &format!("{own} service \"web\" {{ policy = \"write\" }}"));
    let db = dc.token("db", &format!("{own} service \"db\" {{ policy = \"write\" }}"));
    let reader = dc.token("dns", &format!("{own} service_prefix \"\" {{ policy = \"read\" }}"));
    for node in [dc.server, dc.client] {
        // Without a default token, anonymous requests are denied.
        dc.set_agent_token(node, "agent", MANAGEMENT);
        dc.set_agent_token(node, "default", "");
        let anonymous = Request::new("GET", "/v1/agent/self").send(dc.cluster.http(node)).unwrap();
        assert_eq!(anonymous.status, 403, "{}", anonymous.text());
        assert!(anonymous.text().contains("'agent:read'"), "{}", anonymous.text());
        assert_eq!(dc.get(node, "/v1/agent/self", UNKNOWN).text(), "ACL not found");

        let id = format!("x{node}");
        dc.put(node, "/v1/agent/service/register", &web, &json!({"ID": id, "Name": "web", "Port": 80}));
        // A token for one service can neither replace another service nor learn its name.
        let taken = json!({"ID": id, "Name": "db"});
        let refused = dc.send_request(node, "PUT", "/v1/agent/service/register", &db, &taken);
        assert_eq!(refused.status, 403, "{}", refused.text());
        assert!(refused.text().contains(&format!("'service:write' on \"{id}\"")), "{}", refused.text());
        assert_eq!(dc.get(node, "/v1/agent/services", &db).text(), "{}");
        assert_eq!(dc.get(node, "/v1/agent/services", &web).json().unwrap()[&id]["Service"], "web");
    }
    eventually("both services are synced with their registration tokens", LIMIT, || {
        let found = dc.get(dc.server, "/v1/catalog/service/web", &web).json()?;
        Ok(found.as_array().is_some_and(|found| found.len() == 2))
    })
    .unwrap();
    for node in [dc.server, dc.client] {
        dc.wait_for_dns(node, (ResponseCode::ServFail, 0));
        dc.set_agent_token(node, "dns", &reader);
        dc.wait_for_dns(node, (ResponseCode::NoError, 2));
        dc.set_agent_token(node, "dns", UNKNOWN);
        dc.wait_for_dns(node, (ResponseCode::ServFail, 0));
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
fn agent_authorizes_cached_and_recovery_tokens_without_servers() {
    let mut dc = Datacenter::start();
    let server = dc.server;
    let client = dc.client;
    let web = dc.token("web", "service \"web\" { policy = \"write\" }");
    dc.put(client, "/v1/agent/service/register", &web, &json!({"Name": "web"}));

    let file = dc.cluster.node(client).data_dir().join("acl-tokens.json");
    dc.set_agent_token(client, "default", "");
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    dc.cluster.kill(server).unwrap();
    let started = Instant::now();
    let own = dc.get(client, "/v1/agent/self", RECOVERY);
    assert_eq!((own.status, started.elapsed() < DECISION_TIME_MAX), (200, true), "{}", own.text());
    for secret in [MANAGEMENT, RECOVERY, web.as_str()] {
        assert!(!own.text().contains(secret) && !dc.cluster.node(client).log().contains(secret));
    }

    // The cached token is older than `token_ttl` by now, and still applies.
    std::thread::sleep(Duration::from_secs(1));
    for (token, target, status) in [
        (web.as_str(), "/v1/agent/service/web", 200),
        (UNKNOWN, "/v1/agent/service/web", 403),
        (RECOVERY, "/v1/agent/service/web", 403),
    ] {
        let started = Instant::now();
        let response = dc.get(client, target, token);
        assert_eq!(response.status, status, "{}", response.text());
        assert!(started.elapsed() < DECISION_TIME_MAX, "{:?}", started.elapsed());
    }
}
