//! The service `web` with 100 healthy instances that change, in a deployment with TLS and default-deny ACLs.
//!
//! ```text
//!   dc2: server, client agent ──▶ dc1: three servers, client agent with the instances
//! ```
//!
//! Every instance is a real HTTP server. It keeps serving after it has failed, moved or been removed, so that a client
//! can learn of the change only from the registry.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::{
    Backend, DnsProbe, Federation, FederationSettings, Member, Request, TestNode, eventually, merge_json,
};

use crate::LIMIT;

/// The number of healthy instances after each round of changes.
pub(crate) const HEALTHY_COUNT: usize = 100;
const MANAGEMENT_TOKEN: &str = "f1ee7000-aaaa-4000-8000-000000000001";
const DISCOVERY_RULES: &str = r#"
agent_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
service "web" { policy = "read" }
"#;

pub(crate) struct Fleet {
    federation: Federation,
    /// May read `web` but not the other service. Also the DNS token of the client agents.
    pub(crate) discovery_token: String,
    pub(crate) instances: BTreeMap<u8, WebInstance>,
    /// The address of a healthy instance for each time that one failed, moved or was removed.
    pub(crate) withdrawn: Vec<IpAddr>,
    unregistered: Vec<Backend>,
}

pub(crate) struct WebInstance {
    /// Responds with a name that no other backend has had.
    pub(crate) backend: Backend,
    pub(crate) is_healthy: bool,
}

impl Fleet {
    /// Starts the datacenters with this `dns_config`, and returns when both resolve all instances.
    pub(crate) fn start(dns_config: &Value) -> Self {
        let federation = start_federation(dns_config);
        let discovery_token = federation.dc(0).node(0).token("discovery", DISCOVERY_RULES).unwrap();
        let mut fleet = Self {
            federation,
            discovery_token,
            instances: BTreeMap::new(),
            withdrawn: Vec::new(),
            unregistered: Vec::new(),
        };
        for (agent, _) in fleet.entry_points() {
            agent.put("/v1/agent/token/dns", &json!({"Token": fleet.discovery_token})).unwrap();
            agent.put("/v1/agent/token/default", &json!({"Token": ""})).unwrap();
        }
        fleet.put("/v1/agent/service/register", &json!({"Name": "hidden", "Address": "127.0.0.1", "Port": 1}));
        (1..).take(HEALTHY_COUNT).for_each(|number| fleet.register(number, 1));
        fleet.wait_until_resolvable();
        fleet
    }

    /// Returns the client agents of dc1 and dc2, each with the domain under which it finds the service.
    pub(crate) fn entry_points(&self) -> [(&TestNode, &'static str); 2] {
        [(0, "service.consul"), (1, "service.dc1.consul")].map(|(number, domain)| {
            let datacenter = self.federation.dc(number);
            (datacenter.node(datacenter.clients().start), domain)
        })
    }

    pub(crate) fn healthy(&self) -> impl Iterator<Item = &Backend> {
        self.instances.values().filter(|instance| instance.is_healthy).map(|instance| &instance.backend)
    }

    /// Changes the instances in two rounds. Calls `check` at the start and after each round.
    pub(crate) fn churn(&mut self, check: impl Fn(&Self)) {
        check(self);

        (101..=110).for_each(|number| self.register(number, 1));
        (1..=5).for_each(|number| self.deregister(number));
        (6..=10).for_each(|number| self.set_health(number, false));
        // Five instances move to another address, and five to another port.
        (11..=15).for_each(|number| self.register(number, 2));
        (16..=20).for_each(|number| self.register(number, 1));
        check(self);

        (6..=10).for_each(|number| self.set_health(number, true));
        (101..=105).for_each(|number| self.deregister(number));
        check(self);
    }

    /// Adds an instance, or moves it, to a new port of `127.0.{subnet}.{number}`.
    fn register(&mut self, number: u8, subnet: u8) {
        let name = format!("backend-{}", self.instances.len() + self.unregistered.len());
        let backend = Backend::start(&name, Ipv4Addr::new(127, 0, subnet, number)).unwrap();
        let address = backend.address();
        let registration = json!({
            "ID": format!("web-{number}"), "Name": "web", "Address": address.ip(), "Port": address.port(),
            "Tags": ["http", name], "Meta": {"backend": name}, "Check": {"TTL": "1h", "Status": "passing"},
        });
        self.put("/v1/agent/service/register", &registration);
        self.retire(number);
        self.instances.insert(number, WebInstance { backend, is_healthy: true });
    }

    fn deregister(&mut self, number: u8) {
        self.put(&format!("/v1/agent/service/deregister/web-{number}"), &json!({}));
        self.retire(number);
    }

    fn retire(&mut self, number: u8) {
        if let Some(instance) = self.instances.remove(&number) {
            self.withdrawn.push(instance.backend.address().ip());
            self.unregistered.push(instance.backend);
        }
    }

    fn set_health(&mut self, number: u8, is_healthy: bool) {
        let status = if is_healthy { "passing" } else { "critical" };
        self.put(&format!("/v1/agent/check/update/service:web-{number}"), &json!({"Status": status}));
        let instance = self.instances.get_mut(&number).unwrap();
        instance.is_healthy = is_healthy;
        if !is_healthy {
            self.withdrawn.push(instance.backend.address().ip());
        }
    }

    fn put(&self, target: &str, body: &Value) {
        let request = Request::new("PUT", target).header("X-Consul-Token", MANAGEMENT_TOKEN).body(body.to_string());
        let datacenter = self.federation.dc(0);
        datacenter.send_until_ok(datacenter.clients().start, &request).unwrap();
    }

    fn wait_until_resolvable(&self) {
        for (agent, domain) in self.entry_points() {
            let name = format!("web.{domain}.");
            eventually(&format!("{name} has all instances"), LIMIT, || {
                Ok(DnsProbe::new(agent.dns()).query_tcp(&name, RecordType::SRV)?.answers.len() == HEALTHY_COUNT)
            })
            .unwrap();
        }
    }
}

/// The management token starts as the default token, because the harness sends none while it waits for the agents.
fn start_federation(dns_config: &Value) -> Federation {
    let secret = MANAGEMENT_TOKEN;
    let tokens = json!({"initial_management": secret, "default": secret, "agent": secret, "replication": secret});
    let acl = json!({"enabled": true, "default_policy": "deny", "tokens": tokens});
    let mut settings = FederationSettings::linked(vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 1)]);
    // HAProxy would reject an answer with the TXT records of the long values.
    let meta = json!({"k0": "v".repeat(195), "k1": "v".repeat(195), "rack": "r1"});
    let configuration = json!({"primary_datacenter": "dc1", "acl": acl, "dns_config": dns_config, "node_meta": meta});
    merge_json(&mut settings.configuration, &configuration);
    Federation::start_with(settings).unwrap()
}
