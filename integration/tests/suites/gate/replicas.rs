//! Every copy of a service equals its token's view at the source. The suite `federation` has the random histories.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::runtime::Runtime;
use tribune_integration::{Federation, Member, Request, TestCluster, eventually};

use crate::LIMIT;
use crate::federation::replicas::equality::changes;
use crate::federation::replicas::equality::views::{self, Replica, Views};
use crate::federation::replicas::{create_token, put, send, start};

/// `web` always has healthy instances. `api` has few, so its lookups often fail over.
pub(crate) const SERVICES: [&str; 2] = ["web", "api"];
/// The policies that change. Each reader's token has one of them at a time.
pub(crate) const POLICIES: [&str; 2] = ["first", "second"];
/// The datacenter that is sometimes restricted.
pub(crate) const RESTRICTED: usize = 2;

/// The token of a reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReaderToken {
    Global,
    /// A local token of the reader's datacenter. Client agents also use it for DNS.
    Local,
    /// The token that `init` or `join` gave a server for DNS.
    Host,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Step {
    Write,
    ChangePolicies,
    ChangeTokens,
    /// Restricts a datacenter, changes the exports, and may lift the restriction again.
    Restrict,
    Partition,
    RestartLeader,
    Restore,
    Rebuild,
}

pub(crate) struct Lab {
    replicas: Vec<Replica>,
    /// Runs the xDS clients.
    runtime: Runtime,
    pub(crate) federation: Federation,
    pub(crate) rng: StdRng,
    /// For each policy, a global token that always has it, and reads the expected answers at the source.
    pub(crate) reference_tokens: [String; 2],
    /// The first snapshot of each datacenter's current cluster.
    snapshots: Vec<Vec<u8>>,
    pub(crate) is_restricted: bool,
    /// The two datacenters that cannot reach each other.
    pub(crate) cut: Option<[usize; 2]>,
    pub(crate) last_port: u16,
}

#[test]
#[ignore = "slow; run .ci/run"]
fn every_replica_equals_the_view_of_its_token() {
    let mut lab = Lab::start(vec![Member::new("dc1", 3, 1), Member::new("dc2", 1, 1)], 1);
    lab.run(&[Step::Write, Step::RestartLeader, Step::Restore, Step::ChangePolicies, Step::ChangeTokens, Step::Write]);
}

impl ReaderToken {
    /// Returns the secret at a datacenter. It is fixed, so that running readers outlast a rebuild.
    pub(crate) fn secret(self, site: usize) -> String {
        format!("5ec4e700-0000-4000-8000-{:012}", self.number(site))
    }

    pub(crate) fn accessor(self, site: usize) -> String {
        format!("acce5500-0000-4000-8000-{:012}", self.number(site))
    }

    fn number(self, site: usize) -> usize {
        match self {
            Self::Global => 0,
            Self::Local => 1 + site,
            Self::Host => unreachable!("only its agent presents the token of a host"),
        }
    }
}

impl Lab {
    pub(crate) fn start(members: Vec<Member>, default_seed: u64) -> Self {
        let seed = std::env::var("TRIBUNE_TEST_SEED").map_or(default_seed, |seed| seed.parse().unwrap());
        println!("TRIBUNE_TEST_SEED={seed}");
        let federation = start(members);
        let reference_tokens = [0, 1].map(|number| create_token(&federation, POLICIES[number], changes::RULES[number]));
        let mut lab = Self {
            replicas: Vec::new(),
            runtime: Runtime::new().unwrap(),
            federation,
            rng: StdRng::seed_from_u64(seed),
            reference_tokens,
            snapshots: Vec::new(),
            is_restricted: false,
            cut: None,
            last_port: 0,
        };

        lab.write_token(ReaderToken::Global, 0, POLICIES[0]);
        lab.wait_for_acls();
        lab.write_everywhere();
        for site in lab.sites() {
            lab.prepare(site);
            lab.snapshots.push(lab.save(site));
            lab.replicas.extend(views::replicas_at(&lab.federation, &lab.runtime, site));
        }
        lab.expect_convergence();
        // Every restore now has something to undo.
        lab.write_everywhere();
        lab
    }

    pub(crate) fn run(&mut self, steps: &[Step]) {
        for (number, step) in steps.iter().enumerate() {
            println!("step {number}: {step:?}");
            match step {
                Step::Write => self.write_everywhere(),
                Step::ChangePolicies => self.change_policies(),
                Step::ChangeTokens => self.change_tokens(),
                Step::Restrict => self.restrict(),
                Step::Partition => self.partition(),
                Step::RestartLeader => self.restart_leader(),
                Step::Restore => self.restore(),
                Step::Rebuild => self.rebuild(),
            }
            self.expect_convergence();
        }
    }

    pub(crate) fn sites(&self) -> std::ops::Range<usize> {
        0..self.federation.dcs().len()
    }

    pub(crate) fn random_site(&mut self) -> usize {
        let sites = self.sites();
        self.rng.random_range(sites)
    }

    /// Gives a new cluster its local token, its exports, and a sameness group that fails over to the next datacenter.
    fn prepare(&mut self, site: usize) {
        self.write_token(ReaderToken::Local, site, POLICIES[1]);
        self.change_exports(site);
        let cluster = self.federation.dc(site);
        let members = json!([{"Peer": self.federation.dc(next_site(&self.federation, site)).datacenter()}]);
        let group = json!({"Kind": "sameness-group", "Name": "next", "IncludeLocal": true, "Members": members});
        send(cluster, &put("/v1/config", &group));
        for agent in cluster.clients() {
            cluster.node(agent).put("/v1/agent/token/dns", &json!({"Token": ReaderToken::Local.secret(site)})).unwrap();
        }
    }

