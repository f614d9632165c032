//! Random changes of the catalog and of permissions.

use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::json;
use tribune_integration::Request;
use tribune_integration::agent::{Agent, READ_ALL};

use crate::federation::exports::exports;
use crate::federation::replicas::{put, register, send};
use crate::gate::replicas::{Lab, POLICIES, RESTRICTED, ReaderToken, SERVICES};

/// The rules that a policy can have.
pub(crate) const RULES: [&str; 4] = [
    READ_ALL,
    r#"node_prefix "a-" { policy = "read" } service_prefix "" { policy = "read" }"#,
    r#"node_prefix "b-" { policy = "read" } service "web" { policy = "read" }"#,
    r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } service "web" { policy = "deny" }"#,
];
/// Number of nodes that change at random.
const NODES: u8 = 4;
/// The nodes that always have a healthy instance of `web`.
const STABLE_NODES: [&str; 2] = ["a-stable", "b-stable"];
/// Number of random changes per datacenter and step.
const CHANGES: usize = 10;

impl Lab {
    /// Makes random changes in each datacenter, and updates the instances on its stable nodes.
    pub(crate) fn write_everywhere(&mut self) {
        for site in self.sites() {
            for node in STABLE_NODES {
                self.last_port += 1;
                send(self.federation.dc(site), &register(node, SERVICES[0], self.last_port));
            }
            // These come last, so that no later write makes up for a wakeup that they have missed.
            for _ in 0..CHANGES {
                self.last_port += 1;
                send(self.federation.dc(site), &random_change(&mut self.rng, self.last_port));
            }
        }
    }

    /// Gives each policy other rules, and may take it out of effect in one datacenter.
    pub(crate) fn change_policies(&mut self) {
        for name in POLICIES {
            let excluded = self.random_site();
            let primary = self.federation.dc(0);
            let old = send(primary, &Request::new("GET", &format!("/v1/acl/policy/name/{name}"))).json().unwrap();
            let others: Vec<_> = RULES.into_iter().filter(|rules| old["Rules"] != *rules).collect();
            let mut policy = json!({"Name": name, "Rules": pick(&mut self.rng, &others)});
            if self.rng.random_bool(0.5) {
                let included = self.sites().filter(|site| *site != excluded);
                policy["Datacenters"] = included.map(|site| self.federation.dc(site).datacenter()).collect();
            }
            println!("  {policy}");
            send(primary, &put(&format!("/v1/acl/policy/{}", old["ID"].as_str().unwrap()), &policy));
        }
    }

    /// Gives the global token and one local token the other policy.
    pub(crate) fn change_tokens(&mut self) {
        for (token, site) in [(ReaderToken::Global, 0), (ReaderToken::Local, self.random_site())] {
            self.write_token(token, site, POLICIES[1 - self.policy_of(token, site)]);
        }
    }

    /// Returns the number of the policy that a token has now.
    pub(super) fn policy_of(&self, token: ReaderToken, site: usize) -> usize {
        let read = Request::new("GET", &format!("/v1/acl/token/{}", token.accessor(site)));
        let stored = send(self.federation.dc(site), &read).json().unwrap();
        POLICIES.into_iter().position(|name| stored["Policies"][0]["Name"] == name).unwrap()
    }

    /// Creates or updates a token.
    pub(crate) fn write_token(&self, token: ReaderToken, site: usize, policy: &str) {
        println!("  {token:?} token of site {site}: {policy}");
        let cluster = self.federation.dc(site);
        let accessor = token.accessor(site);
        let exists = send(cluster, &Request::new("GET", "/v1/acl/tokens")).text().contains(&accessor);
        let target = if exists { format!("/v1/acl/token/{accessor}") } else { "/v1/acl/token".to_owned() };
        let body = json!({
            "AccessorID": accessor, "SecretID": token.secret(site), "Local": token == ReaderToken::Local,
            "Policies": [{"Name": policy}],
        });
        send(cluster, &put(&target, &body));
    }

    /// Exports one service, or all of them.
    pub(crate) fn change_exports(&mut self, site: usize) {
        let service = pick(&mut self.rng, &[SERVICES[0], SERVICES[1], "*"]);
        println!("  site {site} exports {service}");
        send(self.federation.dc(site), &put("/v1/config", &exports(service, "dc*")));
    }

    pub(crate) fn set_restricted(&mut self, is_restricted: bool) {
        if self.is_restricted != is_restricted {
            let verb = if is_restricted { "restrict" } else { "unrestrict" };
            let command = format!("federation {verb} {}", self.federation.dc(RESTRICTED).datacenter());
            println!("  {command}");
            Agent::new(self.federation.dc(0), 0).run(&command).unwrap();
            self.is_restricted = is_restricted;
        }
    }
}

/// Returns an idempotent change of an instance, a check or a node.
fn random_change(rng: &mut StdRng, port: u16) -> Request {
    // The ID depends only on the number, so the other prefix renames the node, into or out of a token's view.
    let number = rng.random_range(0..NODES);
    let node = format!("{}-{number}", pick(rng, &["a", "a", "b"]));
    let id = format!("00000000-0000-4000-8000-1{number:011}");
    // Likewise, an instance can keep its ID and move to the other service.
    let instance = pick(rng, &["one", "two"]);
    let status = pick(rng, &["passing", "critical"]);
    let tags = [pick(rng, &["blue", "green"]), pick(rng, &["v1", "v2", "v3"])];
    let service = json!({
        "ID": instance, "Service": pick(rng, &SERVICES), "Port": port, "Tags": tags,
        "Meta": {"version": port.to_string()}, "Weights": {"Passing": 1 + port % 5, "Warning": 1},
    });

    let mut registration = json!({"ID": id, "Node": node, "Address": format!("10.0.1.{number}")});
    match rng.random_range(0..10) {
        0 => return put("/v1/catalog/deregister", &json!({"Node": node})),
        1 => return put("/v1/catalog/deregister", &json!({"Node": node, "ServiceID": instance})),
        2 => return put("/v1/catalog/deregister", &json!({"Node": node, "CheckID": "node"})),
        3 => registration["Check"] = json!({"Name": "node", "Status": status, "Output": port.to_string()}),
        4 => {
            registration["Address"] = json!(format!("10.0.2.{number}"));
            registration["NodeMeta"] = json!({"version": port.to_string()});
        }
        5..8 => {
            registration["Service"] = service;
            registration["Check"] = json!({"Name": instance, "ServiceID": instance, "Status": status});
        }
        _ => registration["Service"] = service,
    }
    put("/v1/catalog/register", &registration)
}

fn pick(rng: &mut StdRng, choices: &[&'static str]) -> &'static str {
    choices[rng.random_range(0..choices.len())]
}
