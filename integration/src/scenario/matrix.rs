//! Runs scenarios through every entry point of a production-like deployment, and compares the responses.
//!
//! ```text
//!   dc2: server, client agent ── ?dc=dc1 ──▶ dc1: leader, two followers, client agent
//! ```
//!
//! All agents use TLS. Scenarios share the deployment, one at a time, and what a scenario wrote is removed after each
//! run. The agents of dc2 have the names of agents of dc1, so that a session created through dc2 has a node in dc1.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::entry_point::{Condition, DATACENTER, EntryPoint, is_agent_path};
use super::{Scenario, access_control};
use crate::cluster::{TestCluster, long_election_timeout};
use crate::federation::{Federation, FederationSettings, Member};
use crate::http::{Request, Response};
use crate::node::merge_json;
use crate::program::Program;

/// Prefix of all node names.
const NODE_LABEL: &str = "scenario";
const AUTOPILOT_PATH: &str = "/v1/operator/autopilot/configuration";
/// Response headers that may differ between two runs at the same entry point.
const VOLATILE_HEADERS: [&str; 8] = [
    "age",
    "connection",
    "content-length",
    "date",
    "transfer-encoding",
    "x-cache",
    "x-tribune-node",
    "x-tribune-request-id",
];
/// Headers that are added to every response from another datacenter.
const SANDBOX_HEADERS: [&str; 2] = ["content-security-policy", "x-content-type-options"];

/// Two federated datacenters that scenarios are run against.
pub struct EntryPointMatrix {
    federation: Federation,
    /// The conditions that hold at all entry points.
    conditions: Vec<Condition>,
    /// The autopilot configuration that the datacenter started with.
    autopilot: Value,
}

impl EntryPointMatrix {
    /// Starts the datacenters, with the `# config:` of all `scenarios` on every agent.
    pub fn start(program: &Program, scenarios: &[Scenario], has_acl: bool) -> Result<Self> {
        let mut configuration = long_election_timeout();
        scenarios.iter().for_each(|scenario| merge_json(&mut configuration, &scenario.configuration));
        if has_acl {
            merge_json(&mut configuration, &access_control::configuration());
        }

        let member =
            |datacenter, servers| Member { label: NODE_LABEL.to_owned(), ..Member::new(datacenter, servers, 1) };
        let members = vec![member(DATACENTER, 3), member("dc2", 1)];
        let settings = FederationSettings { program: program.clone(), members, configuration, linked: false };
        let federation = Federation::start_with(settings)?;
        let autopilot = federation.dc(0).node(0).json(AUTOPILOT_PATH)?;
        if has_acl {
            let agents = federation.dcs().iter().flat_map(|dc| dc.servers().chain(dc.clients()).map(|it| dc.node(it)));
            access_control::finish_setup(federation.dc(0).node(0), agents)?;
        }

        let mut conditions = vec![Condition::Cluster, Condition::of_acl(has_acl)];
        conditions.extend(program.is_consul().then_some(Condition::Consul));
        Ok(Self { federation, conditions, autopilot })
    }

    /// Runs a scenario through each entry point. Returns one message for each entry point at which a step failed or got
    /// a different response than at an earlier one.
    pub fn run(&self, scenario: &Scenario) -> Result<Vec<String>> {
        let mut first_responses = BTreeMap::new();
        let mut failures = Vec::new();
        let entries = self.entry_points()?;
        let leader = &entries[0];

        // Requests about the agent are never sent to a remote entry point, so it would only repeat a local run.
        let repeats_local =
            |entry: &EntryPoint<'_>| entry.meets_any(&[Condition::Remote]) && scenario.targets().all(is_agent_path);
        for entry in entries.iter().filter(|entry| !entry.meets_any(&scenario.skip_if) && !repeats_local(entry)) {
            let outcome = scenario.run_at(entry, |line, response| {
                let outline = outline(response);
                let (label, first) = first_responses.entry(line).or_insert_with(|| (entry.label, outline.clone()));
                ensure!(outline == *first, "the response is\n{outline}\nbut at the {label} it was\n{first}");
                Ok(())
            });
            if outcome.is_err() && entry.meets_any(&[Condition::Acl]) {
                send(leader, access_control::reset_anonymous_token())?;
            }
            failures.extend(outcome.err().map(|error| format!("at the {}: {error:#}", entry.label)));
            let cleaned = self.clean_up(scenario, entry, leader);
            cleaned.with_context(|| format!("cleaning up after {}", scenario.path.display()))?;
        }
        Ok(failures)
    }

