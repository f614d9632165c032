//! `tribune status`, the overview of the web UI and the problems gauge report the same problems.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use regex::Regex;
use serde_json::{Value, json};
use tribune_integration::Request;
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::wait;

const ALERTS: &str = include_str!("../../../../configs/monitoring/alerts.yml");

/// Kinds that a busy machine causes at any moment.
const NOISE: [&str; 2] = ["slow-disk", "slow-link"];
/// Kinds for which the overview has a row for each service or node, instead of a notice.
const LISTED: [&str; 3] = ["services-down", "checks-critical", "nodes-unreachable"];
/// The notice of one problem, and the one that has a lost quorum with the problems that come with it.
const PROBLEM_NOTICE: &str = r#"(?s)<p class="notice problem [a-z]+">.*?(<strong>.*?)</p>"#;
const OUTAGE_NOTICE: &str = r#"(?s)<div class="notice bad outage"[^>]*>(.*?)</div>"#;

/// An operator with a terminal, a browser and a metrics scraper, all directed at one server.
struct ServerObserver<'a> {
    server: &'a Machine,
    cookie: String,
}

impl<'a> ServerObserver<'a> {
    fn log_in(server: &'a Machine) -> Self {
        let page = Request::new("GET", "/ui/login").send(server.http()).unwrap().text();
        let form_token = page.split_once("name=\"form_token\" value=\"").unwrap().1.split('"').next().unwrap();
        let form = format!("form_token={form_token}&token={}", server.management_token());
        let response = Request::new("POST", "/ui/login").body(form).send(server.http()).unwrap();
        let cookie = response.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
        Self { server, cookie }
    }

    fn page(&self, path: &str) -> Result<String> {
        Ok(Request::new("GET", path).header("Cookie", &self.cookie).send(self.server.http())?.text())
    }

    fn problems_in_status(&self) -> Result<Vec<Value>> {
        let status: Value = serde_json::from_str(&self.server.operator().try_run("status -format=json")?.1)?;
        let lists = ["Problems", "Warnings"].map(|name| status[name].as_array().cloned().unwrap_or_default());
        Ok(lists.concat())
    }

    /// Returns the text of the first group of each match of `pattern`.
    fn notices_in_overview(&self, pattern: &str) -> Result<Vec<String>> {
        let page = self.page("/ui/dc1")?;
        let notice = Regex::new(pattern)?;
        let tag = Regex::new("<[^>]*>")?;
        let texts = notice.captures_iter(&page).map(|found| tag.replace_all(&found[1], "").replace("&quot;", "\""));
        Ok(texts.map(|text| normalize(&text)).collect())
    }

    /// Returns the value of each series of the gauge, by its labels.
    fn gauge(&self) -> Result<Vec<(Value, f64)>> {
        let metrics = self.server.operator().get("/v1/agent/metrics")?.json()?;
        let gauges = metrics["Gauges"].as_array().context("no gauges")?.iter();
        let series = gauges.filter(|gauge| gauge["Name"].as_str().is_some_and(|it| it.ends_with("tribune.problems")));
        Ok(series.map(|gauge| (gauge["Labels"].clone(), gauge["Value"].as_f64().unwrap())).collect())
    }

    /// Checks that there are problems of these kinds and of none in `absent`, and that all three agree about them.
    fn agrees(&self, kinds: &[&str], absent: &[&str]) -> Result<()> {
        let problems = self.problems_in_status()?;
        let count = |kind: &str| problems.iter().filter(|problem| problem["Kind"] == kind).count();
        ensure!(kinds.iter().all(|kind| count(kind) > 0), "{problems:#?}");
        ensure!(absent.iter().all(|kind| count(kind) == 0), "{problems:#?}");

        let text = |problem: &Value, field: &str| problem[field].as_str().unwrap().to_owned();
        let notices = problems.iter().filter(|problem| !LISTED.iter().any(|kind| problem["Kind"] == *kind));
        let outage = self.notices_in_overview(OUTAGE_NOTICE)?.concat();
        let mut expected = Vec::new();
        for problem in notices {
            // The notice about a lost quorum says that in its own words, which are the same on every page.
            let what = if problem["Kind"] == "no-leader" { String::new() } else { text(problem, "What") };
            let notice = normalize(&(what + &text(problem, "Next")));
            if !outage.contains(&notice) {
                expected.push(notice);
            }
        }
        let shown = self.notices_in_overview(PROBLEM_NOTICE)?;
        ensure!(shown == expected, "the overview has {shown:#?}, but status has {expected:#?}");

        let gauge = self.gauge()?;
        for problem in problems.iter().filter(|problem| !NOISE.iter().any(|kind| problem["Kind"] == *kind)) {
            let has_labels =
                |labels: &Value| labels["kind"] == problem["Kind"] && labels["severity"] == problem["Severity"];
            ensure!(gauge.iter().any(|(labels, _)| has_labels(labels)), "{problem} is not in {gauge:?}");
        }
        for (labels, value) in &gauge {
            let kind = labels["kind"].as_str().context("no kind")?;
            ensure!(NOISE.contains(&kind) || *value == count(kind) as f64, "{kind} is {value}: {problems:#?}");
        }
        Ok(())
    }
}

