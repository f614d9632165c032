//! A service that crashes, disappears or fails over is one alert, and one that is deployed or deregistered is none.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};

use super::{QUIET_SECONDS, WebhookReceiver, leader_of, start_servers};

fn register(agent: &Agent, service: &Value) {
    step("register", || agent.ok("PUT", "/v1/agent/service/register", service));
}

fn has_statuses(receiver: &WebhookReceiver, service: &str, expected: &[&str]) -> Result<()> {
    let statuses = receiver.statuses(&format!("dc1/services-down/{service}"));
    ensure!(statuses == expected, "{service}: {:#?}", receiver.changes());
    Ok(())
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_crash_loop_and_a_flapping_service_are_one_alert_each_and_a_deployment_is_none() {
    let receiver = WebhookReceiver::start();
    let server = receiver.machine("server1").initialized();
    let operator = server.operator();
    let status = |is_down: bool| if is_down { "critical" } else { "passing" };
    for second in 0..66 {
        step("crash", || operator.set_health("crashing", "10.1.0.1", status(second % 11 < 8)));
        step("flap", || operator.set_health("flapping", "10.1.0.1", status(second % 32 < 16)));
        for instance in 0..6 {
            step("deploy", || {
                operator.set_health("web", &format!("10.1.1.{instance}"), status(second / 11 == instance))
            });
        }
        hold("a second passes", 1, || Ok(()));
    }
    let mut posted: Vec<(String, String)> = receiver.changes().into_iter().flatten().collect();
    posted.sort();
    let firing = |service: &str| (format!("dc1/services-down/{service}"), "firing".to_owned());
    assert_eq!(posted, [firing("crashing"), firing("flapping")]);
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_service_that_disappears_unasked_fires_once_and_a_deregistered_one_never() {
    let receiver = WebhookReceiver::start();
    let (mut servers, token) = start_servers(&receiver);
    let group = servers[0].invite("-client -uses=100");
    let [web1, web2] = ["web1", "web2"].map(|name| Machine::new(name).joined(&group));
    let [staying, leaving] = [&web1, &web2].map(|host| host.with_token(&token));
    let operator = servers[0].operator();
    register(&staying, &json!({"Name": "expiring", "Check": {"TTL": "1h", "DeregisterCriticalServiceAfter": "1m"}}));
    register(&staying, &json!({"Name": "abandoned", "Check": {"TTL": "1h", "DeregisterCriticalServiceAfter": "1h"}}));
    register(&staying, &json!({"Name": "retired"}));
    register(&leaving, &json!({"Name": "left"}));
    register(&leaving, &json!({"Name": "drained"}));
    step("register", || operator.register("external", "10.1.0.1"));
    let meta = json!({"consul-lease-ttl": "10s"});
    let leased = json!({"Node": "job1", "Address": "10.1.0.2", "NodeMeta": meta, "Service": {"Service": "leased"}});
    step("register", || operator.ok("PUT", "/v1/catalog/register", &leased));
    wait("the critical one is posted", || has_statuses(&receiver, "abandoned", &["firing"]));

    for service in ["abandoned", "retired"] {
        step("deregister", || staying.ok("PUT", &format!("/v1/agent/service/deregister/{service}"), &Value::Null));
    }
    step("deregister", || operator.deregister("external", "10.1.0.1"));
    step("drain", || leaving.ok("PUT", "/v1/agent/service/maintenance/drained?enable=true", &Value::Null));
    step("leave", || leaving.run("leave"));
    for service in ["left", "leased"] {
        wait("the loss is posted", || has_statuses(&receiver, service, &["firing"]));
    }
    contains(&receiver.text(), &["Service left has lost its last instance, which was on web2"]).unwrap();
    wait("the removal is posted", || has_statuses(&receiver, "abandoned", &["firing", "removed"]));
    wait("the critical one expires", || operator.finds("/v1/catalog/service/expiring", &[]).map(drop));

    let leader = leader_of(&servers, &operator);
    hold("the followers notice", 4, || Ok(()));
    servers[leader].stop();
    servers[leader].start();
    register(&staying, &json!({"Name": "left"}));
    wait("a return is posted", || has_statuses(&receiver, "left", &["firing", "resolved"]));
    hold("nothing else is posted", QUIET_SECONDS / 3, || {
        has_statuses(&receiver, "expiring", &["firing"])?;
        has_statuses(&receiver, "leased", &["firing"])?;
        has_statuses(&receiver, "retired", &[])?;
        has_statuses(&receiver, "drained", &[])?;
        has_statuses(&receiver, "external", &[])
    });
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_message_names_the_datacenter_that_has_taken_over() {
    let receiver = WebhookReceiver::start();
    let primary = receiver.machine("server1").initialized();
    let mut other = Machine::new("server2").federated(&primary.invite("-datacenter=dc2"));
    let operator = primary.operator();
    let standby = other.with_token(&primary.management_token());
    wait("they are linked", || operator.reaches("dc2"));
    for service in ["db", "queue"] {
        wait("register the standby", || standby.register(service, "10.2.0.1"));
    }
    step("fail over by a query", || operator.create_query("queue", &json!({"Datacenters": ["dc2"]})));
    for service in ["cache", "db", "queue"] {
        step("fail", || operator.set_health(service, "10.1.0.1", "critical"));
    }
    let taken_over = |service: &str| format!("Service {service} has no healthy instance. dc2 has taken over.");
    wait("the query's failover is posted", || contains(&receiver.text(), &[&taken_over("queue")]));
    wait("the others are posted", || receiver.fires("dc1/services-down/db"));
    assert_eq!(receiver.text().matches("taken over").count(), 1, "{}", receiver.text());

    let members = json!([{"Peer": "dc2"}, {"Peer": "dc1"}]);
    let group = json!({"Kind": "sameness-group", "Name": "all", "DefaultForFailover": true, "Members": members});
    step("fail over by name", || operator.ok("PUT", "/v1/config", &group));
    wait("the later failover is posted", || contains(&receiver.text(), &[&taken_over("db")]));
    step("a service without a standby is posted once", || has_statuses(&receiver, "cache", &["firing"]));

    other.kill();
    wait("the loss of the preferred site is posted", || contains(&receiver.text(), &["dc1 has taken over"]));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn maintenance_hides_no_loss_and_is_no_recovery() {
    let receiver = WebhookReceiver::start();
    let (servers, token) = start_servers(&receiver);
    let host = Machine::new("web1").joined(&servers[0].invite("-client"));
    let agent = host.with_token(&token);
    let maintain = |service: &str| {
        step("drain", || agent.ok("PUT", &format!("/v1/agent/service/maintenance/{service}?enable=true"), &Value::Null))
    };
    register(&agent, &json!({"Name": "broken", "Check": {"TTL": "1h"}}));
    register(&agent, &json!({"Name": "patched"}));
    maintain("patched");
    let meta = json!({"consul-lease-ttl": "10s"});
    let leased = json!({"Node": "job1", "Address": "10.1.0.2", "NodeMeta": meta, "Service": {"Service": "patched"}});
    step("register", || servers[0].operator().ok("PUT", "/v1/catalog/register", &leased));
    wait("the critical one is posted", || has_statuses(&receiver, "broken", &["firing"]));

    maintain("broken");
    wait("the loss of the other instance is posted", || has_statuses(&receiver, "patched", &["firing"]));
    wait("maintenance ends the alert as a removal", || has_statuses(&receiver, "broken", &["firing", "removed"]));
}
