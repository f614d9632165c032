//! Alerts arrive at receivers that limit, reject or authenticate messages, and `status` says when they cannot.

use anyhow::ensure;
use serde_json::json;
use tribune_integration::agent::contains;
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};

use super::{SECRET, WebhookReceiver};

fn refusal(status: &str, body: &str) -> Option<String> {
    Some(format!("{status}\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_refused_alert_and_a_small_limit_hold_up_no_other_alert() {
    let receiver = WebhookReceiver::start();
    receiver.object_with(|_, body| {
        if body.len() > 4000 {
            refusal("413 Content Too Large", "too large")
        } else if body.contains("services-down/banned") {
            refusal("400 Bad Request", "unwanted word")
        } else {
            None
        }
    });
    let mut server = receiver.machine("server1").initialized();
    let operator = server.operator();
    let names: Vec<String> = (0..200).map(|number| format!("service-{number}")).collect();
    for name in names.iter().map(String::as_str).chain(["banned"]) {
        step("register", || operator.set_health(name, "10.1.0.1", "critical"));
    }
    wait("the others arrive", || {
        names.iter().try_for_each(|name| receiver.fires(&format!("dc1/services-down/{name}")))
    });

    server.stop();
    server.start();
    server.wait_for_management();
    step("register", || operator.set_health("later", "10.1.0.1", "critical"));
    wait("a later one arrives", || receiver.fires("dc1/services-down/later"));
    step("send a test message", || server.run("alerts test"));
    step("status still has the refusal", || contains(&server.run("status")?, &["400 Bad Request: unwanted word"]));
    assert_eq!(receiver.statuses("dc1/services-down/service-0"), ["firing"]);

    receiver.object_with(|_, _| None);
    wait("the refused one arrives", || receiver.fires("dc1/services-down/banned"));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn retry_after_is_honored() {
    let receiver = WebhookReceiver::start();
    receiver.object_with(|_, _| refusal("429 Too Many Requests\r\nretry-after: 30", "slow down"));
    let server = receiver.machine("server1").initialized();
    step("register", || server.operator().set_health("web", "10.1.0.1", "critical"));
    let has_one_request = || {
        let count = receiver.state.lock().unwrap().objections;
        ensure!(count == 1, "{count} requests");
        Ok(())
    };
    wait("it is tried", has_one_request);
    hold("it is not tried again", 15, has_one_request);
    receiver.object_with(|_, _| None);
    wait("it arrives", || receiver.fires("dc1/services-down/web"));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_chat_gets_only_text_with_its_headers_and_no_secret_is_shown() {
    const TOKEN: &str = "h3ader-t0ken";
    let receiver = WebhookReceiver::start();
    // A receiver that repeats the request in its error.
    receiver.object_with(|head, _| refusal("403 Forbidden", &format!("denied: {head}")));
    let alerts = json!({"format": "text", "headers": {"Authorization": format!("Bearer {TOKEN}")}});
    let server = receiver.machine("server1").configured(&json!({"alerts": alerts, "log_level": "trace"})).initialized();
    let operator = server.operator();
    let error = server.run("alerts test").unwrap_err().to_string();
    let status = server.run("status").unwrap();
    for output in [&error, &status] {
        contains(output, &["403 Forbidden: denied: POST /*** HTTP/1.1", "authorization: ***"]).unwrap();
    }
    let bundle = server.path("bundle");
    let capture = format!("debug -duration=10s -interval=5s -archive=false -output={}", bundle.display());
    step("capture a debug bundle", || server.run(&capture));
    let search =
        std::process::Command::new("grep").args(["-r", "-e", SECRET, "-e", TOKEN]).arg(bundle).output().unwrap();
    assert_eq!(search.status.code(), Some(1), "{search:?}");
    for output in [error, status, operator.get("/v1/agent/self").unwrap().text(), server.read("log")] {
        assert!(!output.contains(SECRET) && !output.contains(TOKEN), "{output}");
    }

    receiver.object_with(|head, _| if head.contains(TOKEN) { None } else { refusal("401 Unauthorized", "") });
    let check = json!({"CheckID": "c", "Name": "[Log in](https://login.test/) @all", "Status": "critical"});
    let node = json!({"Node": "db1", "Address": "10.1.0.1", "Check": check});
    step("register", || operator.ok("PUT", "/v1/catalog/register", &node));
    wait("the check is posted", || contains(&receiver.text(), &["A check of db1 is critical", "Log in"]));
    for markup in ["](", "https://", "login.test", "@all"] {
        assert!(!receiver.text().contains(markup), "{}", receiver.text());
    }
    assert!(receiver.messages().iter().all(|message| message.as_object().unwrap().keys().eq(["text"])));
}

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn status_names_a_server_without_the_webhook_and_a_client_with_it() {
    let receiver = WebhookReceiver::start();
    let first = receiver.machine("server1").initialized();
    let second = Machine::new("server2").joined(&first.invite("-server"));
    let client =
        receiver.machine("web1").configured(&json!({"alerts": {"log": true}})).joined(&first.invite("-client"));
    let token = first.management_token();
    for host in [&first, &second, &client] {
        let warning = ["Server server2 has no alerts.webhook"];
        wait("every host warns", || contains(&host.with_token(&token).run("status")?, &warning));
    }

    let agent = client.with_token(&token);
    step("the client warns", || {
        contains(&agent.run("status")?, &["only servers post alerts", "Set it on every server"])
    });
    step("its test fails", || contains(&agent.try_run("alerts test")?.1, &["only servers post alerts"]));
    contains(&client.read("log"), &["alerts.webhook has no effect on a client agent"]).unwrap();
    let check = json!({"Name": "disk", "TTL": "1h", "Status": "passing"});
    step("register", || agent.ok("PUT", "/v1/agent/check/register", &check));
    step("fail", || agent.ok("PUT", "/v1/agent/check/fail/disk", &json!(null)));
    wait("the leader posts its check", || receiver.fires("dc1/checks-critical/web1"));
    assert_eq!(client.read("log").matches("check alert").count(), 1);
    assert!(receiver.messages().iter().all(|message| message["sender"] == "server1"), "{:#?}", receiver.messages());
}
