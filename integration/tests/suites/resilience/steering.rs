//! Zones and standbys in DNS, in two datacenters that were set up by invitation.
//!
//! A server and a client agent of dc1 are in zone `a` and prefer it. The server answers from its own state and the
//! client agent from its cache, so every check asks both. The rules for single records have unit tests in
//! `tribune-core`, and `docs::clients::system_resolvers` covers applications.

use std::fs;

use anyhow::{Result, ensure};
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tribune_integration::agent::{Agent, contains};
use tribune_integration::step::{hold, step, wait};
use tribune_integration::{Client, Federation, FederationSettings, Member, Program};

/// The numbers of dc1's agents. The host is a client agent in zone `b`, and runs the instance [`HOSTED`].
const SERVER: usize = 0;
const CLIENT: usize = 3;
const HOST: usize = 4;

/// The instances of `web` in dc1: in zone `a`, on the host, and a standby in zone `a`.
const NEAR: &str = "10.1.0.1";
const HOSTED: &str = "10.1.0.2";
const STANDBY: &str = "10.1.0.9";
/// Those in dc2, whose zones have the same names.
const REMOTE: [&str; 2] = ["10.2.0.1", "10.2.0.2"];
const REMOTE_STANDBY: &str = "10.2.0.9";

/// Names for `web` that fail over to dc2, and names that do not.
const FAILING_OVER: [&str; 4] = ["web.service", "web.service.both.sg", "web.query", "nearest.query"];
const LOCAL: [&str; 2] = ["web.service.dc1", "all.web.service.dc1"];

#[test]
#[ignore = "slow; run .ci/suite resilience"]
fn every_kind_of_name_prefers_the_zone_and_keeps_the_standby_through_reloads_and_outages() {
    let mut sites = step("set up", SteeredSites::start);
    follows_health(&sites);
    explains_its_choice(&sites);
    follows_reloads(&mut sites);
    outlasts_the_servers(&mut sites);
}

fn follows_health(sites: &SteeredSites) {
    sites.expect_everywhere(&[NEAR]);
    sites.expect(&["hosted.web.service"], &[HOSTED]);
    sites.expect(&["web.service.dc2"], &REMOTE);
    sites.expect(&["web.service._all"], &[NEAR]);
    sites.expect_srv_priorities("web.service", &[1, 2, 3]);
    sites.expect_srv_priorities("web.service._all", &[1, 2, 3, 3, 4, 5]);
    wait("an agent without the setting has both zones", || sites.agent(HOST).resolves("web.service", &[NEAR, HOSTED]));

    sites.set_health(NEAR, "critical");
    sites.expect_everywhere(&[HOSTED]);
    sites.expect(&["web.service._all"], &[HOSTED, REMOTE[0], REMOTE[1]]);
    sites.set_health(HOSTED, "critical");
    sites.expect_everywhere(&[STANDBY]);
    sites.expect(&["web.service._all"], &REMOTE);
    sites.set_health(STANDBY, "critical");
    sites.expect(&FAILING_OVER, &REMOTE);
    for address in REMOTE {
        sites.set_health(address, "critical");
    }
    sites.expect(&FAILING_OVER, &[REMOTE_STANDBY]);

    for address in [STANDBY, HOSTED, NEAR] {
        sites.set_health(address, "passing");
        sites.expect_everywhere(&[address]);
    }
}

fn explains_its_choice(sites: &SteeredSites) {
    for number in [SERVER, CLIENT] {
        let node = sites.federation.dc(0).node(number);
        let log = node.dir().join("monitor.log");
        let arguments = ["monitor", "-log-level=debug", &format!("-http-addr={}", node.http())];
        let _monitor = Client::start(&Program::Tribune.path().unwrap(), &arguments, &log).unwrap();
        wait("the debug log has the reasons", || {
            sites.agent(number).resolves("web.service", &[NEAR])?;
            contains(&fs::read_to_string(&log)?, &["not in this agent's zone", "a lower tribune-priority"])
        });
    }
}

fn follows_reloads(sites: &mut SteeredSites) {
    sites.reload(&[SERVER, CLIENT], &json!({"dns_config": {"prefer_zone_min_instances": 2}}));
    sites.expect_everywhere(&[NEAR, HOSTED]);
    sites.reload(&[SERVER, CLIENT], &json!({"dns_config": {"prefer_zone_min_instances": 1}}));
    sites.expect_everywhere(&[NEAR]);

    // An instance moves with its node, whether the zone comes from the locality or from the metadata.
    sites.reload(&[HOST], &json!({"node_meta": {"zone": "a"}}));
    sites.expect_everywhere(&[NEAR, HOSTED]);
    sites.reload(&[HOST], &json!({"locality": {"zone": "b"}}));
    sites.expect_everywhere(&[NEAR]);
    for (priority, expected) in [("0", HOSTED), ("1", NEAR)] {
        sites.reload(&[HOST], &json!({"service": {"meta": {"tribune-priority": priority}}}));
        sites.expect_everywhere(&[expected]);
    }

    // A reload that lost the zone would otherwise send the traffic to all zones.
    sites.federation.dc_mut(0).node_mut(CLIENT).configure(&json!({"locality": {"zone": ""}})).unwrap();
    let (code, output) = step("reload without a zone", || sites.agent(CLIENT).try_run("reload"));
    assert!(code != Some(0) && output.contains("needs the zone of this agent"), "{output}");
    sites.expect_everywhere(&[NEAR]);
    for (zone, expected) in [("b", HOSTED), ("a", NEAR)] {
        sites.reload(&[SERVER, CLIENT], &json!({"locality": {"zone": zone}}));
        sites.expect_everywhere(&[expected]);
    }
}

