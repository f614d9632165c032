//! Follows the monitoring guide with a real Prometheus, and checks the alert rules and the dashboard against it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hickory_proto::rr::RecordType;
use regex::Regex;
use serde_json::{Map, Value, json};
use tribune_integration::agent::Agent;
use tribune_integration::machine::{CA_FILE, Machine, succeeded};
use tribune_integration::step::wait;
use tribune_integration::{
    Client, DnsProbe, Federation, FederationSettings, Member, Program, Request, TestCluster, eventually, free_port,
    long_election_timeout,
};

const GUIDE: &str = include_str!("../../../../../docs/operate/monitor-and-alert.md");
const METRICS_REFERENCE: &str = include_str!("../../../../../docs/reference/metrics.md");
const ALERTS: &str = include_str!("../../../../../configs/monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../../../configs/monitoring/grafana-dashboard.json");

const MANAGEMENT_TOKEN: &str = "11111111-bbbb-4000-8000-000000000001";

/// Counters that have no series until a disk fails or a state is corrupted. Only their names can be checked.
const FAULT_COUNTERS: [&str; 2] = ["consul_raft_snapshot_failed", "consul_raft_state_diverged"];

/// Covers the 10-second interval of gauges and the `for` clause of the no-leader alert on a busy machine.
const LIMIT: Duration = Duration::from_secs(150);

#[test]
#[ignore = "slow; run .ci/suite docs"]
fn the_dashboard_has_data_and_alerts_follow_outages() {
    let program = Client::find("prometheus").unwrap();
    let https = free_port().unwrap();
    let mut federation = start_federation(https);
    let directory = create_credentials(&federation);
    let prometheus = Prometheus::start(&program, &directory, &prometheus_configuration(&federation, https));
    prometheus.wait_for_data(&["count(up == 1) == 5".to_owned()], || ());

    let mut queries = dashboard_queries();
    let rules = prometheus.alert_rules();
    assert_eq!(rules.len(), ALERTS.matches("- alert:").count());
    for rule in &rules {
        assert!(GUIDE.contains(&format!("| `{}` |", text(&rule["name"]))), "the guide lacks {}", rule["name"]);
    }
    let expressions = rules.iter().map(|rule| text(&rule["query"])).chain(queries.iter().map(String::as_str));
    queries.extend(selectors(expressions));
    prometheus.wait_for_data(&queries, || send_traffic(federation.dc(0)));
    prometheus.wait_for_data(&["absent(ALERTS)".to_owned()], || ());

    // One server of three fails. The quorum holds.
    let primary = federation.dc_mut(0);
    let (leader, followers) = primary.roles().unwrap();
    primary.kill(followers[0]).unwrap();
    prometheus.wait_for_alerts("dc1", &["TribuneAgentDown", "TribuneServerUnhealthy", "TribuneNoFailureTolerance"]);
    prometheus.wait_until_no_leader_alert_clears();

    // The leader is left alone.
    primary.kill(followers[1]).unwrap();
    let firing = r#"ALERTS{alertname="TribuneNoLeader", alertstate="firing", dc="dc1"}"#;
    prometheus.wait_for_data(&[firing.to_owned()], || ());
    prometheus.wait_for_alerts("dc2", &["TribuneACLReplicationFailing"]);

    // The quorum returns, and then a follower is left alone.
    primary.restart(followers[0]).unwrap();
    prometheus.wait_until_no_leader_alert_clears();
    let current = primary.wait_leader().unwrap();
    primary.kill(current).unwrap();
    prometheus.wait_for_alerts("dc1", &["TribuneNoLeader"]);

    primary.kill(if current == leader { followers[0] } else { leader }).unwrap();
    prometheus.wait_for_alerts("dc2", &["TribuneDatacenterUnreachable"]);
}

