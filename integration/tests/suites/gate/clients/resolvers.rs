//! Resolver libraries and dig, with their default settings.
//!
//! Each program in `resolvers/` takes the address and port of a name server and a name. It prints the name's IPv4
//! addresses, and its SRV records as `PORT TARGET`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;

use hickory_proto::rr::RData;
use hickory_resolver::Resolver;
use hickory_resolver::config::{NameServerConfig, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use serde_json::json;
use tempfile::TempDir;
use tribune_integration::{Backend, NodeSettings, TestNode, eventually};

use super::fleet::Fleet;
use crate::{LIMIT, repository};

#[test]
#[ignore = "needs a client; run .ci/run"]
fn resolvers_follow_100_instances() {
    let resolvers = ["glibc", "c-ares", "java", "go", "dig"].map(ResolverProgram::build);
    let mut fleet = Fleet::start(&json!({}));
    fleet.churn(|fleet| {
        let expected = records_of(fleet.healthy().map(Backend::address));
        for (agent, domain) in fleet.entry_points() {
            let name = format!("web.{domain}.");
            let has_changed = || Ok(resolve_with_hickory(agent.dns(), &name) == expected);
            eventually(&format!("hickory finds the instances of {name}"), LIMIT, has_changed).unwrap();
            for resolver in &resolvers {
                assert_eq!(resolver.resolve(agent.dns(), &name), expected, "{name} with {}", resolver.library);
            }
        }
    });
}

#[test]
#[ignore = "needs a client; run .ci/run"]
fn resolvers_without_edns_get_all_30_instances_unless_truncation_is_off() {
    let addresses: Vec<_> = (1..=30).map(|last| SocketAddr::from(([10, 0, 0, last], 80))).collect();
    let [default, sampling] = [json!({}), json!({"dns_config": {"enable_truncate": false}})].map(|configuration| {
        let node = TestNode::start_with(NodeSettings { configuration, ..NodeSettings::default() }).unwrap();
        addresses.iter().for_each(|address| register(&node, &address.ip().to_string()));
        node
    });
    let all = records_of(addresses);
    for resolver in ["glibc", "c-ares", "java"].map(ResolverProgram::build) {
        let some = resolver.resolve(sampling.dns(), "web.service.consul.");
        // Three A records and three SRV records.
        assert!(some.len() == 6 && some.is_subset(&all), "{}: {some:?}", resolver.library);
        assert_eq!(resolver.resolve(default.dns(), "web.service.consul."), all, "{}", resolver.library);
    }
}

#[test]
#[ignore = "needs a client; run .ci/run"]
fn go_resolves_a_service_despite_invalid_addresses() {
    let go = ResolverProgram::build("go");
    let node = TestNode::start().unwrap();
    register(&node, "10.0.0.1");
    let expected = records_of([SocketAddr::from(([10, 0, 0, 1], 80))]);
    for address in ["http://localhost", "10.0.0.2:80", "10.0.0.256", "two words", "-a.example", "bücher.example"] {
        register(&node, address);
        assert_eq!(go.resolve(node.dns(), "web.service.consul."), expected, "{address}");
    }
}

struct ResolverProgram {
    library: &'static str,
    /// Contains the executable `resolve`.
    dir: TempDir,
}

impl ResolverProgram {
    /// Panics if the library or its compiler is not installed.
    fn build(library: &'static str) -> Self {
        let dir = TempDir::new().unwrap();
        let script = repository().join("integration/tests/suites/gate/clients/resolvers/build");
        let output = Command::new(script).arg(library).arg(dir.path()).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "failed to build with {library}; install it and its compiler: {errors}");
        Self { library, dir }
    }

    fn resolve(&self, server: SocketAddr, name: &str) -> BTreeSet<String> {
        let arguments = [server.ip().to_string(), server.port().to_string(), name.to_owned()];
        let output = Command::new(self.dir.path().join("resolve")).args(arguments).output().unwrap();
        assert!(output.status.success(), "{} failed to resolve {name}: {output:?}", self.library);
        String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
    }
}

fn resolve_with_hickory(server: SocketAddr, name: &str) -> BTreeSet<String> {
    let mut name_server = NameServerConfig::udp_and_tcp(server.ip());
    name_server.connections.iter_mut().for_each(|connection| connection.port = server.port());
    let config = ResolverConfig::from_name_servers(vec![name_server]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let lookups = runtime.block_on(async {
        let resolver = Resolver::builder_with_config(config, TokioRuntimeProvider::default()).build().unwrap();
        [resolver.ipv4_lookup(name).await.unwrap(), resolver.srv_lookup(name).await.unwrap()]
    });
    let records = lookups.iter().flat_map(|lookup| lookup.answers());
    records
        .map(|record| match &record.data {
            RData::SRV(srv) => format!("{} {}", srv.port, srv.target),
            other => other.to_string(),
        })
        .collect()
}

/// Returns the lines that a resolver program prints for these instances.
fn records_of(instances: impl IntoIterator<Item = SocketAddr>) -> BTreeSet<String> {
    let lines = |instance: SocketAddr| {
        let IpAddr::V4(ip) = instance.ip() else { panic!("{instance} is not an IPv4 address") };
        [ip.to_string(), format!("{} {:08x}.addr.dc1.consul.", instance.port(), ip.to_bits())]
    };
    instances.into_iter().flat_map(lines).collect()
}

/// Adds an instance of `web` on port 80 of `address`.
pub(super) fn register(node: &TestNode, address: &str) {
    let service = json!({"ID": address, "Service": "web", "Address": address, "Port": 80, "Tags": ["v1.2"]});
    node.put("/v1/catalog/register", &json!({"Node": "host.example", "Address": "10.0.1.1", "Service": service}))
        .unwrap();
}
