//! `tribune maint -drain` and `tribune health -wait` on enrolled hosts, with the token of one service. The steps share
//! one datacenter, because starting it takes most of the time.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::thread;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::machine::{Machine, tribune};
use tribune_integration::step::{step, wait};
use tribune_integration::{Backend, request_shutdown};

#[test]
#[ignore = "slow; run .ci/run"]
fn instances_are_drained_and_awaited_safely() {
    let mut server = Machine::new("server1").initialized();
    let ttl = json!({"dns_config": {"service_ttl": {"w*": "1s"}}});
    let mut hosts = ["web1", "web2"].map(|name| Machine::new(name).configured(&ttl).joined(&server.invite("-client")));
    let token = step("a token", || server.run("acl token create -format=json -service-identity=web"));
    let token = serde_json::from_str::<Value>(&token).unwrap()["SecretID"].as_str().unwrap().to_owned();
    let agents = hosts.each_ref().map(|host| host.with_token(&token));

    step("bad flags", || refuse_bad_flags(&agents[0]));
    step("a late registration", || await_registration(&mut hosts[0], &token));
    step("the last instance", || protect_the_last_instance(&hosts[0], &agents));
    step("an earlier report", || discard_earlier_reports(&agents));
    step("two drains", || drain_both_at_once(&agents));
    step("an interruption", || interrupt_a_drain(&hosts[0], &token));
    step("an earlier probe", || probe_again(&hosts[0], &agents[0]));
    step("no permission", || exits(&hosts[0].agent(), "health -wait=1h web", 1, &["Permission denied"]));

    step("a hidden node", || {
        let rules = r#"service "web" { policy = "read" } node "web1" { policy = "read" }"#;
        let limited = server.operator().using(&server.operator().create_token("limited", rules)?);
        exits(&limited, "health -wait=1h web", 1, &["may not read all instances"])?;
        exits(&limited, "health -wait=1h -node=web2 web", 1, &["node:read"])?;
        exits(&limited, "health -wait=1h -node=web1 web", 0, &["passing"])
    });
    step("a stopped agent", || keep_an_unconfirmed_drain(&mut hosts[0], &agents));

    server.kill();
    step("no servers", || {
        exits(&agents[0], "maint -enable -service=web -drain=0s -force -timeout=2s", 1, &["Nothing was changed"])?;
        exits(&agents[0], "health -wait=2s web", 1, &["The health of web is unknown after 2s"])
    });
}

fn exits(agent: &Agent, arguments: &str, code: i32, texts: &[&str]) -> Result<()> {
    let (found, output) = agent.try_run(arguments)?;
    ensure!(found == Some(code), "`{arguments}` exited with {found:?}: {output}");
    contains(&output, texts)
}

