//! Compares every kind of reader with a consistent read at the source, after faults, a restore and permission changes.
//!
//! ```text
//!   dc1: three servers, two client agents     dc2: three servers, one client agent     each reads both datacenters
//! ```

use std::collections::BTreeMap;

use rand::RngExt;
use serde_json::json;
use tokio::runtime::Runtime;
use tribune_integration::{Federation, Member, Request, eventually};

use super::readers::{self, Ports, Reader, ports_in};
use super::{create_token, get, put, register, send, start};
use crate::LIMIT;

const DATACENTERS: [&str; 2] = ["dc1", "dc2"];
/// The last two exist in one datacenter each, so their lookups in the other one fail over.
const SERVICES: [&str; 4] = ["web", "api", "only-dc1", "only-dc2"];
/// The nodes that change at random.
const NODES: [&str; 6] = ["a-1", "a-2", "a-3", "b-1", "b-2", "b-3"];
/// The nodes that always have a healthy instance of each service of their datacenter.
const STABLE_NODES: [&str; 2] = ["a-stable", "b-stable"];
/// Number of random changes per datacenter and step.
const CHANGES: usize = 25;

/// The initial rules of the first token, and the wider and narrower ones that replace them.
const INITIAL: &str = r#"node_prefix "a-" { policy = "read" } service_prefix "" { policy = "read" }
                         service "api" { policy = "deny" }"#;
const WIDE: &str = r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;
const NARROW: &str = r#"node_prefix "b-" { policy = "read" } service_prefix "" { policy = "read" }
                        service "web" { policy = "deny" }"#;
/// The rules of the second token, which never change.
const FIXED: &str = r#"node_prefix "b-" { policy = "read" } service "api" { policy = "read" }
                       service_prefix "only-" { policy = "read" }"#;