#[test]
#[ignore = "slow; run .ci/suite docs"]
fn one_token_scrapes_all_enrolled_hosts_and_reads_nothing_else() {
    let server = Machine::new("server1").initialized();
    let client = Machine::new("web1");
    // Discovery must also find an agent whose usual port is taken.
    let _taken = std::net::TcpListener::bind((client.address, 8303)).unwrap();
    let client = client.joined(&server.invite("-client"));

    let directory = tempfile::tempdir().unwrap();
    let run = |script: &str| {
        let script = script
            .replace("sudo tribune", "\"$0\"")
            .replace("sudo ", "")
            .replace("/etc/tribune.d/ca.pem", server.path(CA_FILE).to_str().unwrap())
            .replace("10.0.1.11", &server.address.to_string());
        let mut command = Command::new("bash");
        command.args(["-e", "-o", "pipefail", "-c", &script]).arg(Program::Tribune.path().unwrap());
        command.env("CONSUL_HTTP_ADDR", server.http().to_string()).env("CONSUL_HTTP_TOKEN", server.management_token());
        succeeded(command.env("no_proxy", "*").current_dir(directory.path()).output().unwrap())
    };
    run(code_block("sh", "sudo tribune acl")).unwrap();
    let discovery = format!("{}grep web1 dc1-targets.json", code_block("sh", "curl "));
    wait("the client is a target", || run(&discovery).map(drop));

    // Discovery from a file works in every version of Prometheus.
    let (job, _) = code_block("yaml", "rule_files:").split_once("http_sd_configs:").unwrap();
    let configuration = job.replace("15s", "2s") + "file_sd_configs: [{files: [dc1-targets.json]}]\n";
    let prometheus = Prometheus::start(&Client::find("prometheus").unwrap(), directory.path(), &configuration);
    let query = |role| format!(r#"consul_members_servers{{job="tribune", dc="dc1", role="{role}"}} == 1"#);
    prometheus.wait_for_data(&["server", "client"].map(query), || ());

    let token = fs::read_to_string(directory.path().join("dc1.token")).unwrap();
    let thief = server.with_token(token.trim());
    for target in ["/v1/agent/self", "/v1/agent/monitor", "/v1/kv/ready"] {
        thief.fails("GET", target, 403, "Permission denied").unwrap();
    }
    assert_eq!(thief.get("/v1/catalog/nodes").unwrap().json().unwrap(), json!([]));

    let management = server.management_token();
    let node_token = client.node_token();
    server.operator().ok("PUT", "/v1/agent/token/default", &json!({"Token": management})).unwrap();
    for (token, path, status) in [
        ("", "metrics", "403"),
        ("", "targets", "403"),
        ("unknown", "metrics", "403"),
        (node_token.as_str(), "metrics", "403"),
        (management.as_str(), "v1/agent/self", "404"),
    ] {
        let curl = "curl -sS --cacert dc1-ca.pem -w '%{http_code}'";
        let output = run(&format!("{curl} -H 'X-Consul-Token: {token}' https://10.0.1.11:8303/{path}")).unwrap();
        assert!(output.ends_with(status), "{path} with {token:?}: {output}");
    }
}

#[test]
#[ignore = "slow; run .ci/suite docs"]
fn dead_hosts_and_empty_services_raise_alerts_and_no_series_lingers() {
    let https = free_port().unwrap();
    let mut federation = start_federation(https);
    let directory = create_credentials(&federation);
    let configuration = prometheus_configuration(&federation, https);
    let prometheus = Prometheus::start(&Client::find("prometheus").unwrap(), &directory, &configuration);
    let expect = |query: &str| prometheus.wait_for_data(&[query.to_owned()], || ());
    let instances = |labels: &str| format!("consul_tribune_service_instances{{{labels}}}");

    let primary = federation.dc_mut(0);
    let (leader, followers) = primary.roles().unwrap();
    let operator = Agent::new(primary, followers[0]).with_secret(MANAGEMENT_TOKEN);
    operator.set_health("web", "10.0.0.1", "warning").unwrap();
    operator.set_health("web", "10.0.0.2", "critical").unwrap();
    operator.set_health("db", "10.0.0.3", "critical").unwrap();
    let check = json!({"CheckID": "_node_maintenance", "Name": "maintenance", "Status": "critical"});
    let planned = json!({"Node": "n", "Address": "10.0.0.4", "Service": {"Service": "planned"}, "Check": check});
    operator.ok("PUT", "/v1/catalog/register", &planned).unwrap();
    expect(&format!("sum({}) == 2", instances(r#"service="web", status=~"warning|critical""#)));
    expect(&format!("{} == 1", instances(r#"service="planned", status="maintenance""#)));
    expect(r#"absent(ALERTS{alertname="TribuneHostDown"})"#);

    primary.kill(primary.clients().start).unwrap();
    expect(r#"ALERTS{alertname="TribuneServiceDown", alertstate="firing", dc="dc1", service="db"}"#);
    expect(r#"absent(ALERTS{alertname="TribuneServiceDown", service!="db"})"#);
    expect(r#"ALERTS{alertname="TribuneHostDown", alertstate="firing", dc="dc1"}"#);

    // The former leader keeps running, so Prometheus would keep whatever it still exported.
    operator.run("operator raft transfer-leader").unwrap();
    let former = format!(r#"instance="{}:{https}""#, primary.http(leader).ip());
    expect(&format!("absent({}) and on () {}", instances(&former), instances(r#"service="db""#)));
    // An alert that had resolved during the election would be pending again.
    assert!(prometheus.has_data(r#"count(ALERTS{alertname=~"Tribune(Host|Service)Down", alertstate="firing"}) == 2"#));

    operator.deregister("web", "10.0.0.1").unwrap();
    operator.deregister("web", "10.0.0.2").unwrap();
    expect(&format!("absent({}) and on () {}", instances(r#"service="web""#), instances(r#"service="db""#)));

    operator.set_health("db", "10.0.0.3", "passing").unwrap();
    primary.restart(primary.clients().start).unwrap();
    expect(r#"absent(ALERTS{alertname=~"Tribune(Host|Service)Down"})"#);
}

/// Starts two datacenters with mTLS, default-deny ACLs and the telemetry settings of the guide.
fn start_federation(https: u16) -> Federation {
    let settings = code_block("hcl", "telemetry {").lines().skip(1).take_while(|line| *line != "}");
    let settings = settings.map(|line| line.split_once('=').unwrap());
    let telemetry: Map<_, _> = settings.map(|(key, value)| (key.trim().to_owned(), value.parse().unwrap())).collect();
    // The harness sends no token while it waits for the agents, so they start with a default token.
    let slots = ["initial_management", "agent", "replication", "dns", "default"];
    let tokens: Map<_, _> = slots.into_iter().map(|slot| (slot.to_owned(), json!(MANAGEMENT_TOKEN))).collect();
    let mut configuration = long_election_timeout();
    configuration["telemetry"] = telemetry.into();
    configuration["ports"] = json!({"https": https});
    configuration["primary_datacenter"] = json!("dc1");
    configuration["acl"] = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});

    let members = vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 0)];
    let settings = FederationSettings { program: Program::Tribune, members, configuration, linked: false };
    let federation = Federation::start_with(settings).unwrap();
    for cluster in federation.dcs() {
        for agent in cluster.servers().chain(cluster.clients()) {
            cluster.node(agent).put("/v1/agent/token/default", &json!({"Token": ""})).unwrap();
        }
    }
    federation
}

/// Runs the commands of the guide in the directory of the CA, and returns that directory.
fn create_credentials(federation: &Federation) -> PathBuf {
    let authority = federation.authority().client("dc1").unwrap().authority;
    let directory = authority.parent().unwrap();
    fs::write(directory.join("metrics-policy.hcl"), code_block("hcl", "agent_prefix")).unwrap();
    let script = format!("tribune() {{ \"$0\" \"$@\"; }}\n{}", code_block("sh", "tribune acl policy"));
    let output = Command::new("bash")
        .args(["-e", "-o", "pipefail", "-c", &script])
        .arg(Program::Tribune.path().unwrap())
        .current_dir(directory)
        .env("CONSUL_HTTP_ADDR", federation.dc(0).http(0).to_string())
        .env("CONSUL_HTTP_TOKEN", MANAGEMENT_TOKEN)
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}\n{}", String::from_utf8_lossy(&output.stderr));
    directory.to_owned()
}

/// Returns the configuration of the guide with the real targets and shorter intervals.
fn prometheus_configuration(federation: &Federation, https: u16) -> String {
    let primary = federation.dc(0);
    let secondary = federation.dc(1);
    let mut groups =
        [(primary, primary.servers()), (primary, primary.clients()), (secondary, secondary.servers())].into_iter();
    let adapt = |line: &str| match line.split_once("targets: ") {
        Some((indent, _)) => {
            let (cluster, agents) = groups.next().unwrap();
            let targets: Vec<_> = agents.map(|agent| format!("{}:{https}", cluster.http(agent).ip())).collect();
            format!("{indent}targets: {targets:?}\n")
        }
        None => line.replace("_interval: 15s", "_interval: 2s") + "\n",
    };
    code_block("yaml", "global:").lines().map(adapt).collect()
}

/// Returns the code block of the guide that starts with `start`.
fn code_block(language: &str, start: &str) -> &'static str {
    let mut blocks = GUIDE.split("```").filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'));
    blocks.find(|block| block.starts_with(start)).unwrap_or_else(|| panic!("the guide has no block with {start}"))
}

/// Returns the queries of all panels, with values in place of Grafana's variables.
fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = DASHBOARD.parse().unwrap();
    let targets = dashboard["panels"].as_array().unwrap().iter().filter_map(|panel| panel["targets"].as_array());
    let substitute = |expression: &str| {
        let datacenter = if expression.contains("acl_replication") { "dc2" } else { "dc1" };
        expression.replace("$dc", datacenter).replace("$__rate_interval", "1m")
    };
    let queries: Vec<_> = targets.flatten().map(|target| substitute(text(&target["expr"]))).collect();
    assert_eq!(queries.len(), DASHBOARD.matches("\"expr\"").count());
    queries
}

/// Returns the series selectors of the expressions, so that no operand of `or` or `unless` is empty unnoticed.
fn selectors<'a>(expressions: impl Iterator<Item = &'a str>) -> BTreeSet<String> {
    let selector = Regex::new(r"\b((?:consul|process)_\w+|up)\b(\{[^}]*\})?").unwrap();
    let mut selectors = BTreeSet::new();
    for found in expressions.flat_map(|expression| selector.captures_iter(expression)) {
        if FAULT_COUNTERS.contains(&&found[1]) {
            assert!(METRICS_REFERENCE.contains(&format!("| `{}` | counter |", &found[1])), "{}", &found[1]);
        } else {
            selectors.insert(found[0].to_owned());
        }
    }
    selectors
}

/// Sends a write, a denied read and a DNS question through the client agent.
fn send_traffic(cluster: &TestCluster) {
    let agent = cluster.clients().start;
    let write = Request::new("PUT", "/v1/kv/traffic").header("X-Consul-Token", MANAGEMENT_TOKEN).body("x");
    cluster.send_until_ok(agent, &write).unwrap();
    assert_ne!(cluster.get(agent, "/v1/kv/traffic").unwrap().status, 200);
    DnsProbe::new(cluster.node(agent).dns()).query("consul.service.consul.", RecordType::A).unwrap();
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

/// A running Prometheus that has the alert rules loaded.
struct Prometheus {
    _process: Client,
    port: u16,
    log: PathBuf,
}

impl Prometheus {
    fn start(program: &Path, directory: &Path, configuration: &str) -> Self {
        let file = directory.join("prometheus.yml");
        let log = directory.join("prometheus.log");
        fs::write(&file, configuration).unwrap();
        fs::write(directory.join("alerts.yml"), ALERTS).unwrap();
        let port = free_port().unwrap();
        let arguments = [
            format!("--config.file={}", file.display()),
            format!("--storage.tsdb.path={}", directory.join("data").display()),
            format!("--web.listen-address=127.0.0.1:{port}"),
        ];
        let process = Client::start(program, &arguments.each_ref().map(String::as_str), &log).unwrap();
        Self { _process: process, port, log }
    }

    /// Returns the `data` of an API response, or null if the request fails.
    fn get(&self, target: &str) -> Value {
        let response = Request::new("GET", target).send(([127, 0, 0, 1], self.port).into());
        response.and_then(|response| response.json()).map(|body| body["data"].clone()).unwrap_or_default()
    }

    fn alert_rules(&self) -> Vec<Value> {
        let groups = self.get("/api/v1/rules")["groups"].take();
        groups.as_array().unwrap().iter().flat_map(|group| group["rules"].as_array().unwrap().clone()).collect()
    }

    /// Returns whether the query has a sample that is a number.
    fn has_data(&self, query: &str) -> bool {
        let encoded: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
        let samples = self.get(&format!("/api/v1/query?query={encoded}"))["result"].take();
        samples.as_array().is_some_and(|samples| samples.iter().any(|sample| sample["value"][1] != "NaN"))
    }

    /// Waits until each query has returned data. Calls `stimulate` before each attempt.
    fn wait_for_data(&self, queries: &[String], stimulate: impl Fn()) {
        let mut empty = queries.to_vec();
        let result = eventually("all queries return data", LIMIT, || {
            stimulate();
            empty.retain(|query| !self.has_data(query));
            Ok(empty.is_empty())
        });
        assert!(
            result.is_ok(),
            "no data for {empty:#?}\nalerts: {}\ntargets: {}\n{}",
            self.get("/api/v1/alerts"),
            self.get("/api/v1/targets"),
            fs::read_to_string(&self.log).unwrap_or_default()
        );
    }

    /// Waits until these alerts are pending or firing for the datacenter.
    fn wait_for_alerts(&self, datacenter: &str, names: &[&str]) {
        let query = |name| format!(r#"ALERTS{{alertname="{name}", dc="{datacenter}"}}"#);
        self.wait_for_data(&names.iter().map(query).collect::<Vec<_>>(), || ());
    }

    /// Waits until the no-leader alert is neither pending nor firing in any datacenter.
    fn wait_until_no_leader_alert_clears(&self) {
        self.wait_for_data(&[r#"absent(ALERTS{alertname="TribuneNoLeader"})"#.to_owned()], || ());
    }
}
