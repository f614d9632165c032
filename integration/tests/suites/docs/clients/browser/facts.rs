//! Discovery, failover and the notices about an outage are true.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tribune_integration::step::wait;
use tribune_integration::{
    Browser, ClusterSettings, Federation, FederationSettings, LinkCondition, Member, NodeSettings, Request,
    TestCluster, TestNode, free_port, merge_json,
};

use super::assert_readable;

/// The client agent of `dc1` in a federation.
const CLIENT: usize = 1;

fn with_ui() -> Value {
    json!({"ui_config": {"enabled": true}})
}

fn page(node: &TestNode, path: &str) -> String {
    format!("http://{}/ui/{path}", node.http())
}

fn register(agent: &TestNode, node: &str, service: &str, status: &str) {
    let instance = json!({"Node": node, "Address": "10.0.0.1", "Service": {"Service": service, "Port": 8000},
        "Check": {"CheckID": service, "Name": "answers", "ServiceID": service, "Status": status}});
    wait("the instance is registered", || agent.put("/v1/catalog/register", &instance).map(drop));
}

/// Starts `dc1` with a client agent, and `dc2`. Each fails over to the other.
fn start_federation() -> Federation {
    let members = vec![Member::new("dc1", 1, 1), Member::new("dc2", 1, 0)];
    let settings = FederationSettings { configuration: with_ui(), ..FederationSettings::linked(members) };
    let federation = Federation::start_with(settings).unwrap();
    for (number, other) in [(0, "dc2"), (1, "dc1")] {
        let group = json!({"Kind": "sameness-group", "Name": "all", "DefaultForFailover": true, "IncludeLocal": true,
            "Members": [{"Peer": other}]});
        federation.dc(number).node(0).put("/v1/config", &group).unwrap();
    }
    federation
}

/// Runs the `dig` command of the open page, and checks that the page shows its status and its records.
fn agrees_with_dig(browser: &Browser) -> Result<()> {
    let command = browser.text("aside .copyable code")?;
    let command = format!("{} SRV +noall +comments +answer", command.split_once(" SRV").context("no dig command")?.0);
    let output = String::from_utf8(Command::new("sh").args(["-c", &command]).output()?.stdout)?;
    let status = output.split_once("status: ").and_then(|(_, rest)| rest.split(',').next()).context(output.clone())?;
    let records: Vec<&str> = output.lines().filter_map(|line| Some(line.split_once("SRV")?.1.trim())).collect();

    let shown = browser.text("aside .answer")?;
    let has_all = shown.starts_with(status) && records.iter().all(|record| shown.contains(record));
    ensure!(has_all && shown.matches(".consul.").count() == records.len(), "the page has {shown:?}, but dig: {output}");
    Ok(())
}

/// Opens a service's page, and waits until Discovery agrees with `dig` and has `text`.
fn discovers(browser: &Browser, address: &str, text: &str) {
    browser.open(address).unwrap();
    wait(&format!("{address} agrees with dig"), || agrees_with_dig(browser));
    browser.wait_for_text("aside", text).unwrap();
}

