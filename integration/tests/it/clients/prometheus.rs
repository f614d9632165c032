//! Prometheus discovering its targets through the HTTP API.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tribune_integration::{Client, NodeSettings, Request, TestNode, eventually, free_port};

use super::Web;
use crate::LIMIT;

#[test]
#[ignore = "needs a client; run .ci/run"]
fn prometheus_discovers_three_targets_with_tags_and_metadata() {
    let Some(program) = find_prometheus() else { return };
    let web = Web::start();
    let prometheus = Prometheus::start(&program, &web.node, "services: [web]");
    let targets = prometheus.wait_for_targets("Prometheus scrapes all three", |targets| {
        targets.len() == 3 && targets.iter().all(|target| target["health"] == "up")
    });
    for backend in &web.backends {
        let address = backend.address().to_string();
        let found = targets.iter().find(|target| target["labels"]["instance"] == address.as_str());
        check(&found.expect("a target for every backend")["discoveredLabels"], backend.name());
    }
}

#[test]
#[ignore = "needs a client; run .ci/run"]
fn prometheus_finds_the_services_that_its_token_may_read() {
    let Some(program) = find_prometheus() else { return };
    let node = TestNode::start_with(NodeSettings::with_access_control()).unwrap();
    for (port, name) in (1..).zip(["db", "web"]) {
        let registration = json!({"Name": name, "Address": "127.0.0.1", "Port": port});
        node.put("/v1/agent/service/register", &registration).unwrap();
    }
    let rules =
        r#"agent_prefix "" { policy = "read" } node_prefix "" { policy = "read" } service "web" { policy = "read" }"#;
    let token = node.token("prometheus", rules).unwrap();
    let prometheus = Prometheus::start(&program, &node, &format!("token: {token}"));
    let targets = prometheus.wait_for_targets("Prometheus finds a service", |targets| !targets.is_empty());
    let services: Vec<_> = targets.iter().map(|target| &target["discoveredLabels"]["__meta_consul_service"]).collect();
    assert_eq!(services, ["web"]);
}

/// A Prometheus that discovers its targets through a node.
struct Prometheus {
    _program: Client,
    port: u16,
    log: PathBuf,
}

impl Prometheus {
    /// Starts it with one more line for its discovery.
    fn start(program: &Path, node: &TestNode, discovery: &str) -> Self {
        let dir = node.dir();
        let port = free_port().unwrap();
        let configuration = dir.join("prometheus.yml");
        fs::write(&configuration, text(node.http().port(), discovery)).unwrap();
        let arguments = [
            format!("--config.file={}", configuration.display()),
            format!("--storage.tsdb.path={}", dir.join("prometheus").display()),
            format!("--web.listen-address=127.0.0.1:{port}"),
        ];
        let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
        let log = dir.join("prometheus.log");
        Self { _program: Client::start(program, &arguments, &log).unwrap(), port, log }
    }

    /// Waits until Prometheus's targets satisfy `is_expected` and returns them.
    fn wait_for_targets(&self, description: &str, is_expected: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        let mut targets = Vec::new();
        let done = eventually(description, LIMIT, || {
            let Ok(response) = Request::new("GET", "/api/v1/targets").send(([127, 0, 0, 1], self.port).into()) else {
                return Ok(false);
            };
            if response.status != 200 {
                return Ok(false);
            }
            targets = response.json()?["data"]["activeTargets"].as_array().cloned().unwrap_or_default();
            Ok(is_expected(&targets))
        });
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        assert!(done.is_ok(), "targets: {targets:#?}\n{log}");
        targets
    }
}

/// A Prometheus that has this discovery.
fn find_prometheus() -> Option<PathBuf> {
    let found = Client::find("prometheus")?;
    if supports_consul_discovery(&found) {
        return Some(found);
    }
    Client::missing("this build of prometheus has no consul_sd_configs; Debian 11 has one that does");
    None
}

/// Debian 12 builds Prometheus without this discovery; the build that has it carries the name of its labels.
fn supports_consul_discovery(prometheus: &Path) -> bool {
    const LABEL: &[u8] = b"__meta_consul_";
    fs::read(prometheus).unwrap().windows(LABEL.len()).any(|window| window == LABEL)
}

fn check(labels: &Value, name: &str) {
    let expected = [
        ("__meta_consul_dc", "dc1"),
        ("__meta_consul_node", "scenario"),
        ("__meta_consul_service", "web"),
        ("__meta_consul_service_id", &format!("web-{name}")),
        ("__meta_consul_service_metadata_colour", name),
        ("__meta_consul_tags", &format!(",http,{name},")),
        ("__meta_consul_health", "passing"),
    ];
    for (label, value) in expected {
        assert_eq!(labels[label], value, "{label} in {labels:#}");
    }
}

fn text(http: u16, discovery: &str) -> String {
    format!(
        "global:
  scrape_interval: 1s
scrape_configs:
  - job_name: web
    consul_sd_configs:
      - server: 127.0.0.1:{http}
        {discovery}
        refresh_interval: 1s
"
    )
}
