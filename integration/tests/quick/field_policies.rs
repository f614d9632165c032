//! Real-world ACL policies for agents, DNS, Prometheus, Vault, Patroni, Terraform and user services: each permits what
//! its client needs and denies anything beyond that.

use std::fmt::Write as _;

use serde_json::Value;
use tribune_integration::{NodeSettings, Request, Response, TestNode};

/// Blocks of a comment, the rules, and requests sent with those rules, each with its expected status and, after `->`,
/// text that the response must contain. `{ID}` is the most recently created ID.
const POLICIES: &str = r##"
# An agent: its own node, and the services that it compares its own with.
node "scenario" { policy = "write" } service_prefix "" { policy = "read" }
200 PUT catalog/register {"Node":"scenario","Address":"127.0.0.1","NodeMeta":{"rack":"7"}}
200 PUT coordinate/update {"Node":"scenario","Coord":{"Vec":[0,0,0,0,0,0,0,0],"Error":1.5,"Adjustment":0,"Height":0.00001}}
200 GET catalog/services -> consul
403 PUT catalog/register {"Node":"other","Address":"127.0.0.1"}
403 PUT agent/service/register {"Name":"web"}

# DNS.
node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }
200 GET health/service/consul -> serfHealth
200 GET catalog/nodes -> scenario
403 GET agent/self
403 PUT agent/service/register {"Name":"web"}

# A service that registers itself and finds others.
service "web" { policy = "write" } node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }
200 PUT agent/service/register {"Name":"web","Check":{"TTL":"1h"}}
200 PUT agent/check/pass/service:web
200 PUT agent/service/maintenance/web?enable=true
200 GET health/service/consul -> serfHealth
403 PUT agent/service/register {"Name":"db"}
403 PUT agent/service/register {"ID":"web","Name":"db"}
403 PUT agent/check/register {"Name":"disk","TTL":"1h"}
200 PUT agent/service/deregister/web

# Prometheus.
agent_prefix "" { policy = "read" } node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }
200 GET agent/self -> dc1
200 GET agent/metrics
200 GET catalog/services -> consul
200 GET health/service/consul -> serfHealth
403 GET kv/app
403 PUT agent/reload

# Vault that keeps its data here.
key_prefix "vault/" { policy = "write" } service "vault" { policy = "write" } session_prefix "" { policy = "write" } agent_prefix "" { policy = "read" } node_prefix "" { policy = "read" }
200 GET agent/self -> dc1
200 PUT agent/service/register {"ID":"vault:127.0.0.1:8200","Name":"vault","Tags":["standby"],"Check":{"CheckID":"vault-sealed","TTL":"1h","Status":"passing"}}
200 PUT agent/check/fail/vault-sealed?note=Vault+Sealed
200 PUT session/create {"Name":"Vault Lock","TTL":"15s"}
200 PUT kv/vault/core/lock?acquire={ID}&flags=3304740253564472344 -> true
200 PUT txn [{"KV":{"Verb":"set","Key":"vault/core/a","Value":"YQ=="}},{"KV":{"Verb":"delete","Key":"vault/core/b"}}] -> vault/core/a
200 GET kv/vault/?keys&separator=/ -> vault/core/
409 PUT txn [{"KV":{"Verb":"set","Key":"vault/core/b","Value":"YQ=="}},{"KV":{"Verb":"set","Key":"other","Value":"YQ=="}}]
404 GET kv/vault/core/b
403 PUT kv/other 1
403 PUT agent/service/register {"Name":"web"}
200 PUT session/destroy/{ID}
200 PUT agent/service/deregister/vault:127.0.0.1:8200

# Patroni, and Terraform's state.
key_prefix "service/pg/" { policy = "write" } session_prefix "" { policy = "write" }
200 PUT session/create {"Name":"pg-one","TTL":"15s","Behavior":"delete","LockDelay":"0.001s"}
200 PUT kv/service/pg/leader?acquire={ID} one -> true
200 PUT session/renew/{ID}
200 GET kv/service/pg/?recurse=1 -> service/pg/leader
403 PUT kv/service/other/leader?acquire={ID} one
403 DELETE kv/service/?recurse=1
403 GET agent/self
200 DELETE kv/service/pg/?recurse=1
200 PUT session/destroy/{ID}

# Vault that hands out tokens.
acl = "write"
200 PUT acl/policy {"Name":"made","Rules":"key_prefix \"\" { policy = \"read\" }"}
200 PUT acl/token {"Description":"Vault","Policies":[{"Name":"made"}],"ServiceIdentities":[{"ServiceName":"web"}],"Local":true}
200 GET acl/token/{ID} -> Vault
200 DELETE acl/token/{ID}
403 GET kv/app
403 GET operator/raft/configuration

# Backups need a management token, since a snapshot holds every secret: to read access control is not enough.
acl = "read" operator = "write"
200 GET acl/tokens
403 GET snapshot
"##;

#[test]
fn real_world_policies_grant_exactly_the_intended_access() {
    let node = TestNode::start_with(NodeSettings::with_access_control()).unwrap();
    let mut wrong = String::new();
    for (number, policy) in POLICIES.trim().split("\n\n").enumerate() {
        let mut lines = policy.lines();
        let title = lines.next().unwrap();
        let rules = lines.next().unwrap();
        let secret = node.token(&format!("field-{number}"), rules).unwrap();
        let mut user = PolicyUser { node: &node, secret, last_id: String::new() };
        for line in lines {
            if let Err(response) = user.check(line) {
                writeln!(wrong, "{title}\n    {line}\n    was answered {response}").unwrap();
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
}

/// A caller whose token has one policy.
struct PolicyUser<'a> {
    node: &'a TestNode,
    secret: String,
    /// The value of `{ID}`.
    last_id: String,
}

impl PolicyUser<'_> {
    /// Sends the request of a line. Returns an unexpected response as the error.
    fn check(&mut self, line: &str) -> Result<(), String> {
        let line = line.replace("{ID}", &self.last_id);
        let (request, expected) = line.split_once(" -> ").unwrap_or((&line, ""));
        let mut words = request.splitn(4, ' ');
        let mut word = || words.next().unwrap_or_default();
        let status = word();
        let method = word();
        let path = word();
        let body = word();
        let response = self.send_request(method, path, body);
        if response.status.to_string() != status || !response.text().contains(expected) {
            return Err(format!("{}: {}", response.status, response.text()));
        }
        if method == "PUT"
            && let Some(id) = created_id(&response)
        {
            self.last_id = id;
        }
        Ok(())
    }

    fn send_request(&self, method: &str, path: &str, body: &str) -> Response {
        let request = Request::new(method, &format!("/v1/{path}")).header("X-Consul-Token", &self.secret);
        request.body(body).send(self.node.http()).unwrap()
    }
}

/// Returns the ID of the object that a request created, if any.
fn created_id(response: &Response) -> Option<String> {
    let created: Value = response.json().ok()?;
    created["AccessorID"].as_str().or(created["ID"].as_str()).map(str::to_owned)
}