    fn restrict(&mut self) {
        self.set_restricted(true);
        self.expect_convergence();
        for site in self.sites() {
            self.change_exports(site);
        }
        if self.rng.random_bool(0.5) {
            self.expect_convergence();
            self.set_restricted(false);
        }
    }

    fn partition(&mut self) {
        let one = self.random_site();
        let other = next_site(&self.federation, one);
        println!("  cut sites {one} and {other}");
        self.federation.cut(one, other).unwrap();
        self.cut = Some([one, other]);
        // A site that is cut off from the primary now lags, and must still follow the third.
        send(self.federation.dc(0), &put("/v1/acl/token", &json!({"Description": "unrelated"})));
        self.write_everywhere();
        self.expect_convergence();

        self.change_policies();
        self.federation.heal().unwrap();
        self.cut = None;
    }

    /// Kills the leader of the datacenter that has three servers, and starts it once it has missed changes.
    fn restart_leader(&mut self) {
        let site = self.sites().find(|site| self.federation.dc(*site).servers().len() > 1).unwrap();
        let leader = self.federation.dc(site).wait_leader().unwrap();
        assert_no_mismatches(self.federation.dc(site));
        self.federation.dc_mut(site).kill(leader).unwrap();
        self.write_everywhere();
        self.expect_convergence();
        self.federation.dc_mut(site).restart(leader).unwrap();
        self.federation.wait_enrolled(site).unwrap();
    }

    fn save(&self, site: usize) -> Vec<u8> {
        send(self.federation.dc(site), &Request::new("GET", "/v1/snapshot")).body
    }

    fn restore(&mut self) {
        let site = self.random_site();
        println!("  restore site {site}");
        send(self.federation.dc(site), &Request::new("PUT", "/v1/snapshot").body(self.snapshots[site].clone()));
        self.expect_convergence();
        self.write_everywhere();
    }

    fn rebuild(&mut self) {
        // The new invitations are not restricted.
        self.set_restricted(false);
        let site = self.random_site();
        // An empty primary would start a new federation, with other tokens.
        let is_restored = site == 0 || self.rng.random_bool(0.5);
        println!("  rebuild site {site}, from a snapshot: {is_restored}");
        let snapshot = is_restored.then(|| self.save(site));
        // The copies get changes that the new cluster never had.
        self.write_everywhere();
        self.expect_convergence();

        self.federation.rebuild(site, snapshot.as_deref()).unwrap();
        if site == 0 {
            for secondary in self.sites().skip(1) {
                self.federation.invite_again(secondary).unwrap();
            }
        }
        self.federation.set_default_tokens().unwrap();
        self.wait_for_acls();
        self.prepare(site);
        self.expect_convergence();
        // Older snapshots describe the lost hosts and their CA.
        self.snapshots = self.sites().map(|site| self.save(site)).collect();
        self.write_everywhere();
    }

    /// Waits until every datacenter has the primary's policies and global token, so that the views are final.
    fn wait_for_acls(&self) {
        let token = format!("/v1/acl/token/{}", ReaderToken::Global.accessor(0));
        for target in POLICIES.map(|name| format!("/v1/acl/policy/name/{name}")).into_iter().chain([token]) {
            let expected = send(self.federation.dc(0), &Request::new("GET", &target)).json().unwrap();
            for cluster in self.federation.dcs() {
                let server = running_agents(cluster)[0];
                eventually(&format!("{} has {expected}", cluster.datacenter()), LIMIT, || {
                    let found = cluster.node(server).json(&target).unwrap_or_default();
                    Ok(["Rules", "Datacenters", "Policies"].into_iter().all(|field| found[field] == expected[field]))
                })
                .unwrap();
            }
        }
    }

    /// Waits until each replica that can reach its sources equals their view, without a repair after a mismatch.
    fn expect_convergence(&self) {
        self.wait_for_acls();
        let views = Views::read(self);
        let mut pending: Vec<_> = self.replicas.iter().filter(|replica| replica.can_converge(self)).collect();
        // Reading hundreds of replicas once must not use up the time that the late ones have to converge.
        pending.retain(|replica| replica.difference(&views).is_some());
        let mut differences = Vec::new();
        let converged = eventually("all replicas converge", LIMIT, || {
            differences.clear();
            pending.retain(|replica| {
                let Some(difference) = replica.difference(&views) else { return false };
                differences.push(difference);
                true
            });
            Ok(pending.is_empty())
        });
        differences.truncate(10);
        let names: Vec<_> = pending.iter().map(ToString::to_string).collect();
        assert!(converged.is_ok(), "these replicas differ: {names:#?}\n{}", differences.join("\n"));
        self.federation.dcs().iter().for_each(assert_no_mismatches);
    }
}

pub(crate) fn next_site(federation: &Federation, site: usize) -> usize {
    (site + 1) % federation.dcs().len()
}

fn running_agents(cluster: &TestCluster) -> Vec<usize> {
    cluster.servers().chain(cluster.clients()).filter(|agent| cluster.node(*agent).running()).collect()
}

fn assert_no_mismatches(cluster: &TestCluster) {
    for agent in running_agents(cluster) {
        let request = Request::new("GET", "/v1/agent/metrics?format=prometheus");
        let metrics = cluster.send_until_ok(agent, &request).unwrap().text();
        assert!(metrics.contains("\nconsul_"), "{metrics}");
        // The counter is absent until its first increment.
        for line in metrics.lines().filter(|line| line.starts_with("consul_tribune_stream_mismatches")) {
            assert!(line.ends_with(" 0"), "{}: {line}\n{}", cluster.name(agent), cluster.node(agent).log_tail());
        }
    }
}
