//! What an unmodified application finds, with each resolver library behind each forwarder of the manual.
//!
//! The applications run on a client host of dc1, whose default sameness group fails over to dc2. Their search list has
//! the registry's domains before the company's, so every lookup of the company's `wiki` passes through the registry.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::json;
use tempfile::TempDir;
use tribune_integration::agent::Agent;
use tribune_integration::{
    Client, DnsProbe, Federation, FederationSettings, Host, Member, Network, NodeSettings, Program, TestNode,
    eventually,
};

use crate::{LIMIT, repository};

const LIBRARIES: [&str; 6] = ["glibc", "musl-udp", "musl-tcp", "go", "c-ares", "java"];
const FORWARDERS: [&str; 6] = ["none", "dnsmasq", "Unbound", "BIND", "CoreDNS", "systemd-resolved"];

/// The name of each service, the number of its datacenter, and the number of its instances.
const SERVICES: [(&str, usize, usize); 6] =
    [("near1", 0, 1), ("near4", 0, 4), ("near100", 0, 100), ("far1", 1, 1), ("far4", 1, 4), ("far100", 1, 100)];

const RESOLV_CONF: &str = "nameserver 127.0.0.1\nsearch service.consul consul corp.example\n";
/// The company's name server, and its only host.
const UPSTREAM: &str = "127.0.0.2";
const WIKI: &str = "192.0.2.1";

/// The size of musl's array of results.
const MUSL_ADDRESSES_MAX: usize = 48;
/// The value of `a_record_limit` that the manual recommends for clients without TCP. More records fit into 512 bytes.
const DATAGRAM_ADDRESSES: usize = 25;

