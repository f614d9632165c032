//! A traffic rule in two datacenters that were set up by invitation. Every check asks a server and a client agent of
//! each. The rules for single records have unit tests in `tribune-core`.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tribune_integration::agent::Agent;
use tribune_integration::step::{step, wait};
use tribune_integration::{Federation, FederationSettings, Member};

pub(crate) const BLUE: &str = "10.1.0.1";
pub(crate) const GREEN: &str = "10.1.0.2";

/// The client agent of dc1, which runs both instances.
const HOST: usize = 3;

/// Number of queries after which a tag with a tenth of the traffic has certainly been drawn.
const QUERIES: usize = 200;

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn every_agent_follows_a_rule_also_without_a_quorum_and_after_a_restart() {
    let members = vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 1)];
    let mut federation = step("set up", || Federation::start_invited(FederationSettings::linked(members)));
    let host = Agent::new(federation.dc(0), HOST);
    step("register", || register_both(&host));
    step("create the names", || create_names(&federation));
    expect(&federation, &[&[BLUE, GREEN]]);

    let owner =
        host.using(&step("create a token", || host.create_token("web", r#"service "web" { policy = "write" }"#)));
    for (blue, green, answers) in [(90, 10, &[&[BLUE][..], &[GREEN]][..]), (0, 1, &[&[GREEN]])] {
        wait("set the rule", || owner.ok("PUT", "/v1/config", &rule(blue, green)).map(drop));
        expect(&federation, answers);
    }
    step("the HTTP API lists both", || {
        ensure!(host.get("/v1/health/service/web?passing")?.json()?.as_array().map(Vec::len) == Some(2));
        Ok(())
    });
    step("delete the rule", || owner.ok("DELETE", "/v1/config/service-traffic/web", &Value::Null));
    expect(&federation, &[&[BLUE, GREEN]]);
    step("set the rule", || owner.ok("PUT", "/v1/config", &rule(1, 0)));
    expect(&federation, &[&[BLUE]]);

    step("lose the quorum", || [1, 2].into_iter().try_for_each(|server| federation.dc_mut(0).kill(server)));
    for (status, address) in [("critical", GREEN), ("passing", BLUE)] {
        step("update the check", || host.ok("PUT", "/v1/agent/check/update/service:blue", &json!({"Status": status})));
        expect(&federation, &[&[address]]);
    }
    step("restore the quorum", || [1, 2].into_iter().try_for_each(|server| federation.dc_mut(0).restart(server)));
    for number in [0, 1] {
        step("stop an agent of dc2", || federation.dc_mut(1).kill(number));
        step("start it", || federation.dc_mut(1).restart(number));
    }
    expect(&federation, &[&[BLUE]]);
}

pub(crate) fn rule(blue: u16, green: u16) -> Value {
    let shares = json!([{"Tag": "blue", "Share": blue}, {"Tag": "green", "Share": green}]);
    json!({"Kind": "service-traffic", "Name": "web", "Shares": shares})
}

pub(crate) fn register_both(host: &Agent) -> Result<()> {
    for (tag, address) in [("blue", BLUE), ("green", GREEN)] {
        let check = json!({"TTL": "1h", "Status": "passing"});
        let service = json!({"ID": tag, "Name": "web", "Tags": [tag], "Address": address, "Port": 80, "Check": check});
        host.ok("PUT", "/v1/agent/service/register", &service)?;
    }
    Ok(())
}

/// Creates a prepared query in each datacenter, and lets dc2 fail over to dc1.
fn create_names(federation: &Federation) -> Result<()> {
    let remote = Agent::new(federation.dc(1), 0);
    Agent::new(federation.dc(0), 0).create_query("web", &json!({}))?;
    remote.create_query("web", &json!({"Datacenters": ["dc1"]}))?;
    let group = json!({
        "Kind": "sameness-group", "Name": "both", "DefaultForFailover": true, "IncludeLocal": true,
        "Members": [{"Peer": "dc1"}],
    });
    remote.ok("PUT", "/v1/config", &group).map(drop)
}

/// Waits until exactly these answers occur, for every name at every agent.
#[track_caller]
fn expect(federation: &Federation, expected: &[&[&str]]) {
    let queries = if expected.len() > 1 { QUERIES } else { 10 };
    for (datacenter, number) in [(0, 0), (0, HOST), (1, 0), (1, 1)] {
        let agent = Agent::new(federation.dc(datacenter), number);
        for name in ["web.service", "web.service.dc1", "web.service._all", "web.query", "web.query.dc1"] {
            wait(&format!("agent {number} of dc{} answers {name} with {expected:?}", datacenter + 1), || {
                let answers = (0..queries).map(|_| agent.addresses(name)).collect::<Result<BTreeSet<_>>>()?;
                ensure!(answers.iter().eq(expected), "the answers are {answers:?}");
                Ok(())
            });
        }
    }
}