    /// Removes what a scenario can have written through `entry`, judging by the paths of its writes.
    fn clean_up(&self, scenario: &Scenario, entry: &EntryPoint<'_>, leader: &EntryPoint<'_>) -> Result<()> {
        let writes = scenario.steps.iter().map(|step| &step.request).filter(|request| request.method != "GET");
        let wrote =
            |prefixes: &[&str]| writes.clone().any(|write| prefixes.iter().any(|it| write.target.starts_with(it)));
        if wrote(&["/v1/agent/"]) {
            reset_agent(entry)?;
        }
        if wrote(&["/v1/query"]) {
            remove_listed(leader, "/v1/query", "DELETE", "/v1/query")?;
        }
        if wrote(&["/v1/session/"]) {
            remove_listed(leader, "/v1/session/list", "PUT", "/v1/session/destroy")?;
        }
        if wrote(&["/v1/kv/", "/v1/txn"]) {
            send(leader, Request::new("DELETE", "/v1/kv/?recurse"))?;
        }
        if wrote(&["/v1/catalog/", "/v1/txn"]) {
            reset_catalog(leader, &entry.name)?;
        }
        if wrote(&[AUTOPILOT_PATH]) {
            send(leader, Request::new("PUT", AUTOPILOT_PATH).body(self.autopilot.to_string()))?;
        }
        Ok(())
    }

    /// The leader comes first.
    fn entry_points(&self) -> Result<[EntryPoint<'_>; 5]> {
        use Condition::{Client, Remote};
        let local = self.federation.dc(0);
        let remote = self.federation.dc(1);
        let (leader, followers) = local.roles()?;
        let client = |dc: &TestCluster| dc.clients().start;
        let entry = |label, node, agent: usize, conditions: &[Condition]| EntryPoint {
            label,
            node,
            agent: local.node(agent),
            name: local.name(agent),
            conditions: [conditions, &self.conditions].concat(),
        };
        Ok([
            entry("leader", local.node(leader), leader, &[]),
            entry("follower", local.node(followers[0]), followers[0], &[]),
            entry("client agent", local.node(client(local)), client(local), &[Client]),
            entry("remote server", remote.node(0), 0, &[Remote]),
            entry("remote client agent", remote.node(client(remote)), client(local), &[Remote, Client]),
        ])
    }
}

/// The part of a response that must be equal at all entry points, whatever the step expects: the status, the headers,
/// and the text of an error. Words with a digit are masked, because they are indexes, IDs or node names.
fn outline(response: &Response) -> String {
    let mut headers: Vec<_> = response.headers.iter().map(|(name, value)| (name.to_lowercase(), value)).collect();
    headers.retain(|(name, _)| !VOLATILE_HEADERS.contains(&name.as_str()) && !SANDBOX_HEADERS.contains(&name.as_str()));
    // A redirect from another datacenter is rebuilt without its markup.
    headers.retain(|(name, _)| response.status != 301 || name != "content-type");
    headers.sort();
    let mut text: String = headers.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
    if response.status >= 400 {
        text.push_str(&response.text());
    }
    let is_separator = |character: char| !character.is_ascii_alphanumeric() && character != '-';
    let mask = |word| if str::contains(word, |character: char| character.is_ascii_digit()) { "#" } else { word };
    format!("{}\n{}", response.status, text.split_inclusive(is_separator).map(mask).collect::<String>())
}

/// Ends the agent's maintenance, and deregisters its services and checks.
fn reset_agent(entry: &EntryPoint<'_>) -> Result<()> {
    send(entry, Request::new("PUT", "/v1/agent/maintenance?enable=false"))?;
    for (kind, list) in [("service", "/v1/agent/services"), ("check", "/v1/agent/checks")] {
        // One deregistration can remove several: a sidecar goes with its service.
        while let Some(id) = get(entry, list)?.as_object().and_then(|all| all.keys().next()) {
            send(entry, Request::new("PUT", &format!("/v1/agent/{kind}/deregister/{id}")))?;
        }
    }
    Ok(())
}

/// Sends `METHOD path/ID` for each object that `list` returns.
fn remove_listed(entry: &EntryPoint<'_>, list: &str, method: &str, path: &str) -> Result<()> {
    let objects = get(entry, list)?;
    field_values(&objects, "ID").try_for_each(|id| send(entry, Request::new(method, &format!("{path}/{id}"))).map(drop))
}

/// Deregisters all nodes that are not agents, and the checks that were added to the node `agent`.
fn reset_catalog(entry: &EntryPoint<'_>, agent: &str) -> Result<()> {
    let nodes = get(entry, "/v1/catalog/nodes?leader")?;
    let checks = get(entry, &format!("/v1/health/node/{agent}?leader"))?;
    let nodes = field_values(&nodes, "Node").filter(|node| !node.starts_with(NODE_LABEL));
    let checks = field_values(&checks, "CheckID").filter(|check| *check != "serfHealth");
    let checks = checks.map(|check| json!({"Node": agent, "CheckID": check}));
    for body in nodes.map(|node| json!({"Node": node})).chain(checks) {
        send(entry, Request::new("PUT", "/v1/catalog/deregister").body(body.to_string()))?;
    }
    Ok(())
}

fn field_values<'a>(list: &'a Value, field: &'a str) -> impl Iterator<Item = &'a str> {
    list.as_array().into_iter().flatten().filter_map(move |item| item[field].as_str())
}

fn get(entry: &EntryPoint<'_>, target: &str) -> Result<Value> {
    send(entry, Request::new("GET", target))?.json()
}

fn send(entry: &EntryPoint<'_>, request: Request) -> Result<Response> {
    let target = request.target.clone();
    let response = entry.send(request)?;
    ensure!(response.status == 200, "{target} returned {}: {}", response.status, response.text());
    Ok(response)
}