/// The results of consistent reads, by the number of the datacenter, the number of the token, and the service.
type Views = BTreeMap<(usize, usize, &'static str), Ports>;

/// A reader and the view that it must equal.
struct Replica {
    description: String,
    /// The numbers of its datacenter and agent.
    at: (usize, usize),
    /// The datacenters that it reads, in failover order.
    sources: Vec<usize>,
    token: usize,
    service: &'static str,
    read: Reader,
}

struct Lab {
    replicas: Vec<Replica>,
    /// Runs the xDS clients.
    runtime: Runtime,
    federation: Federation,
    tokens: [String; 2],
    /// The views after the previous step.
    views: Views,
    last_port: u16,
}

#[test]
#[ignore = "slow; run .ci/run"]
fn every_replica_equals_the_view_of_its_token() {
    let mut lab = Lab::start();
    lab.change_both();
    lab.expect_convergence("the first changes");
    let snapshot = send(lab.federation.dc(0), &Request::new("GET", "/v1/snapshot")).body;
    lab.change_both();
    lab.expect_convergence("random changes");

    let leader = lab.federation.dc(0).wait_leader().unwrap();
    lab.federation.dc_mut(0).kill(leader).unwrap();
    lab.change_both();
    lab.expect_convergence("a killed leader");

    // Both servers miss changes of both datacenters.
    let follower = lab.federation.dc(1).followers().unwrap()[0];
    lab.federation.dc_mut(1).kill(follower).unwrap();
    lab.change_both();
    lab.federation.dc_mut(0).restart(leader).unwrap();
    lab.federation.dc_mut(1).restart(follower).unwrap();
    lab.expect_convergence("restarted servers");

    send(lab.federation.dc(0), &Request::new("PUT", "/v1/snapshot").body(snapshot));
    lab.expect_convergence("a restore");
    lab.set_rules(WIDE);
    lab.expect_convergence("a widened policy");
    lab.set_rules(NARROW);
    lab.expect_convergence("a narrowed policy");
    lab.change_both();
    lab.expect_convergence("the last changes");
}

impl Lab {
    fn start() -> Self {
        let federation = start(vec![Member::new("dc1", 3, 2), Member::new("dc2", 3, 1)]);
        let tokens = [create_token(&federation, "changing", INITIAL), create_token(&federation, "fixed", FIXED)];
        let runtime = Runtime::new().unwrap();
        let mut lab = Self { replicas: Vec::new(), runtime, federation, tokens, views: Views::new(), last_port: 0 };
        for local in 0..DATACENTERS.len() {
            let cluster = lab.federation.dc(local);
            let members = json!([{"Peer": DATACENTERS[1 - local]}]);
            let group = json!({"Kind": "sameness-group", "Name": "both", "IncludeLocal": true, "Members": members});
            send(cluster, &put("/v1/config", &group));
            for (token, agent) in cluster.clients().enumerate() {
                cluster.node(agent).put("/v1/agent/token/dns", &json!({"Token": lab.tokens[token]})).unwrap();
                lab.replicas
                    .extend(SERVICES.map(|it| lab.dns_readers((local, agent), token, it)).into_iter().flatten());
            }
            for agent in cluster.servers().chain(cluster.clients()) {
                for token in 0..lab.tokens.len() {
                    let replicas = SERVICES.map(|service| lab.readers_with_token((local, agent), token, service));
                    lab.replicas.extend(replicas.into_iter().flatten());
                }
            }
        }
        lab
    }

    /// Returns the DNS readers of a client agent whose DNS token is `token`.
    fn dns_readers(&self, at: (usize, usize), token: usize, service: &'static str) -> Vec<Replica> {
        let (local, agent) = at;
        let remote = 1 - local;
        let address = self.federation.dc(local).node(agent).dns();
        let replica = |name: String, sources| {
            let read = readers::dns(address, &name);
            Replica { description: format!("DNS {name}"), at, sources, token, service, read }
        };
        vec![
            replica(format!("{service}.service"), vec![local]),
            replica(format!("{service}.service.{}", DATACENTERS[remote]), vec![remote]),
            replica(format!("{service}.service.both.sg"), vec![local, remote]),
        ]
    }

    /// Returns the readers that present a token: of the cache of the other datacenter, and at a client agent, watchers.
    fn readers_with_token(&self, at: (usize, usize), token: usize, service: &'static str) -> Vec<Replica> {
        let (local, agent) = at;
        let remote = 1 - local;
        let cluster = self.federation.dc(local);
        let address = cluster.http(agent);
        let secret = &self.tokens[token];
        let replica = |description: &str, source, read: Reader| Replica {
            description: description.to_owned(),
            at,
            sources: vec![source],
            token,
            service,
            read,
        };

        let cached = format!("/v1/health/service/{service}?passing&dc={}&cached", DATACENTERS[remote]);
        let mut replicas = vec![replica(&cached, remote, readers::polling(address, get(&cached, secret)))];
        if cluster.clients().contains(&agent) {
            let remote_name = format!("{service}.service.{}", DATACENTERS[remote]);
            replicas.extend([
                replica("blocking query", local, readers::blocking(address, service, secret)),
                replica("local xDS name", local, readers::xds(&self.runtime, address, service, secret)),
                replica("remote xDS name", remote, readers::xds(&self.runtime, address, &remote_name, secret)),
            ]);
        }
        replicas
    }

    /// Makes random changes in each datacenter, and updates every instance on its stable nodes.
    fn change_both(&mut self) {
        for source in 0..DATACENTERS.len() {
            let services = [SERVICES[0], SERVICES[1], SERVICES[2 + source]];
            let mut requests: Vec<_> = (0..CHANGES).map(|_| random_change(&services, self.next_port())).collect();
            for node in STABLE_NODES {
                requests.extend(services.map(|service| register(node, service, self.next_port())));
            }
            for request in requests {
                send(self.federation.dc(source), &request);
            }
        }
    }

    fn next_port(&mut self) -> u16 {
        self.last_port += 1;
        self.last_port
    }

    /// Replaces the rules of the first token, and waits until the secondary datacenter has them.
    fn set_rules(&self, rules: &str) {
        let read = Request::new("GET", "/v1/acl/policy/name/changing");
        let policy = send(self.federation.dc(0), &read).json().unwrap();
        let target = format!("/v1/acl/policy/{}", policy["ID"].as_str().unwrap());
        send(self.federation.dc(0), &put(&target, &json!({"Name": "changing", "Rules": rules})));
        let is_replicated = || Ok(send(self.federation.dc(1), &read).json()?["Rules"] == rules);
        eventually("the policy is replicated", LIMIT, is_replicated).unwrap();
    }

    /// Waits until all replicas on running agents equal their views, which `step` must have changed.
    fn expect_convergence(&mut self, step: &str) {
        let previous = std::mem::take(&mut self.views);
        let mut differences = Vec::new();
        let converged = eventually(&format!("all replicas converge after {step}"), LIMIT, || {
            self.views = self.read_views();
            let is_running = |it: &&Replica| self.federation.dc(it.at.0).node(it.at.1).running();
            differences = self.replicas.iter().filter(is_running).filter_map(|it| it.difference(&self.views)).collect();
            Ok(differences.is_empty())
        });
        assert!(converged.is_ok(), "{converged:?}\n{}", differences.join("\n"));
        assert_ne!(self.views, previous, "{step} changed no view");
    }

    fn read_views(&self) -> Views {
        let mut views = Views::new();
        for (source, cluster) in self.federation.dcs().iter().enumerate() {
            for (token, secret) in self.tokens.iter().enumerate() {
                for service in SERVICES {
                    let read = get(&format!("/v1/health/service/{service}?passing&consistent"), secret);
                    views.insert((source, token, service), ports_in(&send(cluster, &read)).unwrap());
                }
            }
        }
        views
    }
}

impl Replica {
    /// Describes how this replica differs from the first of its sources that has an instance, if it does.
    fn difference(&self, views: &Views) -> Option<String> {
        let Self { description, at, token, service, .. } = self;
        let mut candidates = self.sources.iter().map(|source| &views[&(*source, *token, *service)]);
        let expected = candidates.find(|ports| !ports.is_empty()).cloned().unwrap_or_default();
        let actual = (self.read)().map_err(|error| format!("{error:#}"));
        (actual.as_ref() != Ok(&expected))
            .then(|| format!("agent {at:?}, token {token}, {service}, {description}: {actual:?}, not {expected:?}"))
    }
}

/// Returns an idempotent change of an instance, a check or a node.
fn random_change(services: &[&str], port: u16) -> Request {
    let mut rng = rand::rng();
    let node = NODES[rng.random_range(0..NODES.len())];
    let service = services[rng.random_range(0..services.len())];
    let status = if rng.random_bool(0.5) { "passing" } else { "critical" };
    let mut registration = json!({"Node": node, "Address": "10.0.0.1"});
    match rng.random_range(0..10) {
        0 => return put("/v1/catalog/deregister", &json!({"Node": node})),
        1 => return put("/v1/catalog/deregister", &json!({"Node": node, "ServiceID": service})),
        2 => registration["Check"] = json!({"Name": "node", "Status": status}),
        3..6 => {
            registration["Service"] = json!({"Service": service, "Port": port});
            registration["Check"] = json!({"Name": service, "ServiceID": service, "Status": status});
        }
        _ => return register(node, service, port),
    }
    put("/v1/catalog/register", &registration)
}
