//! Debian's Alertmanager routes the alerts by their owners, with the configuration from the guide.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::Agent;
use tribune_integration::machine::Machine;
use tribune_integration::step::{step, wait};
use tribune_integration::{Client, free_port};

use super::{WebhookReceiver, leader_of};

const GUIDE: &str = include_str!("../../../../../docs/operate/monitor-and-alert.md");

/// Returns the guide's configuration without its delays, with `pager` in the place of PagerDuty and `others` in that of
/// the default receiver.
fn configuration(pager: &WebhookReceiver, others: &WebhookReceiver) -> String {
    let block = GUIDE.split("```").find_map(|block| block.strip_prefix("yaml\nroute:\n")).unwrap();
    let block = format!("route:\n  group_wait: 1s\n  group_interval: 1s\n{block}");
    let block = block.replace("http://10.0.0.10:9000/", &format!("http://{}/", others.address));
    format!("global: {{pagerduty_url: 'http://{}/'}}\n{block}", pager.address)
}

fn set_health(operator: &Agent, service: &str, meta: &Value, status: &str) {
    let body = json!({
        "Node": "host1", "Address": "10.1.0.1", "Service": {"Service": service, "Meta": meta},
        "Check": {"CheckID": service, "Name": service, "ServiceID": service, "Status": status},
    });
    wait("register", || operator.ok("PUT", "/v1/catalog/register", &body).map(drop));
}

fn has_actions(pager: &WebhookReceiver, expected: &[&str]) -> Result<()> {
    let mut actions: Vec<Value> = pager.messages().iter().map(|event| event["event_action"].clone()).collect();
    // A restarted Alertmanager may trigger the same incident again.
    actions.dedup();
    ensure!(actions == expected, "{:#?}", pager.messages());
    Ok(())
}

#[test]
#[ignore = "needs prometheus-alertmanager; run .ci/suite resilience"]
fn each_team_gets_its_own_page_through_restarts_and_elections() {
    let program = Client::find("prometheus-alertmanager").unwrap();
    let [pager, others] = [(); 2].map(|()| WebhookReceiver::start());
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    fs::write(path("alertmanager.yml"), configuration(&pager, &others)).unwrap();
    let address = format!("127.0.0.1:{}", free_port().unwrap());
    let arguments = [
        format!("--config.file={}", path("alertmanager.yml").display()),
        format!("--storage.path={}", path("data").display()),
        format!("--web.listen-address={address}"),
        "--cluster.listen-address=".to_owned(),
    ];
    let start = || Client::start(&program, &arguments.each_ref().map(String::as_str), &path("log")).unwrap();
    let mut alertmanager = start();
    let api = Agent::at("alertmanager", address.parse().unwrap(), address.parse().unwrap(), None);
    let firing = || api.get("/api/v2/alerts?filter=alertname%3Dservices-down")?.json();
    let has_firing = |count: usize| {
        let alerts = firing()?;
        ensure!(alerts.as_array().is_some_and(|alerts| alerts.len() == count), "{alerts}");
        Ok(())
    };

    let alerts = json!({"alerts": {"webhook": format!("http://{address}/api/v2/alerts"), "format": "alertmanager"}});
    let first = Machine::new("server1").configured(&alerts).initialized();
    let [second, third] =
        ["server2", "server3"].map(|name| Machine::new(name).configured(&alerts).joined(&first.invite("-server")));
    wait("all servers vote", || first.has_voters(3));
    let operator = second.with_token(&first.management_token());
    let mut servers = [first, second, third];
    wait("send a test message", || operator.run("alerts test").map(drop));
    let has_notified = |label: &str, value: &str| {
        ensure!(others.messages().iter().any(|it| it["commonLabels"][label] == value), "{:#?}", others.messages());
        Ok(())
    };
    wait("the test is routed", || has_notified("alertname", "test"));

    set_health(&operator, "db", &json!({"owner": "storage"}), "critical");
    set_health(&operator, "web", &json!({}), "critical");
    wait("the owner is paged", || has_actions(&pager, &["trigger"]));
    wait("the other service goes to the default receiver", || has_notified("service", "web"));
    assert!(has_notified("service", "db").is_err());
    let expected = json!({
        "alertname": "services-down", "severity": "warning", "datacenter": "dc1", "subject": "db", "service": "db",
        "owner": "storage",
    });
    let alerts = firing().unwrap();
    assert!(alerts.as_array().unwrap().iter().any(|alert| alert["labels"] == expected), "{alerts}");

    step("stop Alertmanager", || alertmanager.end());
    let _restarted = start();
    wait("it gets the alerts again", || has_firing(2));

    // The next leader ends the alert under its owner, whom the catalog no longer has.
    let leader = leader_of(&servers, &operator);
    servers[leader].stop();
    servers[leader].start();
    set_health(&operator, "db", &json!({}), "passing");
    wait("the page is resolved", || has_actions(&pager, &["trigger", "resolve"]));
    step("the other still fires", || has_firing(1));
}