/// Keeps only the letters, because ages and latencies change between two samples, and the UI turns quotes into markup.
fn normalize(text: &str) -> String {
    text.chars().filter(|character| character.is_alphabetic()).collect()
}

fn register_failure(server: &Machine, node: &str, check: &Value) {
    let body = json!({"Node": node, "Address": "192.0.2.1", "Service": {"Service": "web"}, "Check": check});
    server.operator().ok("PUT", "/v1/catalog/register", &body).unwrap();
}

#[test]
#[ignore = "slow; run .ci/run"]
fn status_the_overview_and_the_gauge_agree_in_five_incidents() {
    let server = Machine::new("server1").initialized();
    let operator = server.operator();
    let observer = ServerObserver::log_in(&server);
    contains(&observer.page("/ui/dc1/servers").unwrap(), &["sudo tribune backup save"]).unwrap();
    assert!(!observer.page("/ui/dc1/servers").unwrap().contains("snapshot save"));

    // An application fails, and then 21 hosts are terminated.
    register_failure(&server, "app", &json!({"CheckID": "http", "Name": "HTTP", "ServiceID": "web"}));
    for number in 0..21 {
        register_failure(&server, &format!("host-{number}"), &json!({"CheckID": "serfHealth", "Name": "Serf"}));
    }
    // A sameness group has a typo, and the datacenter is drained.
    let group = json!({"Kind": "sameness-group", "Name": "eu", "Members": [{"Peer": "typo"}]});
    operator.ok("PUT", "/v1/config", &group).unwrap();
    server.run("federation drain dc1").unwrap();
    // The backup job fails.
    let unwritable = server.path("missing/dc1.backup");
    server.run(&format!("backup save {}", unwritable.display())).unwrap_err();

    let kinds = ["checks-critical", "nodes-unreachable", "dangling-group", "datacenter-drained", "backup-failed"];
    wait("all report the incidents", || observer.agrees(&kinds, &["backup-outdated"]));
    contains(&operator.try_run("status").unwrap().1, &["! web: HTTP on app", "21 nodes are unreachable"]).unwrap();
    let rows = ["21 nodes need attention", "data-key=\"service web\"", "data-key=\"node host-0\"", "11 more nodes"];
    contains(&observer.page("/ui/dc1").unwrap(), &rows).unwrap();

    // The job works again, and then does not run for years.
    server.run(&format!("backup save {}", server.path("dc1.backup").display())).unwrap();
    let record = server.path("data/last-backup.json");
    let mut last: Value = serde_json::from_slice(&fs::read(&record).unwrap()).unwrap();
    last["saved"] = json!("2020-01-01T00:00:00Z");
    fs::write(record, last.to_string()).unwrap();
    wait("all report the overdue backup", || observer.agrees(&["backup-outdated"], &["backup-failed"]));
    let selector = r#"consul_tribune_problems{job="tribune", kind=~"backup-failed|backup-outdated"} > 0"#;
    assert!(ALERTS.contains(selector));
}

#[test]
#[ignore = "slow; run .ci/run"]
fn status_the_overview_and_the_gauge_agree_without_a_leader() {
    let first = Machine::new("server1").initialized();
    let mut others = ["server2", "server3"].map(|name| Machine::new(name).joined(&first.invite("-server")));
    wait("all servers vote", || first.has_voters(3));
    let observer = ServerObserver::log_in(&first);

    others.iter_mut().for_each(Machine::kill);
    wait("all report the outage", || observer.agrees(&["no-leader", "server-failed"], &[]));
}