/// Returns the programs that have looked a service up in the datacenter of `agent`.
fn clients_of(agent: &TestNode, service: &str) -> Value {
    agent.json(&format!("/v1/tribune/clients?service={service}")).unwrap()["Services"][0]["Clients"].clone()
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn discovery_shows_the_answer_of_dig_for_any_name() {
    let mut configuration = json!({"dns_config": {"only_passing": true, "service_ttl": {"web": "5s"}}});
    merge_json(&mut configuration, &with_ui());
    merge_json(&mut configuration, &json!({"ports": {"http": free_port().unwrap()}}));
    let mut node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
    for service in ["pay.v2", "web", "-f x", "café"] {
        register(&node, "n1", service, "passing");
    }
    register(&node, "n1", "slow", "warning");
    let browser = Browser::start(node.dir()).unwrap();

    for (service, text) in [
        ("pay.v2", "This query is for service v2"),
        ("web", "NOERROR, TTL 5 s 1 1 8000 n1.node.dc1.consul."),
        ("-f%20x", "NOERROR"),
        ("caf%C3%A9", "NOERROR"),
        ("slow", "dns_config.only_passing excludes"),
    ] {
        discovers(&browser, &page(&node, &format!("dc1/services/{service}")), text);
    }
    assert_readable(&browser, [page(&node, "dc1/services/pay.v2")]);

    node.configure(&json!({"ports": {"dns": -1}})).unwrap();
    node.kill().unwrap();
    node.relaunch().unwrap();
    wait("the agent has restarted", || node.json("/v1/catalog/service/web").map(drop));
    browser.open(&page(&node, "dc1/services/web")).unwrap();
    assert!(!browser.wait_for_text("aside", "This agent has no DNS port").unwrap().contains("dig"));
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn discovery_shows_the_answer_for_the_dns_token_as_far_as_the_reader_may_see_it() {
    let mut settings = NodeSettings::with_access_control();
    merge_json(&mut settings.configuration, &with_ui());
    let node = TestNode::start_with(settings).unwrap();
    register(&node, "open", "web", "passing");
    register(&node, "secret", "web", "passing");
    let set_dns_token = |policy: &str, rules: &str| {
        node.put("/v1/agent/token/dns", &json!({"Token": node.token(policy, rules).unwrap()})).unwrap();
    };
    let browser = Browser::start(node.dir()).unwrap();
    let web = page(&node, "dc1/services/web");
    let narrow = r#"service "web" { policy = "read" } node "open" { policy = "read" }"#;

    set_dns_token("nothing", r#"key "a" { policy = "read" }"#);
    discovers(&browser, &web, "DNS token may read no services");
    set_dns_token("other", r#"service "db" { policy = "read" } node_prefix "" { policy = "read" }"#);
    discovers(&browser, &web, "Check that this agent's DNS token may read this service");
    set_dns_token("narrow", narrow);
    discovers(&browser, &web, "open.node.dc1.consul.");
    set_dns_token("all", r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#);
    discovers(&browser, &web, "secret.node.dc1.consul.");

    browser.open(&page(&node, "login")).unwrap();
    browser.fill("token", &format!("{}\u{e007}", node.token("reader", narrow).unwrap())).unwrap();
    browser.wait_for_text("main", "in dc1").unwrap();
    browser.open(&web).unwrap();
    browser.wait_for_text("aside", "open.node.dc1.consul. Records of instances that are not visible").unwrap();
    assert!(!browser.text("main").unwrap().contains("secret"));
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn discovery_marks_a_cached_answer_and_counts_as_no_lookup() {
    let mut federation = start_federation();
    let [server, client, remote] = [federation.dc(0).node(0), federation.dc(0).node(CLIENT), federation.dc(1).node(0)];
    let browser = Browser::start(server.dir()).unwrap();
    for service in ["web", "db", "marker"] {
        register(server, "near", service, "critical");
        register(remote, "far", service, "passing");
    }
    register(server, "near", "cache", "passing");

    for (agent, service) in [(server, "web"), (client, "db")] {
        for datacenter in ["dc1", "dc2"] {
            browser.open(&page(agent, &format!("{datacenter}/services/{service}"))).unwrap();
            browser.wait_for_text("aside .answer", "far.node.dc2.consul.").unwrap();
        }
    }
    // Lookups are reported in the background, so a later one shows that the pages would have been by now.
    browser.open(&page(client, "dc1/services/marker")).unwrap();
    wait("a real lookup is counted", || {
        agrees_with_dig(&browser)?;
        ensure!([server, remote].iter().all(|agent| clients_of(agent, "marker").is_array()));
        Ok(())
    });
    for service in ["web", "db"] {
        assert_eq!([clients_of(server, service), clients_of(remote, service)], [Value::Null, Value::Null], "{service}");
    }
    assert!(!browser.text("aside").unwrap().contains("Cached answer"));

    federation.set_all(LinkCondition::Refused).unwrap();
    for (agent, datacenter) in [(server, "dc1"), (server, "dc2"), (client, "dc1"), (client, "dc2")] {
        let address = page(agent, &format!("{datacenter}/services/web"));
        discovers(&browser, &address, "Cached answer. dc2 has not confirmed these instances");
    }

    discovers(&browser, &page(client, "dc1/services/cache"), "near.node.dc1.consul.");
    federation.dc_mut(0).kill(0).unwrap();
    browser.wait_for_text("aside", "Cached answer. No server has confirmed these instances").unwrap();
    agrees_with_dig(&browser).unwrap();
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn the_overview_names_the_datacenter_that_serves_a_failed_service() {
    let federation = start_federation();
    let [server, client, remote] = [federation.dc(0).node(0), federation.dc(0).node(CLIENT), federation.dc(1).node(0)];
    let browser = Browser::start(server.dir()).unwrap();
    register(server, "near", "web", "passing");
    register(remote, "far", "web", "passing");
    browser.open(&page(client, "dc1")).unwrap();
    register(server, "near", "web", "critical");
    browser.wait_for_text("[data-key='service web']", "Served from dc2").unwrap();
    browser.wait_for_text("h1", "web is down, and served from dc2").unwrap();
    assert_readable(&browser, [page(client, "dc1")]);
    browser.open(&page(remote, "dc1")).unwrap();
    browser.wait_for_text("[data-key='service web']", "Served from dc2").unwrap();

    // Without the group, only a prepared query fails over.
    browser.open(&page(server, "dc1")).unwrap();
    assert_eq!(Request::new("DELETE", "/v1/config/sameness-group/all").send(server.http()).unwrap().status, 200);
    wait("nothing fails over", || {
        ensure!(!browser.text("main")?.contains("from dc2"));
        Ok(())
    });
    let query = json!({"Name": "any-web", "Service": {"Service": "web", "Failover": {"Datacenters": ["dc2"]}}});
    assert_eq!(Request::new("POST", "/v1/query").body(query.to_string()).send(server.http()).unwrap().status, 200);
    browser.wait_for_text("[data-key='service web']", "Served from dc2 through a prepared query").unwrap();
    assert_eq!([clients_of(server, "web"), clients_of(remote, "web")], [Value::Null, Value::Null]);

    federation.set_all(LinkCondition::Refused).unwrap();
    browser.wait_for_text("[data-key='service web']", "cached and may be down too").unwrap();
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_lost_quorum_is_the_first_and_only_notice() {
    let settings = ClusterSettings { servers: 3, clients: 1, configuration: with_ui(), ..ClusterSettings::default() };
    let mut cluster = TestCluster::start_with(settings).unwrap();
    register(cluster.node(0), "n1", "web", "passing");
    let dir = tempfile::tempdir().unwrap();
    let browser = Browser::start(dir.path()).unwrap();
    let survivor = cluster.kill_all_but_one().unwrap();

    for agent in [cluster.node(survivor), cluster.node(3)] {
        browser.open(&page(agent, "dc1")).unwrap();
        browser.wait_for_text("main", "Start servers until 2 of 3 are running").unwrap();
        for path in ["", "/services", "/services/web", "/nodes", "/kv", "/history", "/servers", "/datacenters"] {
            browser.open(&page(agent, &format!("dc1{path}"))).unwrap();
            let notices = browser.run("return document.querySelectorAll('.notice').length").unwrap();
            let text = browser.text("main").unwrap();
            assert!(notices == 1 && text.starts_with("dc1 has no leader"), "{path} has {notices} notices: {text}");
        }
    }
    assert_readable(&browser, [page(cluster.node(survivor), "dc1")]);
    browser.click("Details").unwrap();
    browser.wait_for_text(".notice", "Restart it on").unwrap();
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn the_remedy_for_a_cut_link_has_its_port_and_a_readable_time() {
    let federation = start_federation();
    let server = federation.dc(0).node(0);
    let browser = Browser::start(server.dir()).unwrap();
    let port = federation.join_address(1).rsplit_once(':').unwrap().1;
    federation.set_all(LinkCondition::Refused).unwrap();

    for path in ["dc1", "dc1/datacenters", "dc2"] {
        browser.open(&page(server, path)).unwrap();
        let text = browser.wait_for_text(".notice", "Check its servers").unwrap();
        assert!(text.contains(&format!("their port {port};")), "{path}: {text}");
        assert!(text.starts_with("Datacenter dc2 has been unreachable for ") && text.contains(" UTC)"), "{text}");
    }
}