#[test]
#[ignore = "needs root, resolver libraries and forwarders; run .ci/suite docs"]
fn every_library_finds_every_name_through_every_forwarder() {
    let network = Network::create(3).unwrap();
    let mut federation = start_federation(network.hosts());
    let applications = Applications::build(&network.hosts()[1]);
    let agent = DnsProbe::new(federation.dc(0).node(1).dns());
    eventually("all services resolve", LIMIT, || {
        let count = |name| Ok(agent.query_tcp(&format!("{name}.service.consul."), RecordType::A)?.answers.len());
        let counts = SERVICES.iter().map(|(name, ..)| count(name)).collect::<anyhow::Result<Vec<_>>>()?;
        Ok(counts == SERVICES.map(|(.., count)| count))
    })
    .unwrap();
    let mut faults = applications.find_faults("connected", &LIBRARIES, addresses_min);

    network.part(&[0, 1], &[2]).unwrap();
    eventually("dc2 is unreachable", LIMIT, || {
        let answer = agent.query("missing.service.dc2.consul.", RecordType::A)?;
        Ok(answer.metadata.response_code == ResponseCode::ServFail)
    })
    .unwrap();
    faults.extend(applications.find_faults("partitioned", &LIBRARIES, addresses_min));

    let client = federation.dc_mut(0).node_mut(1);
    client.configure(&json!({"dns_config": {"a_record_limit": DATAGRAM_ADDRESSES}})).unwrap();
    client.put("/v1/agent/reload", &json!({})).unwrap();
    faults.extend(applications.find_faults("limited", &["musl-udp"], |_, _| DATAGRAM_ADDRESSES));
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
#[ignore = "needs root, resolver libraries and forwarders; run .ci/suite docs"]
fn every_library_moves_from_its_zone_to_another_and_to_the_standby_and_back() {
    const OWN_ZONE: &str = "10.0.0.1";
    const OTHER_ZONE: &str = "10.0.0.2";
    const STANDBY: &str = "10.0.0.3";
    let network = Network::create(3).unwrap();
    let mut federation = start_federation(network.hosts());
    let applications = Applications::build(&network.hosts()[1]);
    let client = federation.dc_mut(0).node_mut(1);
    client.configure(&json!({"locality": {"zone": "a"}, "dns_config": {"prefer_zone": true}})).unwrap();
    client.put("/v1/agent/reload", &json!({})).unwrap();

    let server = Agent::new(federation.dc(0), 0);
    let set_health = |address: &str, status: &str| {
        let meta = match address {
            OWN_ZONE => json!({"zone": "a"}),
            OTHER_ZONE => json!({"zone": "b"}),
            _ => json!({"zone": "a", "tribune-priority": "2"}),
        };
        let registration = json!({
            "Node": address.replace('.', "-"), "Address": address, "Service": {"Service": "web", "Meta": meta},
            "Check": {"Name": "web", "ServiceID": "web", "Status": status},
        });
        server.ok("PUT", "/v1/catalog/register", &registration).unwrap();
    };
    for address in [OWN_ZONE, OTHER_ZONE, STANDBY] {
        set_health(address, "passing");
    }
    // The local standby must come before a failover to this instance.
    Agent::new(federation.dc(1), 0).register("web", "10.1.0.1").unwrap();

    for forwarder in FORWARDERS {
        let (mut running, _dir) = applications.start_forwarder(forwarder);
        applications.follow_web(forwarder, OWN_ZONE, OWN_ZONE);
        set_health(OWN_ZONE, "critical");
        applications.follow_web(forwarder, OWN_ZONE, OTHER_ZONE);
        set_health(OTHER_ZONE, "critical");
        applications.follow_web(forwarder, OTHER_ZONE, STANDBY);
        set_health(OTHER_ZONE, "passing");
        applications.follow_web(forwarder, STANDBY, OTHER_ZONE);
        set_health(OWN_ZONE, "passing");
        applications.follow_web(forwarder, OTHER_ZONE, OWN_ZONE);
        running.end().ok();
    }
}

#[test]
#[ignore = "needs root; run .ci/suite docs"]
fn a_canary_gets_a_tenth_through_glibc_although_that_prefers_its_address() {
    /// With this many, 3% are more than five standard deviations.
    const LOOKUPS: usize = 3000;
    let network = Network::create(1).unwrap();
    let host = &network.hosts()[0];
    let configuration = json!({"ports": {"dns": 53}});
    let node =
        TestNode::start_with(NodeSettings { host: host.clone(), configuration, ..NodeSettings::default() }).unwrap();
    let own = node.http().ip().to_string();
    for (address, tag) in [(own.as_str(), "green"), ("192.0.2.1", "blue"), ("192.0.2.2", "blue")] {
        let service = json!({"ID": address, "Name": "web", "Tags": [tag], "Address": address, "Port": 80});
        node.put("/v1/agent/service/register", &service).unwrap();
    }
    fs::write(node.dir().join("resolv.conf"), format!("nameserver {own}\n")).unwrap();
    let count_canary = |lookups: usize| {
        let script = format!(
            "mount --bind resolv.conf /etc/resolv.conf
             for n in $(seq {lookups}); do getent ahosts web.service.consul; echo; done"
        );
        let mut shell = Command::new(&host.wrapper[0]);
        let output =
            shell.args(&host.wrapper[1..]).args(["sh", "-ec", &script]).current_dir(node.dir()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap().split("\n\n").filter(|answer| answer.starts_with(&own)).count()
    };
    assert_eq!(count_canary(50), 50, "without a rule, glibc puts the host's own address first");

    Agent::at("agent", node.http(), node.dns(), None).run("traffic set web blue=90 green=10").unwrap();
    let count = count_canary(LOOKUPS);
    assert!((LOOKUPS * 7 / 100..=LOOKUPS * 13 / 100).contains(&count), "the canary got {count} of {LOOKUPS}");
}

#[test]
#[ignore = "needs root and dnsperf; run .ci/suite docs"]
fn a_resolver_with_a_public_address_is_reported_until_it_is_trusted() {
    const RESOLVERS: [&str; 2] = ["203.0.113.254", "2001:db8::254"];
    let network = Network::create(1).unwrap();
    let host = &network.hosts()[0];
    let run = |command: &str| {
        let mut shell = Command::new(&host.wrapper[0]);
        let output = shell.args(&host.wrapper[1..]).args(["sh", "-c", command]).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    for address in RESOLVERS {
        assert_eq!(run(&format!("ip address add {address} dev lo")), "");
    }
    let configuration = json!({"addresses": {"dns": RESOLVERS.join(" ")}, "ports": {"dns": 8600}});
    let settings = NodeSettings { host: host.clone(), configuration, ..NodeSettings::default() };
    let mut node = TestNode::start_with(settings).unwrap();
    let tribune = format!("CONSUL_HTTP_ADDR={} {}", node.http(), Program::Tribune.path().unwrap().display());
    let loses_queries = |address| {
        let output =
            run(&format!("yes consul SOA | head -800 | dnsperf -s {address} -a {address} -p 8600 -Q 800 -t 2"));
        assert!(output.contains("NOERROR"), "{output}");
        output.contains("timed out")
    };

    assert!(RESOLVERS.into_iter().all(loses_queries));
    let status = run(&format!("{tribune} status"));
    assert!(status.contains(RESOLVERS[0]) && status.contains("dns_config.trusted_networks"), "{status}");

    node.configure(&json!({"dns_config": {"trusted_networks": [RESOLVERS[0], "2001:db8::/64"]}})).unwrap();
    run(&format!("{tribune} reload"));
    assert!(!RESOLVERS.into_iter().any(loses_queries));
    assert!(!run(&format!("{tribune} status")).contains(RESOLVERS[0]));
}

/// Sets up a server and a client agent in dc1 and a server in dc2, with the services and the sameness group.
fn start_federation(hosts: &[Host]) -> Federation {
    let dns = json!({"addresses": {"dns": "0.0.0.0"}, "recursors": [UPSTREAM]});
    let members = vec![
        Member { hosts: hosts[..2].to_vec(), ..Member::new("dc1", 1, 1).configured(&dns) },
        Member { hosts: hosts[2..].to_vec(), ..Member::new("dc2", 1, 0) },
    ];
    let settings = FederationSettings { linked: false, ..FederationSettings::linked(members) };
    let federation = Federation::start_invited(settings).unwrap();
    for (name, datacenter, count) in SERVICES {
        for address in addresses_of(datacenter, count) {
            let service = json!({"ID": format!("{name}-{address}"), "Service": name, "Address": address, "Port": 80});
            let registration = json!({"Node": "external", "Address": "10.9.9.9", "Service": service});
            federation.dc(datacenter).node(0).put("/v1/catalog/register", &registration).unwrap();
        }
    }
    let group = json!({
        "Kind": "sameness-group", "Name": "both", "DefaultForFailover": true, "IncludeLocal": true,
        "Members": [{"Peer": "dc2"}],
    });
    federation.dc(0).node(0).put("/v1/config", &group).unwrap();
    federation
}

fn addresses_of(datacenter: usize, count: usize) -> BTreeSet<String> {
    (1..=count).map(|number| format!("10.{datacenter}.{count}.{number}")).collect()
}

fn script(name: &str) -> PathBuf {
    repository().join("integration/tests/suites/docs/clients/system_resolvers").join(name)
}

/// A program for each library, and the company's name server, on one host.
struct Applications<'a> {
    host: &'a Host,
    dir: TempDir,
    _upstream: Client,
}

impl<'a> Applications<'a> {
    fn build(host: &'a Host) -> Self {
        let dir = TempDir::new().unwrap();
        for library in LIBRARIES {
            let output = Command::new(script("build")).arg(library).arg(dir.path().join(library)).output().unwrap();
            assert!(output.status.success(), "failed to build with {library}: {output:?}");
        }
        fs::write(dir.path().join("resolv.conf"), RESOLV_CONF).unwrap();

        let dnsmasq = Client::find("dnsmasq").unwrap();
        let command = format!(
            "{} --keep-in-foreground --conf-file=/dev/null --pid-file= --no-hosts --no-resolv --bind-interfaces \
             --listen-address={UPSTREAM} --local=/#/ --host-record=wiki.corp.example,{WIKI}",
            dnsmasq.display()
        );
        let upstream = start_on(host, &command.split(' ').collect::<Vec<_>>(), &dir.path().join("upstream.log"));
        Self { host, dir, _upstream: upstream }
    }

    /// Runs all combinations, and describes each wrong result.
    fn find_faults(&self, condition: &str, libraries: &[&str], addresses_min: fn(&str, &str) -> usize) -> Vec<String> {
        let mut faults = Vec::new();
        for forwarder in FORWARDERS {
            let (mut running, _dir) = self.start_forwarder(forwarder);
            for library in libraries {
                let wrong = self.wrong_results(library, addresses_min(library, forwarder));
                faults.extend(wrong.iter().map(|result| format!("{condition}, {library} via {forwarder}: {result}")));
            }
            running.end().ok();
        }
        faults
    }

    /// Starts a forwarder and waits until it answers. Returns it with its directory.
    fn start_forwarder(&self, forwarder: &str) -> (Client, TempDir) {
        let dir = TempDir::new().unwrap();
        let script = script("forward");
        let log = dir.path().join("log");
        let command = [script.to_str().unwrap(), forwarder, dir.path().to_str().unwrap(), UPSTREAM];
        let running = start_on(self.host, &command, &log);
        let is_ready = || Ok(!self.look_up("glibc", &["near1.service.consul."]).is_empty());
        if let Err(error) = eventually(&format!("{forwarder} answers"), LIMIT, is_ready) {
            panic!("{error}: {}", fs::read_to_string(&log).unwrap());
        }
        (running, dir)
    }

    /// Waits until every library finds exactly `expected` for `web`. Meanwhile it may only find `previous`.
    fn follow_web(&self, forwarder: &str, previous: &str, expected: &str) {
        for library in LIBRARIES {
            let has_moved = || {
                let found = Vec::from_iter(self.look_up(library, &["web"]).remove("web").unwrap_or_default());
                ensure!(found == [previous] || found == [expected], "{library} via {forwarder} found {found:?}");
                Ok(found == [expected])
            };
            eventually(&format!("{library} via {forwarder} finds {expected}"), LIMIT, has_moved).unwrap();
        }
    }

    fn wrong_results(&self, library: &str, large_service_min: usize) -> Vec<String> {
        let names: Vec<_> = SERVICES.iter().map(|(name, ..)| *name).chain(["wiki"]).collect();
        let mut found = self.look_up(library, &names);
        let mut wrong = Vec::new();
        let wiki = found.remove("wiki").unwrap_or_default();
        if wiki != BTreeSet::from([WIKI.to_owned()]) {
            wrong.push(format!("wiki is {wiki:?}"));
        }
        for (name, datacenter, count) in SERVICES {
            let addresses = found.remove(name).unwrap_or_default();
            let expected = if count > DATAGRAM_ADDRESSES { count.min(large_service_min) } else { count };
            if addresses.len() < expected || !addresses.is_subset(&addresses_of(datacenter, count)) {
                wrong.push(format!(
                    "{name} has {} addresses, the first being {:?}",
                    addresses.len(),
                    addresses.first()
                ));
            }
        }
        wrong
    }

    /// Returns the addresses of each name that has any.
    fn look_up(&self, library: &str, names: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
        // Entering the host's network namespace has created a mount namespace too.
        let shell = ["sh", "-ec", r#"mount --bind resolv.conf /etc/resolv.conf; exec "./$0" "$@""#, library];
        let mut command = Command::new(&self.host.wrapper[0]);
        command.args(&self.host.wrapper[1..]).args(shell).args(names).current_dir(self.dir.path());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{library}: {output:?}");

        let mut found = BTreeMap::<String, BTreeSet<String>>::new();
        for line in String::from_utf8(output.stdout).unwrap().lines() {
            let (name, address) = line.split_once(' ').unwrap();
            found.entry(name.to_owned()).or_default().insert(address.to_owned());
        }
        found
    }
}

/// Returns how many addresses of a large service a library must find.
fn addresses_min(library: &str, forwarder: &str) -> usize {
    match library {
        // These forwarders send no records with the truncation flag.
        "musl-udp" if ["dnsmasq", "Unbound"].contains(&forwarder) => 0,
        "musl-udp" => DATAGRAM_ADDRESSES,
        "musl-tcp" => MUSL_ADDRESSES_MAX,
        _ => usize::MAX,
    }
}

fn start_on(host: &Host, command: &[&str], log: &Path) -> Client {
    let arguments: Vec<_> = host.wrapper[1..].iter().map(String::as_str).chain(command.iter().copied()).collect();
    Client::start(Path::new(&host.wrapper[0]), &arguments, log).unwrap()
}