fn outlasts_the_servers(sites: &mut SteeredSites) {
    sites.set_health(NEAR, "critical");
    sites.expect_everywhere(&[HOSTED]);
    step("lose the quorum", || [1, 2].into_iter().try_for_each(|server| sites.federation.dc_mut(0).kill(server)));
    sites.set_health(HOSTED, "critical");
    sites.expect_everywhere(&[STANDBY]);
    sites.set_health(HOSTED, "passing");
    sites.expect_everywhere(&[HOSTED]);

    step("restore the quorum", || [1, 2].into_iter().try_for_each(|server| sites.federation.dc_mut(0).restart(server)));
    step("elect a leader", || sites.federation.dc(0).wait_leader());
    sites.set_health(NEAR, "passing");
    sites.expect_everywhere(&[NEAR]);
    step("lose all servers", || (0..CLIENT).try_for_each(|server| sites.federation.dc_mut(0).kill(server)));
    let client = sites.agent(CLIENT);
    let names = [FAILING_OVER.as_slice(), &LOCAL].concat();
    hold("the cache keeps the ranks", 3, || names.iter().try_for_each(|name| finds(&client, name, &[NEAR])));
}

/// dc1 with three servers and two client agents, and dc2 with one server.
struct SteeredSites {
    federation: Federation,
}

impl SteeredSites {
    fn start() -> Result<Self> {
        let members = vec![Member::new("dc1", 3, 2), Member::new("dc2", 1, 0)];
        let mut sites = Self { federation: Federation::start_invited(FederationSettings::linked(members))? };
        sites.reload(&[SERVER, CLIENT], &json!({"locality": {"zone": "a"}, "dns_config": {"prefer_zone": true}}));

        let service = json!({
            "name": "web", "address": HOSTED, "port": 80, "tags": ["all", "hosted"],
            "token": sites.federation.dc(0).management_token()?, "check": {"ttl": "1h", "status": "passing"},
        });
        sites.reload(&[HOST], &json!({"node_meta": {"zone": "b"}, "service": service}));
        for address in [NEAR, STANDBY, REMOTE[0], REMOTE[1], REMOTE_STANDBY] {
            sites.set_health(address, "passing");
        }

        let server = sites.agent(SERVER);
        let failover = json!({"Datacenters": ["dc2"]});
        server.create_query("web", &failover)?;
        let query = json!({"Name": "nearest", "Service": {"Service": "web", "Near": "_agent", "Failover": failover}});
        server.ok("POST", "/v1/query", &query)?;
        let group = json!({
            "Kind": "sameness-group", "Name": "both", "DefaultForFailover": true, "IncludeLocal": true,
            "Members": [{"Peer": "dc2"}],
        });
        server.ok("PUT", "/v1/config", &group)?;
        Ok(sites)
    }

    fn agent(&self, number: usize) -> Agent {
        Agent::new(self.federation.dc(0), number)
    }

    fn reload(&mut self, numbers: &[usize], overrides: &Value) {
        for &number in numbers {
            self.federation.dc_mut(0).node_mut(number).configure(overrides).unwrap();
            step("reload", || self.agent(number).run("reload"));
        }
    }

    /// Reports the health of an instance. All but the hosted one are registered by this too.
    fn set_health(&self, address: &str, status: &str) {
        if address == HOSTED {
            let update = json!({"Status": status});
            step("update the check", || self.agent(HOST).ok("PUT", "/v1/agent/check/update/service:web", &update));
            return;
        }
        let zone = if address == REMOTE[1] { "b" } else { "a" };
        let priority = if [STANDBY, REMOTE_STANDBY].contains(&address) { "2" } else { "1" };
        let registration = json!({
            "Datacenter": if address.starts_with("10.1.") { "dc1" } else { "dc2" },
            "Node": address.replace('.', "-"), "Address": address, "NodeMeta": {"zone": zone},
            "Service": {"Service": "web", "Port": 80, "Tags": ["all"], "Meta": {"tribune-priority": priority}},
            "Check": {"Name": "web", "ServiceID": "web", "Status": status},
        });
        wait("register", || self.agent(SERVER).ok("PUT", "/v1/catalog/register", &registration).map(drop));
    }

    /// Waits until all names for the local instances have exactly these sorted addresses.
    #[track_caller]
    fn expect_everywhere(&self, addresses: &[&str]) {
        self.expect(&[FAILING_OVER.as_slice(), &LOCAL].concat(), addresses);
    }

    #[track_caller]
    fn expect(&self, names: &[&str], addresses: &[&str]) {
        for number in [SERVER, CLIENT] {
            let agent = self.agent(number);
            let description = format!("agent {number} answers with {addresses:?}");
            wait(&description, || names.iter().try_for_each(|name| finds(&agent, name, addresses)));
        }
    }

    #[track_caller]
    fn expect_srv_priorities(&self, name: &str, expected: &[u16]) {
        for number in [SERVER, CLIENT] {
            wait("the SRV records have all ranks, the best first", || {
                let records = self.agent(number).srv_records(name)?;
                ensure!(records.iter().map(|record| &record.priority).eq(expected), "{name} has {records:?}");
                Ok(())
            });
        }
    }
}

/// Checks the addresses of a name, whether or not the answer is marked as stale.
fn finds(agent: &Agent, name: &str, expected: &[&str]) -> Result<()> {
    let found = agent.addresses(name)?;
    ensure!(found == expected, "{name} has {found:?}: {}", agent.query(name, RecordType::A)?.metadata.response_code);
    Ok(())
}