fn spawn(host: &Machine, token: &str, arguments: &str) -> Result<Child> {
    let mut command: Command = tribune(arguments);
    command.env("CONSUL_HTTP_ADDR", host.http().to_string()).env("CONSUL_HTTP_TOKEN", token);
    Ok(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
}

fn register(agent: &Agent) -> Result<()> {
    let service = json!({"Name": "web", "Port": 80, "Check": {"TTL": "1h"}});
    agent.ok("PUT", "/v1/agent/service/register", &service)?;
    report_passing(agent)
}

fn report_passing(agent: &Agent) -> Result<()> {
    agent.ok("PUT", "/v1/agent/check/pass/service:web", &Value::Null).map(drop)
}

fn served(agent: &Agent) -> Result<usize> {
    Ok(agent.get("/v1/health/service/web?passing&consistent")?.json()?.as_array().map_or(0, Vec::len))
}

fn refuse_bad_flags(agent: &Agent) -> Result<()> {
    for (arguments, text) in [
        ("maint -disable -drain=5s", "-drain may only be provided with -enable"),
        ("maint -enable -service= -drain=5s", "-service is empty"),
        ("maint -enable -force", "may only be provided with -drain"),
        ("maint -enable -drain=5", "with a unit"),
        ("maint -enable -drain=-1s", "positive duration"),
        ("maint -enable -drain=1s -node=web1 -service=nothing", "does not have \"nothing\" on node \"web1\""),
        ("maint -enable -drain=1s -node=web1 -datacenter=dc9", "No such datacenter"),
        ("health -wait=1h -datacenter=dc9 web", "No such datacenter"),
        ("health -wait=1m", "-wait requires a service"),
        ("health -node=web1 web", "may only be provided with -wait"),
        ("health -wait=1m -datacenter=_all web", "follows one datacenter"),
    ] {
        exits(agent, arguments, 1, &[text])?;
    }
    Ok(())
}

fn await_registration(host: &mut Machine, token: &str) -> Result<()> {
    let agent = host.with_token(token);
    exits(&agent, "health -wait=3s web", 3, &["no instance of web is registered"])?;
    host.stop();
    let waiting = spawn(host, token, "health -wait=2m web")?;
    host.start();
    wait("the agent is back", || register(&agent));
    let output = waiting.wait_with_output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

fn protect_the_last_instance(host: &Machine, [one, other]: &[Agent; 2]) -> Result<()> {
    let refusal = ["takes the last healthy instance of web", "-force", "Nothing was changed"];
    exits(one, "maint -enable -service=web -drain=0s", 1, &refusal)?;
    exits(other, "maint -enable -node=web1 -service=web -drain=0s", 1, &refusal)?;
    let whole_node = host.run_as_root("maint -enable -drain=0s").map_or_else(|error| error.to_string(), |_| "".into());
    contains(&whole_node, &refusal)?;
    ensure!(served(one)? == 1);

    let forced = host.run_as_root("maint -enable -drain=0s -force")?;
    contains(&forced, &["last healthy instance of web", "Waiting 1s for DNS caches", "Drained node \"web1\""])?;
    ensure!(served(one)? == 0);
    host.run_as_root("maint -disable")?;
    ensure!(served(one)? == 0, "the report from before the drain counts");
    report_passing(one)?;
    register(other)?;
    one.run("health -wait=1m web").map(drop)
}

fn discard_earlier_reports([one, other]: &[Agent; 2]) -> Result<()> {
    for (agent, flags) in [(one, "-service=web"), (other, "-node=web1 -service=web")] {
        agent.run(&format!("maint -enable {flags}"))?;
        agent.run(&format!("maint -disable {flags}"))?;
        ensure!(served(one)? == 2, "plain maintenance has discarded a result");

        agent.run(&format!("maint -enable -reason=upgrade -drain=0s {flags}"))?;
        exits(one, "health web", 0, &["upgrade (drained)"])?;
        agent.run(&format!("maint -disable {flags}"))?;
        ensure!(served(one)? == 1, "the report from before the drain counts");
        exits(agent, "health -wait=3s web", 2, &["no result since the drain ended", "1 of 2 instances"])?;
        agent.run("health -wait=1m -node=web2 web")?;
        report_passing(one)?;
        agent.run("health -wait=1m -node=web1 -instance=web web")?;
    }
    Ok(())
}

fn drain_both_at_once(agents: &[Agent; 2]) -> Result<()> {
    for _ in 0..3 {
        let outcomes = thread::scope(|scope| {
            let drain = |agent| scope.spawn(move || Agent::try_run(agent, "maint -enable -service=web -drain=0s"));
            agents.each_ref().map(drain).map(|drain| drain.join().unwrap().unwrap())
        });
        let drained: Vec<_> = agents.iter().zip(&outcomes).filter(|(_, (code, _))| *code == Some(0)).collect();
        let [(winner, _)] = drained[..] else { anyhow::bail!("not exactly one was drained: {outcomes:?}") };
        ensure!(served(winner)? == 1, "{outcomes:?}");
        winner.run("maint -disable -service=web")?;
        report_passing(winner)?;
        winner.run("health -wait=1m web")?;
    }
    Ok(())
}

fn interrupt_a_drain(host: &Machine, token: &str) -> Result<()> {
    let mut drain = spawn(host, token, "maint -enable -service=web -drain=1h")?;
    let mut line = String::new();
    BufReader::new(drain.stdout.take().unwrap()).read_line(&mut line)?;
    request_shutdown(&mut drain)?;
    let output = drain.wait_with_output()?;
    ensure!(output.status.code() == Some(1) && line.contains("no longer answer"), "{line}: {output:?}");
    contains(&String::from_utf8(output.stderr)?, &["stays enabled", "tribune maint -disable -service=web"])?;
    let agent = host.with_token(token);
    ensure!(served(&agent)? == 1);
    agent.run("maint -disable -service=web").map(drop)
}

/// Without any maintenance, the catalog has the result of the stopped application for an hour.
fn probe_again(host: &Machine, agent: &Agent) -> Result<()> {
    let mut backend = Backend::start("web", host.address)?;
    let check = json!({"TCP": backend.address(), "Interval": "1h", "Status": "passing", "FailuresBeforeCritical": 999});
    agent.ok("PUT", "/v1/agent/service/register", &json!({"ID": "probed", "Name": "web", "Check": check}))?;
    backend.kill();
    exits(agent, "health -wait=4s -instance=probed web", 2, &["a new probe has failed"])?;
    backend.revive()?;
    host.run_as_root("health -wait=1m -node=_agent web")?;
    agent.ok("PUT", "/v1/agent/service/deregister/probed", &Value::Null).map(drop)
}

/// The servers must not end a drain themselves, because they have only the results from before it.
fn keep_an_unconfirmed_drain(host: &mut Machine, [one, other]: &[Agent; 2]) -> Result<()> {
    one.run("maint -enable -service=web -drain=0s")?;
    let expected = served(other)?;
    host.stop();
    // It succeeds only if the host has been marked as failed by then.
    other.try_run("maint -disable -node=web1 -service=web")?;
    ensure!(served(other)? <= expected);
    host.start();
    wait("the agent ends the drain", || other.run("maint -disable -node=web1 -service=web").map(drop));
    wait("only a report is missing", || exits(other, "health web", 2, &["no result since the drain ended"]));
    report_passing(one)?;
    other.run("health -wait=1m web").map(drop)
}
