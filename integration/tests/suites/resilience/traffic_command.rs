//! What users see of a traffic rule in two datacenters that were set up by invitation: the command, the history, the
//! status, and the weights of Nacos clients at a client agent and in the other datacenter.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::nacos::PORT;
use tribune_integration::step::{step, wait};
use tribune_integration::{Federation, FederationSettings, Member};

use crate::fixtures::nacos::{send, weights};
use crate::fixtures::nacos_grpc::GrpcClient;

/// The number of dc1's client agent, which runs the instances and the commands.
const CLIENT: usize = 3;

/// The Nacos subscribers: the number of their datacenter and of their agent, and their name for `web` in dc1.
const SUBSCRIBERS: [(usize, usize, &str); 4] =
    [(0, 0, "web"), (0, CLIENT, "web"), (0, CLIENT, "web.query.consul"), (1, 1, "web.service.dc1.consul")];

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn a_rule_is_set_explained_and_followed_by_nacos_through_outages() {
    let mut sites = step("set up", ReleaseSites::start);
    sets_and_records(&sites);
    names_mistakes(&sites);
    covers_several_datacenters(&sites);
    outlasts_the_quorum(&mut sites);
}

fn sets_and_records(sites: &ReleaseSites) {
    let deployer = &sites.deployer;
    prints(deployer, "traffic web", 0, &["web has no traffic rule"]);
    let table = "web blue 90% 90% 1 of 1 web green 10% 10% 1 of 1 web (others) 0% 0% 1 of 1";
    prints(deployer, "traffic set web blue=90 green=10", 0, &[table, "as registered", "web also runs in dc2"]);
    sites.expect_weights(&[9000.0, 1000.0, 0.0]);
    prints(deployer, "traffic set web blue=50% green=50%", 0, &["It was: blue=90 green=10"]);
    sites.expect_weights(&[5000.0, 5000.0, 0.0]);

    let changes = ["no rule → blue=90 green=10", "blue=90 green=10 → blue=50 green=50"];
    prints(deployer, "history -service=web", 0, &changes);
    prints(&sites.operator, "history -service=web", 0, &["green=50 by token"]);
    prints(&sites.operator, "status", 0, &["Traffic rules: 1."]);
    let rules: Value = serde_json::from_str(&step("list", || deployer.run("traffic -format=json"))).unwrap();
    assert_eq!((&rules[0]["Datacenter"], &rules[0]["Shares"][1]["EffectivePercent"]), (&json!("dc1"), &json!(50.0)));
}

