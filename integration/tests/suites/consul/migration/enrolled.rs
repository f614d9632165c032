//! A datacenter that `init` and `join` have made in front of Consul, in every phase of a migration.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_api::invitation::InvitationCode;
use tribune_integration::agent::contains;
use tribune_integration::machine::{MANAGEMENT_FILE, Machine, has_text, succeeded, tribune};
use tribune_integration::step::{hold, step, wait};
use tribune_integration::{ClusterSettings, NodeLocation, TestCluster, long_election_timeout};

use crate::consul::lab::{APP, ROOT, Site, consul, has_length};
use crate::fixtures::token_api::Api;
use crate::resilience::backups::{restore, save};

/// Returns a host that stands in front of Consul's agent `number` from its first start, with these `acl` settings.
pub(crate) fn beside(consul: &TestCluster, number: usize, acl: &Value) -> Machine {
    let NodeLocation { host, ports } = consul.location(number);
    let takeover = json!({
        "http": format!("{}:{}", host.address, ports.http),
        "dns": format!("{}:{}", host.address, ports.dns),
        "data_dir": consul.node(number).data_dir(),
    });
    Machine::new(&consul.name(number)).at_address(host.address).configured(&json!({"takeover": takeover, "acl": acl}))
}

/// Returns the `acl` settings of a host of a [`Site`].
pub(crate) fn with_acls() -> Value {
    json!({"tokens": {"agent_recovery": "recovery"}})
}

/// Runs `init`, starts the agent, and waits until root can manage the hosts.
pub(crate) fn initialized(mut machine: Machine) -> Machine {
    step("init", || succeeded(machine.host_command("init").output()?));
    machine.start();
    wait("the first server is enrolled", || contains(&machine.run_as_root("invite hosts")?, &[&machine.name]));
    machine
}

/// Runs `invite` as root, and returns the invitation.
pub(crate) fn invite(server: &Machine, flags: &str) -> String {
    let output = step("invite", || server.run_as_root(&format!("invite {flags}")));
    output.split(' ').next().unwrap().to_owned()
}

/// Runs `join`, starts the agent, and waits until it reaches the leader.
pub(crate) fn joined(mut machine: Machine, invitation: &str) -> Machine {
    step("join", || machine.join("", invitation));
    machine.start();
    wait("the host reaches the leader", || machine.run_as_root("operator raft list-peers").map(drop));
    machine
}

/// Runs a takeover command with Consul's management token. It must succeed without `-accept`.
pub(crate) fn take_over(server: &Machine, command: &str) {
    step(command, || server.with_token(ROOT).run(&format!("takeover {command}")));
}

fn wait_for_status(machine: &Machine, texts: &[&str]) {
    wait("the status", || contains(&machine.run_as_root("status")?, texts));
}

fn is_refused(result: Result<String>, text: &str) -> Result<()> {
    match result {
        Ok(output) => anyhow::bail!("it has succeeded: {output}"),
        Err(error) => contains(&error.to_string(), &[text]),
    }
}

fn reset(machine: &Machine, token: &str) -> Result<String> {
    let mut command = tribune(&format!("reset -config-dir={}", machine.path("config").display()));
    if !token.is_empty() {
        command.env("CONSUL_HTTP_TOKEN", token).env("CONSUL_HTTP_ADDR", machine.http().to_string());
    }
    succeeded(command.output()?)
}

