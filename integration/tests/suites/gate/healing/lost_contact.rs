//! The outages in which readers lose contact with servers, or servers with hosts, so that caches and failover decide
//! the answers. Stories choose them at random, and `resilience/outage_answers.rs` plays them one by one.

use std::net::{Ipv4Addr, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;
use tribune_integration::BlockedPort;
use tribune_integration::agent::{UNREACHABLE, contains, has_header};
use tribune_integration::machine::Machine;
use tribune_integration::step::{hold, step, wait};

use super::fleet::{Fleet, FleetHost};
use super::outages::serve_instances;
use super::readers::{Lookup, Reader};
use super::workload::{DB_CLIENT, LOCAL_DB, LOCAL_READERS, REMOTE_DB, REMOTE_READERS, create_reader_token};

/// The time between the two reads of a rare reader, after which its agent must not take the first for current.
const RARE_READ_INTERVAL: Duration = Duration::from_secs(6);
const PACKET_LOSS: Duration = Duration::from_secs(2);
/// The default of `rpc_hold_timeout`.
const HOLD_TIMEOUT: Duration = Duration::from_secs(7);
/// How often a rare reader tries, in case a busy machine needs longer than the hold timeout to reconnect.
const RARE_READ_ATTEMPTS: usize = 3;

impl Fleet {
    /// Keeps the servers of dc1 down until every watcher there has started over.
    pub(crate) fn stop_all_servers(&mut self) {
        self.settle();
        // The last list of each watcher must differ from its first.
        self.workload.require_deployment(&[0, 1], |_| true);
        self.tell("all servers are down for a while".to_owned());
        self.workload.oracle().moves.note_silence();
        self.servers.iter_mut().for_each(FleetHost::power_off);
        self.workload.oracle().may_be_provisional = false;
        let lost = Instant::now();
        hold("the client hosts keep answering", 8, || serve_instances(&self.clients, &self.clients));
        self.workload.require_cached_answers(LOCAL_READERS, lost);
        self.tell("they start again".to_owned());
        self.servers.iter_mut().for_each(FleetHost::power_on);
    }

    /// Does the same in dc2, whose server then returns with the copy of dc1 that it has saved.
    pub(crate) fn stop_server_of_other_site(&mut self) {
        self.settle();
        self.workload.require_deployment(&[0, 1], |_| true);
        self.tell("the server of dc2 is down for a while".to_owned());
        self.sites[0].kill();
        self.workload.require_cached_answers(REMOTE_READERS, Instant::now());
        self.tell("it starts again".to_owned());
        self.sites[0].start();
        self.settle();
    }

    /// Lets a job in dc1 or dc2 read `app`, and read it again after a deployment, just when packets are lost.
    pub(crate) fn lose_packets_of_rare_reader(&mut self, is_remote: bool) {
        self.settle();
        let reader = if is_remote {
            Reader { host: REMOTE_READERS, lookup: Lookup::Poll("/v1/health/service/app?passing&dc=dc1") }
        } else {
            Reader { host: LOCAL_READERS, lookup: Lookup::Poll("/v1/health/service/app?passing") }
        };
        self.tell(format!("a rare reader at {} meets a short loss of packets", reader.host));
        let host = if is_remote { self.site_client.as_ref().unwrap() } else { &self.clients[0].machine };
        let servers = self.servers.iter().map(|server| &server.machine).chain(&self.sites);
        let targets: Vec<SocketAddr> = servers.map(Machine::rpc).collect();
        let token = step("create a token", || create_reader_token(&self.operator()));
        wait("dc2 has the token", || self.sites[0].agent().accepts(&token));
        let agent = host.agent().using(&token);

        for attempt in 1..=RARE_READ_ATTEMPTS {
            let first = reader.read(&agent, None);
            let current = self.workload.require_deployment(&[0, 1], |_| true);
            // Neither sleep waits for anything: the age of the first answer and the length of the loss are the input.
            thread::sleep(RARE_READ_INTERVAL.saturating_sub(first.received.elapsed()));
            let loss = step("drop packets", || BlockedPort::new(&[host.address], &targets));
            let second = thread::scope(|scope| {
                scope.spawn(move || {
                    thread::sleep(PACKET_LOSS);
                    drop(loss);
                });
                reader.read(&agent, None)
            });

            if first.answer.is_ok() && current.iter().all(|deployment| deployment.is_reached_by(&second)) {
                return;
            }
            let is_inconclusive = first.answer.is_err() || second.received - second.sent >= HOLD_TIMEOUT;
            assert!(
                is_inconclusive && attempt < RARE_READ_ATTEMPTS,
                "the rare reader {reader} did not get generation {} or later\n    before: {first}\n    then:   {second}",
                current[0].generation
            );
        }
    }

    /// Switches off the host of `db` and all servers but one, until the readers have the best that is left.
    pub(crate) fn lose_quorum_and_db(&mut self, survivor: usize) {
        self.settle();
        // An earlier event may have created it.
        let _duplicate = self.operator().create_query("web", &json!({"Datacenters": ["dc2"]}));
        let agent = self.servers[survivor].machine.with_token(&self.management_token);
        wait("the survivor has the query", || agent.get("/v1/query/web/execute").map(drop));
        self.tell(format!("the host of db and all servers but server-{survivor} lose power"));
        self.clients[DB_CLIENT].power_off();
        for (number, server) in self.servers.iter_mut().enumerate() {
            if number != survivor {
                server.power_off();
            }
        }
        let mut expected = REMOTE_DB;
        if self.firewall.as_ref().is_some_and(|(blocked, _)| *blocked == survivor) {
            // The lost servers were its proxies. An instance of unknown health beats that of an unreachable site.
            expected = LOCAL_DB;
            wait("the survivor leaves dc2", || {
                let response = agent.get("/v1/query/db/execute?stale")?;
                has_header(&response, UNREACHABLE, Some("dc2"))?;
                contains(&response.text(), &[&LOCAL_DB.to_string()])
            });
        }
        self.workload.require_failover_without_leader(expected);
        self.workload.require_failover_of(REMOTE_DB, |reader| reader.host != LOCAL_READERS);
        self.tell(format!("the readers of dc1 get db at {expected}"));
        self.workload.pin_failover(Some(expected));
        self.workload.require_deployment(&[0, 1], |reader| reader.host == LOCAL_READERS && reader.accepts_stale());
        self.workload.pin_failover(None);
        step("a prepared query that fails over says that its local result is provisional", || {
            has_header(&agent.get("/v1/query/web/execute?stale")?, "x-tribune-provisional", Some("true"))
        });

        self.tell("the power returns".to_owned());
        self.servers.iter_mut().chain(&mut self.clients).for_each(FleetHost::power_on);
        self.wait_for_servers();
        self.workload.require_failover(LOCAL_DB);
    }

    /// Cuts one server off from the other servers. The clients and the other sites still reach it, while it lags.
    pub(crate) fn isolate_server(&mut self, number: usize) {
        self.settle();
        self.tell(format!("server-{number} is cut off from the other servers"));
        self.workload.oracle().may_be_provisional = true;
        let mut others: Vec<&Machine> = self.servers.iter().map(|server| &server.machine).collect();
        let isolated = others.remove(number);
        let cut = step("cut the network", || partition(&[isolated], &others));
        wait("it has no leader", || {
            isolated.with_token(&self.management_token).fails("GET", "/v1/kv/ready?consistent", 500, "")
        });
        self.workload.require_deployment(&[0, 1], |_| true);
        drop(cut);
        self.tell("the partition heals".to_owned());
    }

    /// Cuts one server and the host of the readers off from the rest of dc1, which has the leader and `db`.
    pub(crate) fn split_site(&mut self, number: usize) {
        self.settle();
        self.tell(format!("server-{number} and {LOCAL_READERS} are cut off from the rest of their site"));
        self.workload.oracle().may_be_provisional = true;
        self.workload.oracle().undisturbed.remove(&0);
        self.workload.oracle().moves.is_site_split = true;
        let mut majority: Vec<&Machine> = self.servers.iter().chain(&self.clients[1..]).map(|it| &it.machine).collect();
        let minority = [majority.remove(number), &self.clients[0].machine];
        let cut = step("cut the network", || partition(&minority, &majority));
        self.workload.require_failover_without_leader(REMOTE_DB);
        self.workload.require_deployment(&[0], |reader| reader.host == LOCAL_READERS && reader.accepts_stale());
        self.workload.require_deployment(&[1], |reader| reader.host == REMOTE_READERS);
        drop(cut);
        self.tell("the partition heals".to_owned());
        self.settle();
    }
}

/// Drops the calls and the gossip between two groups of hosts, in both directions.
fn partition(one: &[&Machine], other: &[&Machine]) -> Result<Vec<BlockedPort>> {
    let mut rules = Vec::new();
    for (from, to) in [(one, other), (other, one)] {
        let sources: Vec<Ipv4Addr> = from.iter().map(|host| host.address).collect();
        let rpc: Vec<SocketAddr> = to.iter().map(|host| host.rpc()).collect();
        let gossip: Vec<SocketAddr> = to.iter().map(|host| host.gossip()).collect();
        rules.push(BlockedPort::new(&sources, &rpc)?);
        rules.push(BlockedPort::new(&sources, &gossip)?);
        rules.push(BlockedPort::udp(&sources, &gossip)?);
    }
    Ok(rules)
}
