//! HAProxy with the configuration from its guide, which fills a server template from SRV records.
//!
//! HAProxy logs every server that it takes out of service, so the log shows even a removal that lasted a moment.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context as _, Result, ensure};
use regex::Regex;
use serde_json::json;
use tribune_integration::agent::Agent;
use tribune_integration::step::{hold, step, wait};
use tribune_integration::{Backend, Client, Request, TestNode, eventually, free_port};

use super::snippet::Snippet;
use crate::LIMIT;
use crate::gate::clients::fleet::{Fleet, HEALTHY_COUNT};

/// The alternatives that the guide describes, as replacements in its configuration.
const SMALLER_PAYLOAD: (&str, &str) = ("accepted_payload_size 65535", "accepted_payload_size 8192");
const OVER_TCP: (&str, &str) = ("nameserver agent ", "nameserver agent tcp@");

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn haproxy_follows_100_instances_and_never_removes_a_healthy_one() {
    let program = Client::find("haproxy").unwrap();
    let mut fleet = Fleet::start(&json!({}));
    let [local, remote] = fleet.entry_points();
    let proxies = [(local, None), (remote, None), (local, Some(SMALLER_PAYLOAD)), (remote, Some(OVER_TCP))]
        .map(|((agent, domain), alternative)| Haproxy::start(&program, agent, domain, alternative));
    fleet.churn(|fleet| proxies.iter().for_each(|proxy| proxy.assert_follows(fleet)));
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn the_canary_of_the_manual_gets_a_tenth_through_haproxy() {
    let release = BlueGreenRelease::start(7, 2);
    release.run_command_of_manual(0);
    wait("HAProxy uses the canary", || release.expect_green(7..=13));
    // Round robin is not random, so only its starting point varies.
    for _ in 0..3 {
        step("measure", || release.expect_green(7..=13));
    }
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn a_switch_from_blue_to_green_under_load_fails_no_request() {
    let mut release = BlueGreenRelease::start(3, 3);
    let frontend = release.proxy.frontend;
    let is_done = Arc::new(AtomicBool::new(false));
    let start_client = |_| {
        let is_done = is_done.clone();
        thread::spawn(move || {
            let mut served = BTreeSet::new();
            while !is_done.load(Ordering::SeqCst) {
                let response = Request::new("GET", "/").send(frontend).unwrap();
                assert_eq!(response.status, 200, "{}", response.text());
                served.insert(response.text());
            }
            served
        })
    };
    let clients: Vec<_> = (0..4).map(start_client).collect();

    step("blue has all traffic", || release.expect_green(0..=0));
    release.run_command_of_manual(0);
    wait("green is a canary", || release.expect_green(1..=50));
    release.run_command_of_manual(1);
    wait("green has all traffic", || release.expect_green(100..=100));
    release.backends.retain(|backend| backend.name() == "green");
    hold("blue can stop", 3, || release.expect_green(100..=100));

    is_done.store(true, Ordering::SeqCst);
    let served: BTreeSet<String> = clients.into_iter().flat_map(|client| client.join().unwrap()).collect();
    assert_eq!(Vec::from_iter(served), ["blue", "green"]);
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn registered_weights_in_multiples_of_256_keep_their_ratio() {
    let percent = canary_percent(2304, 256);
    assert!((9..=11).contains(&percent), "the canary gets {percent}%");
}

#[test]
#[ignore = "needs a client; run .ci/suite docs"]
fn haproxy_treats_weights_of_9_and_1_as_equal() {
    let percent = canary_percent(9, 1);
    assert!((49..=51).contains(&percent), "the canary gets {percent}%");
}

/// Returns how many of 100 requests reach the canary. Round robin is not random, so only its starting point varies.
fn canary_percent(stable_weight: u16, canary_weight: u16) -> usize {
    let node = TestNode::start().unwrap();
    let backends = [("stable", stable_weight), ("canary", canary_weight)].map(|(name, weight)| {
        let backend = Backend::start(name, Ipv4Addr::LOCALHOST).unwrap();
        let registration = json!({
            "ID": name, "Name": "web", "Address": backend.address().ip(), "Port": backend.address().port(),
            "Weights": {"Passing": weight, "Warning": 1},
        });
        node.put("/v1/agent/service/register", &registration).unwrap();
        backend
    });

    let proxy = Haproxy::start(&Client::find("haproxy").unwrap(), &node, "service.consul", None);
    for backend in &backends {
        let is_used = || Ok(proxy.serving_backend().as_deref() == Some(backend.name()));
        eventually("HAProxy uses the instance", LIMIT, is_used).unwrap();
    }
    let served = (0..100).map(|_| proxy.serving_backend().unwrap());
    served.filter(|backend| backend == "canary").count()
}

/// HAProxy in front of two versions of `web`. Each backend responds with its tag.
struct BlueGreenRelease {
    proxy: Haproxy,
    backends: Vec<Backend>,
    agent: Agent,
    _node: TestNode,
}

impl BlueGreenRelease {
    /// Starts this many instances of each version, with green as the standby.
    fn start(blue: usize, green: usize) -> Self {
        let node = TestNode::start().unwrap();
        let agent = Agent::at("agent", node.http(), node.dns(), None);
        step("set the rule", || agent.run("traffic set web blue=100 green=0"));
        let mut backends = Vec::new();
        for tag in [vec!["blue"; blue], vec!["green"; green]].concat() {
            let backend = Backend::start(tag, Ipv4Addr::LOCALHOST).unwrap();
            let address = backend.address();
            let id = address.port().to_string();
            let service =
                json!({"ID": id, "Name": "web", "Tags": [tag], "Address": address.ip(), "Port": address.port()});
            node.put("/v1/agent/service/register", &service).unwrap();
            backends.push(backend);
        }
        let proxy = Haproxy::start(&Client::find("haproxy").unwrap(), &node, "service.consul", None);
        let release = Self { proxy, backends, agent, _node: node };
        wait("HAProxy serves blue", || release.expect_green(0..=0));
        release
    }

    fn run_command_of_manual(&self, line: usize) {
        let commands = Snippet::find("integrations/haproxy.md", "tribune traffic set");
        let command = commands.text().lines().nth(line).unwrap();
        step(command, || self.agent.run(command.trim_start_matches("tribune ")));
    }

    /// Sends 500 requests, of which all must succeed, and these percentages must reach green.
    fn expect_green(&self, percent: RangeInclusive<usize>) -> Result<()> {
        let mut green = 0;
        for _ in 0..500 {
            green += usize::from(self.proxy.serving_backend().context("a request has failed")? == "green");
        }
        ensure!((percent.start() * 5..=percent.end() * 5).contains(&green), "green got {green} of 500 requests");
        Ok(())
    }
}

struct Haproxy {
    _program: Client,
    configuration: String,
    frontend: SocketAddr,
    log: PathBuf,
}

impl Haproxy {
    fn start(program: &Path, agent: &TestNode, domain: &str, alternative: Option<(&str, &str)>) -> Self {
        let frontend = SocketAddr::from(([127, 0, 0, 1], free_port().unwrap()));
        let dns = agent.dns().to_string();
        let bind = frontend.to_string();
        let addresses = [(":8080", bind.as_str()), ("127.0.0.1:8600", dns.as_str()), ("service.consul", domain)];
        let mut configuration = Snippet::find("integrations/haproxy.md", "frontend www");
        for (from, to) in addresses.into_iter().chain(alternative) {
            configuration = configuration.with(from, to);
        }
        let configuration = configuration.text().to_owned();

        let file = agent.dir().join(format!("haproxy-{}.cfg", frontend.port()));
        fs::write(&file, &configuration).unwrap();
        let log = file.with_extension("log");
        // Without a connection limit, HAProxy allocates memory for as many files as the process may open.
        let running = Client::start(program, &["-n", "200", "-f", file.to_str().unwrap()], &log).unwrap();
        Self { _program: running, configuration, frontend, log }
    }

    /// Waits until exactly the healthy instances get requests. HAProxy must have removed only the withdrawn ones.
    fn assert_follows(&self, fleet: &Fleet) {
        let healthy: BTreeSet<_> = fleet.healthy().map(|backend| backend.name().to_owned()).collect();
        assert_eq!(healthy.len(), HEALTHY_COUNT);
        let mut serving = BTreeSet::new();
        let outcome = eventually("HAProxy uses the healthy instances", LIMIT, || {
            let removals = self.removed_addresses().len();
            if removals == fleet.withdrawn.len() {
                serving = (0..2 * HEALTHY_COUNT).map_while(|_| self.serving_backend()).collect();
            }
            Ok(serving == healthy || removals > fleet.withdrawn.len())
        });

        let details = format!("{}\n{}", self.configuration, fs::read_to_string(&self.log).unwrap());
        let mut withdrawn = fleet.withdrawn.clone();
        withdrawn.sort();
        assert_eq!(self.removed_addresses(), withdrawn, "HAProxy removed the wrong servers\n{details}");
        assert!(outcome.is_ok(), "HAProxy sends to {serving:?} instead of {healthy:?}\n{details}");
    }

    /// Returns an address for each time that a server went down or was given another address, sorted.
    fn removed_addresses(&self) -> Vec<IpAddr> {
        let event =
            Regex::new(r"web/(web[0-9]+) (?:changed its IP from [^ ]+ to ([0-9.]+) |is (?:going )?DOWN)").unwrap();
        let log = fs::read_to_string(&self.log).unwrap();
        let mut servers = BTreeMap::<String, IpAddr>::new();
        let mut removed = Vec::new();
        for found in event.captures_iter(&log) {
            removed.extend(servers.remove(&found[1]));
            if let Some(address) = found.get(2) {
                servers.insert(found[1].to_owned(), address.as_str().parse().unwrap());
            }
        }
        removed.sort();
        removed
    }

    fn serving_backend(&self) -> Option<String> {
        let response = Request::new("GET", "/").send(self.frontend).ok()?;
        (response.status == 200).then(|| response.text())
    }
}
