//! HAProxy with the configuration from its guide, which fills a server template from SRV records.
//!
//! HAProxy logs every server that it takes out of service, so the log shows even a removal that lasted a moment.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use regex::Regex;
use serde_json::json;
use tribune_integration::{Backend, Client, Request, TestNode, eventually, free_port};

use super::snippet::{Snippet, read_page};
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
    let page = read_page("use/zones-standbys-and-weights.md");
    let (_, section) = page.split_once("# Release a canary\n").unwrap();
    let weight = Regex::new(r"passing = ([0-9]+)").unwrap();
    let weights: Vec<u16> = weight.captures_iter(section).map(|found| found[1].parse().unwrap()).collect();
    let [one, other, ..] = weights[..] else { panic!("the section sets only the weights {weights:?}") };
    let percent = canary_percent(one.max(other), one.min(other));
    assert!((9..=11).contains(&percent), "with the weights {weights:?}, the canary gets {percent}%");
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