fn start_consul_without_acls() -> TestCluster {
    let configuration = long_election_timeout();
    let settings = ClusterSettings { program: consul(), servers: 1, clients: 1, configuration, ..Default::default() };
    let consul = TestCluster::start_with(settings).unwrap();
    Api(consul.http(0), "").wait_for("/v1/health/state/passing", has_length(2));
    consul
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn root_manages_the_hosts_while_consul_is_in_charge() {
    let site = Site::start(1);
    let host = |number| beside(&site.consul, number, &with_acls());
    let server = initialized(host(0));
    let reusable = invite(&server, "-client -uses=10");
    let client = joined(host(1), &reusable);
    wait_for_status(&client, &["Consul is in charge", "Running agents of Tribune: 2", &server.name]);

    let assert_managed = |client: Machine| {
        let revoked = invite(&server, "-client");
        let id = InvitationCode::parse(&revoked).unwrap().id;
        step("revoke", || server.run_as_root(&format!("invite revoke {id}")));
        step("list", || contains(&server.run_as_root("invite list")?, &["revoked", "open"]));
        step("a client host may not invite", || is_refused(client.run_as_root("invite -client"), "Permission denied"));
        step("nor may a token", || is_refused(server.with_token(ROOT).run("invite -client"), "with sudo"));
        step("the idle copy stays closed", || is_refused(server.run_as_root("kv put a b"), "Permission denied"));
        step("root cannot switch", || is_refused(server.run_as_root("takeover run"), "CONSUL_HTTP_TOKEN"));

        step("reset spares Consul", || is_refused(reset(&client, ROOT), "Consul's agent responded"));
        step("reset", || {
            let output = reset(&client, "")?;
            ensure!(output.contains("Left datacenter") && !output.contains("may still be taken"), "{output}");
            Ok(())
        });
        assert_eq!(site.consul_api(1).get("/v1/agent/self")["Member"]["Status"], 1);
        joined(host(1), &reusable)
    };
    let mut client = assert_managed(client);
    for commands in [&["check"][..], &["run", "undo"]] {
        wait("both agents run", || server.with_token(ROOT).run("takeover check").map(drop));
        commands.iter().for_each(|command| take_over(&server, command));
        client = assert_managed(client);
    }

    step("expel", || contains(&server.run_as_root(&format!("expel {}", client.name))?, &["gossip key is rotated"]));
    step("rotate the CA", || server.run_as_root("tls ca rotate"));
    wait("the expelled host knows", || is_refused(client.run_as_root("status"), "no longer enrolled"));
    drop(client);

    // This run copies the node of a host that has no agent of Tribune.
    for command in ["run", "undo"] {
        let accepted = "-accept=missing-agents,failed-agents";
        wait(command, || server.with_token(ROOT).run(&format!("takeover {command} {accepted}")).map(drop));
    }
    let client = joined(host(1), &invite(&server, "-client"));
    wait("the last switch", || server.with_token(ROOT).run("takeover run").map(drop));
    client.wait_for_dns();
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn an_enrolled_site_keeps_its_own_trust_through_every_switch() {
    let site = Site::start(3);
    let default_token = json!({"Token": APP});
    site.consul_api(3).put("/v1/agent/token/default", &default_token);
    Api(site.consul.http(3), APP).put("/v1/agent/service/register", &json!({"Name": "web", "Port": 80}));
    let host = |number| beside(&site.consul, number, &with_acls());
    let mut first = initialized(host(0));
    let for_servers = invite(&first, "-server -uses=3");
    let mut others = [1, 2].map(|number| joined(host(number), &for_servers));
    let client = joined(host(3), &invite(&first, "-client"));
    wait_for_status(&first, &[&format!("Voters: {}, {}, {}", first.name, others[0].name, others[1].name)]);
    let consul_file = |name| fs::read_to_string(site.consul.node(3).data_dir().join(name)).unwrap();
    let consul_keys: Vec<String> = serde_json::from_str(&consul_file("serf/local.keyring")).unwrap();
    let consul_tokens: Value = serde_json::from_str(&consul_file("acl-tokens.json")).unwrap();
    assert_eq!(client.read("data/node-id"), consul_file("node-id"));

    take_over(&first, "check");
    take_over(&first, "run");
    first.wait_for_management();
    step("root cannot go back", || is_refused(first.run_as_root("takeover undo"), "CONSUL_HTTP_TOKEN"));
    step("root's maintenance", || client.run_as_root("maint -enable"));
    let consul = site.consul_api(0);
    consul.wait_for("/v1/health/state/critical", has_length(1));
    step("and its end", || client.run_as_root("maint -disable"));
    consul.wait_for("/v1/health/state/critical", has_length(0));
    let tokens_before = consul.get("/v1/acl/tokens").as_array().unwrap().len();
    take_over(&first, "undo");
    assert!(has_length(tokens_before)(&consul.get("/v1/acl/tokens")));

    take_over(&first, "run");
    first.wait_for_management();
    step("the default token works", || client.agent().ok("PUT", "/v1/kv/app/key", &json!(1)));
    step("the service is there", || client.agent().resolves("web.service", &[&client.address.to_string()]));
    step("the invitation is kept", || first.lists(&for_servers, "open", 2));
    assert!(!client.stores(&consul_keys[0]) && !client.stores(consul_tokens["agent"].as_str().unwrap()));
    take_over(&first, "finish");

    step("rotate the CA", || first.run_as_root("tls ca rotate"));
    let mut added = Machine::new("added").joined(&invite(&first, "-server"));
    step("expel a server", || first.run_as_root(&format!("expel {}", others[1].name)));
    wait("three servers vote", || first.has_voters(3));
    save(&first);
    let backup = fs::read(first.path("backup")).unwrap();
    assert!(!has_text(&backup, ROOT) && !has_text(&backup, &first.management_token()));

    others.iter_mut().chain([&mut first, &mut added]).for_each(Machine::kill);
    let mut rebuilt = Machine::new("rebuilt").at_address(first.address).with_ports_of(&first);
    step("restore", || restore(&rebuilt, &first, ""));
    fs::write(rebuilt.path(MANAGEMENT_FILE), first.management_token()).unwrap();
    rebuilt.start();
    rebuilt.wait_for_management();
    wait("the client returns", || client.agent().get("/v1/kv/app/key").map(drop));
}

#[test]
#[ignore = "needs Consul; run .ci/consul"]
fn a_site_without_acls_stays_open_until_it_is_closed() {
    let consul = start_consul_without_acls();
    Api(consul.http(1), "nonsense").put("/v1/agent/service/register", &json!({"Name": "web", "Port": 80}));
    let acl = json!({"default_policy": "allow"});
    let host = |number| beside(&consul, number, &acl);
    let mut server = initialized(host(0));
    let client = joined(host(1), &invite(&server, "-client"));
    wait("check", || server.run_as_root("takeover check").map(drop));

    let application = client.with_token("nonsense");
    for command in ["run", "undo", "run", "finish"] {
        step(command, || server.run_as_root(&format!("takeover {command}")));
        for agent in [&application, &client.agent(), &server.with_token("nonsense")] {
            step("a write", || agent.ok("PUT", "/v1/kv/key", &json!(command)));
            step("a read", || agent.finds("/v1/health/service/web", &[&client.address.to_string()]));
        }
        if command == "run" {
            server.wait_for_management();
            step("management.token", || contains(&server.run("acl policy list")?, &["global-management"]));
            step("the anonymous token", || contains(&server.run("acl token list")?, &["Anonymous Token"]));
            step("no bootstrap", || server.agent().fails("PUT", "/v1/acl/bootstrap", 403, "no longer allowed"));
            step("a client host cannot undo", || is_refused(client.run_as_root("takeover undo"), "Permission denied"));
        }
    }
    step("register", || application.ok("PUT", "/v1/agent/service/register", &json!({"Name": "db", "Port": 1})));
    wait("it is synced", || client.agent().resolves("db.service", &[&client.address.to_string()]));
    step("unknown tokens manage nothing", || application.fails("GET", "/v1/acl/tokens", 403, "Permission denied"));
    hold("no instance lacks its token", 3, || {
        let stranded = server.operator().get("/v1/tribune/stranded")?.json()?;
        ensure!(has_length(0)(&stranded), "{stranded}");
        Ok(())
    });
    wait_for_status(&server, &["Anonymous requests are allowed", "open-acls.hcl"]);

    server.stop();
    let mut server = server.configured(&json!({"acl": {"default_policy": "deny"}}));
    server.start();
    server.wait_for_management();
    step("it is closed", || server.with_token("nonsense").fails("GET", "/v1/kv/key", 403, "ACL not found"));

    step("root registers", || server.run_as_root("services register -name=own"));
    server.stop();
    let [data, exported] = ["data", "data/exported"].map(|name| server.path(name).display().to_string());
    step("export", || succeeded(tribune(&format!("takeover export -data-dir={data} -node=n {exported}")).output()?));
    let mut files = server.files();
    files.retain(|path, _| path.starts_with(format!("{exported}/services")));
    assert!(files.len() == 1 && !files.values().any(|content| has_text(content, &server.node_token())));
}
