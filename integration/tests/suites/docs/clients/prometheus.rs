//! Prometheus discovering its targets through the HTTP API, in its own datacenter and in another.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use tribune_integration::{Client, Request, eventually, free_port};

use crate::LIMIT;
use crate::gate::clients::fleet::{Fleet, WebInstance};

const JOBS: [&str; 2] = ["local", "remote"];
/// Listing 200 targets is expensive, and Prometheus updates them only every five seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The jobs name no service, so only their token keeps the other services out.
#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn prometheus_follows_100_instances_that_its_token_may_read() {
    let program = find_prometheus();
    let mut fleet = Fleet::start(&json!({}));
    let prometheus = Prometheus::start(&program, fleet.entry_points()[0].0.dir(), &configuration(&fleet));
    fleet.churn(|fleet| prometheus.assert_follows(fleet));
}

pub(crate) struct Prometheus {
    _program: Client,
    port: u16,
    log: PathBuf,
}

impl Prometheus {
    pub(crate) fn start(program: &Path, dir: &Path, configuration: &Value) -> Self {
        let port = free_port().unwrap();
        let file = dir.join("prometheus.yml");
        fs::write(&file, configuration.to_string()).unwrap();
        let arguments = [
            format!("--config.file={}", file.display()),
            format!("--storage.tsdb.path={}", dir.join("prometheus").display()),
            format!("--web.listen-address=127.0.0.1:{port}"),
        ];
        let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
        let log = dir.join("prometheus.log");
        Self { _program: Client::start(program, &arguments, &log).unwrap(), port, log }
    }

    /// Waits until both jobs scrape exactly the registered instances, including the critical ones.
    fn assert_follows(&self, fleet: &Fleet) {
        let expected: BTreeSet<_> = (fleet.instances.iter())
            .flat_map(|(number, instance)| JOBS.map(|job| expected_target(job, *number, instance)))
            .collect();
        let mut targets = BTreeSet::new();
        let outcome = eventually("Prometheus scrapes all instances", LIMIT, || {
            std::thread::sleep(POLL_INTERVAL);
            targets = self.targets().unwrap_or_default();
            Ok(targets == expected)
        });
        let missing: Vec<_> = expected.difference(&targets).collect();
        let unexpected: Vec<_> = targets.difference(&expected).collect();
        let log = fs::read_to_string(&self.log).unwrap();
        assert!(outcome.is_ok(), "missing: {missing:#?}\nunexpected: {unexpected:#?}\n{log}");
    }

    /// Returns `None` while Prometheus is starting.
    pub(crate) fn targets(&self) -> Option<BTreeSet<String>> {
        let response = Request::new("GET", "/api/v1/targets").send(([127, 0, 0, 1], self.port).into()).ok()?;
        let body = response.json().ok()?;
        Some(body["data"]["activeTargets"].as_array()?.iter().map(describe_target).collect())
    }
}

fn describe_target(target: &Value) -> String {
    let scrape = [&target["labels"]["job"], &target["labels"]["instance"], &target["health"]];
    let discovered = ["dc", "node", "service", "service_id", "service_metadata_backend", "tags", "health"]
        .map(|label| &target["discoveredLabels"][format!("__meta_consul_{label}")]);
    let values: Vec<_> = scrape.into_iter().chain(discovered).map(|value| value.as_str().unwrap_or("?")).collect();
    values.join(" ")
}

fn expected_target(job: &str, number: u8, instance: &WebInstance) -> String {
    let address = instance.backend.address();
    let name = instance.backend.name();
    let health = if instance.is_healthy { "passing" } else { "critical" };
    format!("{job} {address} up dc1 dc1-client-0 web web-{number} {name} ,http,{name}, {health}")
}

fn configuration(fleet: &Fleet) -> Value {
    let [local, mut remote] = fleet
        .entry_points()
        .map(|(agent, _)| json!({"server": agent.http(), "token": fleet.discovery_token, "refresh_interval": "1s"}));
    remote["datacenter"] = json!("dc1");
    json!({
        "global": {"scrape_interval": "2s"},
        "scrape_configs": [
            {"job_name": JOBS[0], "consul_sd_configs": [local]},
            {"job_name": JOBS[1], "consul_sd_configs": [remote]},
        ],
    })
}

/// A Prometheus that has this discovery.
pub(crate) fn find_prometheus() -> PathBuf {
    let found = Client::find("prometheus").unwrap();
    assert!(supports_consul_discovery(&found), "this Prometheus has no consul_sd_configs: install that of conda-forge");
    found
}

/// Debian 12 builds Prometheus without this discovery; the build that has it carries the name of its labels.
fn supports_consul_discovery(prometheus: &Path) -> bool {
    const LABEL: &[u8] = b"__meta_consul_";
    fs::read(prometheus).unwrap().windows(LABEL.len()).any(|window| window == LABEL)
}
