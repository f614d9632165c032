//! The other datacenters of a fleet, each with one instance of `api`, and the truth about the reads between them.

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::agent::{UNREACHABLE, has_header, node_addresses};
use tribune_integration::machine::Machine;
use tribune_integration::step::step;

use super::fleet::Fleet;
use super::readers::{FAILOVER_LOOKUPS, PREFERRING_LOOKUPS, REMOTE_LOOKUPS};
use super::workload::{LOCAL_READERS, REMOTE_DB, REMOTE_READERS};

/// The name of each, and the address of its instance.
const SITES: [(&str, &str); 2] = [("dc2", "10.2.0.1"), ("dc3", "10.3.0.1")];

impl Fleet {
    /// Invites this many other datacenters. dc3 follows only the services that it uses.
    pub(super) fn add_sites(&mut self, count: usize) {
        for ((name, address), followed) in SITES.into_iter().zip([vec!["*"], Vec::new()]).take(count) {
            let machine = Machine::new(name).with_ports_of(&self.template);
            let machine = machine.configured(&json!({"federation": {"replicate_from": followed}}));
            let machine = machine.federated(&self.servers[0].machine.invite(&format!("-datacenter={name}")));
            step("register", || machine.operator().register("api", address));
            self.sites.push(machine);
        }
        step("let db fail over", || self.add_failover());
        self.workload.add_readers(&self.operator(), LOCAL_READERS, &FAILOVER_LOOKUPS);
        self.workload.add_readers(&self.operator(), REMOTE_READERS, &REMOTE_LOOKUPS);
        for host in [REMOTE_READERS, SITES[1].0].into_iter().take(count) {
            self.workload.add_readers(&self.operator(), host, &PREFERRING_LOOKUPS);
        }
        let client = Machine::new(REMOTE_READERS).with_ports_of(&self.template);
        self.site_client = Some(client.joined(&self.sites[0].invite("-client")));
    }

    /// Gives dc2 the standby of `db`, and each site names that prefer dc1 to it.
    fn add_failover(&self) -> Result<()> {
        let service = json!({"Name": "db", "Address": REMOTE_DB, "Check": {"TTL": "1h", "Status": "passing"}});
        self.sites[0].operator().ok("PUT", "/v1/agent/service/register", &service)?;
        self.operator().create_query("db", &json!({"Datacenters": ["dc2"]}))?;
        let members = json!([{"Peer": "dc2"}]);
        let group = json!({"Kind": "sameness-group", "Name": "both", "IncludeLocal": true, "Members": members});
        self.operator().ok("PUT", "/v1/config", &group)?;
        let group = json!({"Kind": "sameness-group", "Name": "home", "Members": [{"Peer": "dc1"}, {"Peer": "dc2"}]});
        for site in &self.sites {
            site.operator().ok("PUT", "/v1/config", &group)?;
        }
        Ok(())
    }

    /// Checks what a host of the fleet finds in the other datacenters.
    pub(super) fn check_view_of_sites(&self, host: &Machine) -> Result<()> {
        if self.sites.is_empty() {
            return Ok(());
        }
        let agent = host.with_token(&self.management_token);
        let everywhere = agent.get("/v1/health/service/api?dc=_all")?;
        for (name, address) in SITES.into_iter().take(self.sites.len()) {
            let is_expected = self.drained != Some(name);
            let listed = everywhere.text();
            ensure!(listed.contains(address) == is_expected, "_all is wrong about {name}: {listed}");
            agent.resolves(&format!("api.service.{name}"), &[address])?;
            agent.finds(&format!("/v1/health/service/api?dc={name}"), &[address])?;
        }
        has_header(&everywhere, UNREACHABLE, None)
    }

    /// Checks what the other datacenters find in the fleet. Panics if one of their writes is acknowledged and lost.
    pub(super) fn check_view_from_sites(&self, instances: &[String]) -> Result<()> {
        static WRITES: AtomicU64 = AtomicU64::new(0);
        for site in &self.sites {
            let agent = site.with_token(&self.management_token);
            let number = WRITES.fetch_add(1, Ordering::Relaxed);
            agent.ok("PUT", "/v1/kv/remote?dc=dc1", &json!(number))?;
            let stored = self.operator().send("GET", "/v1/kv/remote?raw&consistent", &json!(null))?;
            let is_lost = stored.status == 404 || (stored.status == 200 && stored.text() != number.to_string());
            assert!(!is_lost, "a write from {} has gone to abandoned servers", site.name);

            let found = agent.addresses("web.service.dc1")?;
            ensure!(found == instances, "DNS in {} has {found:?} instead of {instances:?}", site.name);
            for mode in ["", "&stale"] {
                let mut found = node_addresses(&agent.get(&format!("/v1/health/service/web?dc=dc1&passing{mode}"))?)?;
                found.sort();
                ensure!(found == instances, "HTTP{mode} in {} has {found:?} instead of {instances:?}", site.name);
            }
        }
        Ok(())
    }
}
