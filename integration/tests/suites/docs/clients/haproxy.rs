//! HAProxy with the configuration from its guide, which fills a server template from SRV records.
//!
//! HAProxy logs every server that it takes out of service, so the log shows even a removal that lasted a moment.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use regex::Regex;
use serde_json::json;
use tribune_integration::{Client, Request, TestNode, eventually, free_port};

use crate::gate::clients::fleet::{Fleet, HEALTHY_COUNT};
use crate::{LIMIT, repository};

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
        let mut configuration = configuration_from_guide();
        for (from, to) in addresses.into_iter().chain(alternative) {
            assert!(configuration.contains(from), "the guide's configuration lacks {from:?}");
            configuration = configuration.replace(from, to);
        }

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

fn configuration_from_guide() -> String {
    let guide = fs::read_to_string(repository().join("docs/integrations/haproxy.md")).unwrap();
    let (_, block) = guide.split_once("```text\n").unwrap();
    block.split_once("```").unwrap().0.to_owned()
}