fn names_mistakes(sites: &ReleaseSites) {
    let operator = &sites.operator;
    prints(operator, "traffic wbe", 1, &["Did you mean web?"]);
    prints(operator, "traffic set wbe blue=100", 0, &["dc1 has no instance of wbe", "Did you mean web?"]);
    prints(operator, "traffic remove wbe", 0, &["Removed the traffic rule of wbe"]);
    prints(operator, "traffic set -datacenter=dc1,dc22 web blue=100", 1, &["No such datacenter"]);
    prints(operator, "traffic set web blue=90 gren=10", 0, &["It was: blue=50 green=50", "Did you mean green?"]);
    prints(operator, "status", 0, &["Warning: The traffic rule of web gives a share to gren"]);
    prints(&sites.deployer, "traffic set db blue=100", 1, &["Permission denied"]);
    prints(&sites.deployer, "traffic db", 1, &["Permission denied"]);
    step("register", || operator.register("idle", "10.0.0.1"));
    prints(operator, "traffic -stale idle", 0, &["idle has no traffic rule"]);
    for server in 0..CLIENT {
        let clients =
            step("list the clients", || Agent::new(sites.federation.dc(0), server).get("/v1/tribune/clients"));
        assert!(!clients.text().contains("idle"), "showing a rule counts as a lookup: {}", clients.text());
    }

    let without_nodes =
        step("create a token", || operator.create_token("blind", r#"service "web" { policy = "read" }"#));
    prints(&operator.using(&without_nodes), "traffic web", 0, &["web blue 90% unknown unknown"]);
}

fn covers_several_datacenters(sites: &ReleaseSites) {
    let rows = ["dc1 web green 10% 10% 1 of 1", "dc2 web blue 90% 100% 1 of 1 takes over from green"];
    prints(&sites.deployer, "traffic set -datacenter=_all web blue=90 green=10", 0, &rows);
    prints(&sites.deployer, "traffic -datacenter=dc1,dc2", 0, &rows);
    prints(&sites.deployer, "traffic remove -datacenter=_all web", 0, &["of web in dc1", "of web in dc2"]);
    sites.expect_weights(&[1.0, 1.0, 1.0]);
}

fn outlasts_the_quorum(sites: &mut ReleaseSites) {
    prints(&sites.deployer, "traffic set web blue=100 green=0", 0, &["standby"]);
    sites.expect_weights(&[10_000.0, 0.0, 0.0]);
    step("lose the quorum", || [1, 2].into_iter().try_for_each(|server| sites.federation.dc_mut(0).kill(server)));
    step("blue fails", || sites.operator.ok("PUT", "/v1/agent/check/fail/service:blue", &Value::Null));
    sites.expect_weights(&[10_000.0, 0.0]);
    wait("the standby takes over", || {
        contains(&sites.deployer.run("traffic web")?, &["no leader", "green 0% 100% 1 of 1 takes over"])
    });

    let remote = Agent::new(sites.federation.dc(1), 1);
    let parts = ["Set the traffic rule of web in dc2", "Error setting the traffic rule in dc1", "Repeat the command"];
    prints(&remote, "traffic set -datacenter=_all web blue=100", 2, &parts);
}

/// Runs a command, and checks its exit code and its output.
#[track_caller]
fn prints(agent: &Agent, command: &str, code: i32, parts: &[&str]) {
    let (found, output) = step(command, || agent.try_run(command));
    assert_eq!(found, Some(code), "{command}: {output}");
    step(command, || contains(&output, parts));
}

/// dc1 with three servers, and dc2 with one. Each has a client agent.
struct ReleaseSites {
    subscribers: Vec<GrpcClient>,
    federation: Federation,
    operator: Agent,
    /// Has only the permissions of the service.
    deployer: Agent,
}

impl ReleaseSites {
    fn start() -> Result<Self> {
        let members = [Member::new("dc1", 3, 1), Member::new("dc2", 1, 1)];
        let members = members.map(|member| member.configured(&json!({"ports": {"nacos": PORT}})));
        let federation = Federation::start_invited(FederationSettings::linked(members.into()))?;
        let operator = Agent::new(federation.dc(0), CLIENT);
        let remote = Agent::new(federation.dc(1), 1);
        for (agent, tag, port) in
            [(&operator, "blue", 80), (&operator, "green", 81), (&operator, "old", 82), (&remote, "blue", 80)]
        {
            let check = json!({"TTL": "1h", "Status": "passing"});
            let service = json!({"ID": tag, "Name": "web", "Tags": [tag], "Port": port, "Check": check});
            agent.ok("PUT", "/v1/agent/service/register", &service)?;
        }
        operator.create_query("web", &json!({"Datacenters": ["dc2"]}))?;
        let token =
            operator.create_token("web", r#"service "web" { policy = "write" } node_prefix "" { policy = "read" }"#)?;
        wait("dc2 has the token", || remote.accepts(&token));

        let subscribe = |(datacenter, node, name): (usize, usize, &str)| {
            let client = GrpcClient::connect(federation.dc(datacenter).node(node), "");
            client.subscribe(name);
            client
        };
        let subscribers = SUBSCRIBERS.map(subscribe).into();
        Ok(Self { subscribers, deployer: operator.using(&token), operator, federation })
    }

    /// Waits until the last push and the list over HTTP have these weights for every subscriber.
    #[track_caller]
    fn expect_weights(&self, expected: &[f64]) {
        for (client, (datacenter, node, name)) in self.subscribers.iter().zip(SUBSCRIBERS) {
            wait(&format!("{name} at agent {node} has the weights {expected:?}"), || {
                let pushed = client.pushes("NotifySubscriberRequest").last().map(|push| weights(&push["serviceInfo"]));
                let target = format!("ns/instance/list?serviceName={name}");
                let listed = send(self.federation.dc(datacenter).node(node), "GET", &target, &[]).json()?;
                ensure!(pushed.as_deref() == Some(expected) && weights(&listed) == expected, "{pushed:?} {listed}");
                Ok(())
            });
        }
    }
}
