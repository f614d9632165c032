//! The readers at each agent, and the answers that they must give.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use hickory_proto::rr::RData;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tribune_integration::agent::READ_MODES;
use tribune_integration::{Federation, Request, Response, TestCluster, eventually};

use crate::LIMIT;
use crate::federation::replicas::readers::{self, Reader};
use crate::federation::replicas::{get, send};
use crate::gate::replicas::{Lab, RESTRICTED, ReaderToken, SERVICES, next_site};

const RESOURCES: [Resource; 4] =
    [Resource::Health(SERVICES[0]), Resource::Health(SERVICES[1]), Resource::Catalog(SERVICES[0]), Resource::Services];

/// Stands for the body of a read that the rules of its token deny.
const DENIED: &str = "denied";

/// A reader and the view that it must equal.
pub(crate) struct Replica {
    description: String,
    site: usize,
    agent: usize,
    token: ReaderToken,
    /// The datacenters that it reads, in failover order.
    sources: Vec<usize>,
    resource: Resource,
    protocol: Protocol,
}

/// The expected HTTP bodies, by the reader's datacenter, its token, the source and the resource.
pub(crate) struct Views(BTreeMap<(usize, ReaderToken, usize, Resource), Value>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    Health(&'static str),
    Catalog(&'static str),
    Services,
}

enum Protocol {
    /// Compares the whole body, including its order and indexes.
    Http(Reader<Response>),
    /// Compares the target, address, port and weight of each SRV record of this name.
    Dns(SocketAddr, String),
    /// Compares the ports.
    Xds(Reader),
}

/// Starts the readers of all datacenters at every agent of one.
pub(crate) fn replicas_at(federation: &Federation, runtime: &Runtime, site: usize) -> Vec<Replica> {
    let cluster = federation.dc(site);
    let mut replicas = Vec::new();
    for agent in cluster.servers().chain(cluster.clients()) {
        let http = cluster.http(agent);
        let dns = cluster.node(agent).dns();
        let dns_token = if cluster.clients().contains(&agent) { ReaderToken::Local } else { ReaderToken::Host };
        let mut add =
            |what: String, token: ReaderToken, sources: Vec<usize>, resource: Resource, protocol: Protocol| {
                let description = format!("{what} at {} with the {token:?} token", cluster.name(agent));
                replicas.push(Replica { description, site, agent, token, sources, resource, protocol });
            };

        for service in SERVICES {
            let name = format!("{service}.service.next.sg");
            let sources = vec![site, next_site(federation, site)];
            add(format!("DNS {name}"), dns_token, sources, Resource::Health(service), Protocol::Dns(dns, name));
        }
        for (source, remote) in federation.dcs().iter().enumerate() {
            let datacenter = remote.datacenter();
            for service in SERVICES {
                let name = format!("{service}.service.{datacenter}");
                add(
                    format!("DNS {name}"),
                    dns_token,
                    vec![source],
                    Resource::Health(service),
                    Protocol::Dns(dns, name),
                );
            }
            for token in [ReaderToken::Global, ReaderToken::Local] {
                let secret = token.secret(site);
                let name = format!("{}.service.{datacenter}", SERVICES[0]);
                let xds = Protocol::Xds(readers::xds(runtime, http, &name, &secret));
                add(format!("xDS {name}"), token, vec![source], Resource::Health(SERVICES[0]), xds);
                for resource in RESOURCES {
                    for (what, reader) in http_readers(http, resource, datacenter, &secret) {
                        add(what, token, vec![source], resource, Protocol::Http(reader));
                    }
                }
            }
        }
    }
    replicas
}

impl Replica {
    /// Returns whether its agent runs and is not cut off from a source.
    pub(crate) fn can_converge(&self, lab: &Lab) -> bool {
        let is_cut = |source: &usize| lab.cut == Some([self.site, *source]) || lab.cut == Some([*source, self.site]);
        lab.federation.dc(self.site).node(self.agent).running() && !self.sources.iter().any(is_cut)
    }

    /// Describes how it differs from the first of its sources that has an instance, if it does.
    pub(crate) fn difference(&self, views: &Views) -> Option<String> {
        let mut expected = json!([]);
        for source in &self.sources {
            if expected.as_array().is_some_and(Vec::is_empty) {
                expected = self.protocol.render(&views.0[&(self.site, self.token, *source, self.resource)]);
            }
        }
        match self.protocol.read() {
            Ok(actual) if actual == expected => None,
            Ok(actual) => Some(format!("{self}:\n  actual   {actual}\n  expected {expected}")),
            Err(error) => Some(format!("{self}: {error:#}")),
        }
    }
}

impl fmt::Display for Replica {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.description)
    }
}

impl Views {
    /// Reads each resource at its source, with a global token that has the same policy as the reader's token.
    pub(crate) fn read(lab: &Lab) -> Self {
        let management = lab.federation.dc(0).management_token().unwrap();
        let mut readers = Vec::new();
        for site in lab.sites() {
            readers.push((site, ReaderToken::Host, &management));
            for token in [ReaderToken::Global, ReaderToken::Local] {
                readers.push((site, token, &lab.reference_tokens[lab.policy_of(token, site)]));
            }
        }

        let mut views = BTreeMap::new();
        for (source, cluster) in lab.federation.dcs().iter().enumerate() {
            let exports = send(cluster, &Request::new("GET", "/v1/config/exported-services/default")).json().unwrap();
            let exported = exports["Services"][0]["Name"].as_str().unwrap();
            for resource in RESOURCES {
                let target = format!("{}?consistent", resource.path());
                let mut bodies_by_secret: BTreeMap<&str, Value> = BTreeMap::new();
                for &(site, token, secret) in &readers {
                    let read = || read_at_source(cluster, &get(&target, secret));
                    let mut body = bodies_by_secret.entry(secret.as_str()).or_insert_with(read).clone();
                    if lab.is_restricted && site == RESTRICTED && source != site {
                        resource.keep_exported(&mut body, exported);
                    }
                    views.insert((site, token, source, resource), body);
                }
            }
        }
        Self(views)
    }
}

impl Resource {
    fn path(self) -> String {
        match self {
            Self::Health(service) => format!("/v1/health/service/{service}"),
            Self::Catalog(service) => format!("/v1/catalog/service/{service}"),
            Self::Services => "/v1/catalog/services".to_owned(),
        }
    }

    fn keep_exported(self, body: &mut Value, exported: &str) {
        let is_exported = |service: &str| service == exported || (exported == "*" && service != "consul");
        match self {
            Self::Health(service) | Self::Catalog(service) if is_exported(service) => {}
            Self::Health(_) | Self::Catalog(_) if *body == DENIED => {}
            Self::Health(_) | Self::Catalog(_) => *body = json!([]),
            Self::Services => body.as_object_mut().unwrap().retain(|service, _| is_exported(service)),
        }
    }
}

impl Protocol {
    fn read(&self) -> Result<Value> {
        match self {
            Self::Http(read) => body_of(&read()?),
            Self::Dns(agent, name) => read_srv_records(*agent, name),
            Self::Xds(read) => Ok(sorted(read()?.iter().map(u16::to_string).collect())),
        }
    }

    /// Returns what `read` must return for this HTTP body of the source.
    fn render(&self, body: &Value) -> Value {
        let healthy = body.as_array().into_iter().flatten().filter(|entry| is_healthy(entry));
        match self {
            Self::Http(_) => body.clone(),
            Self::Dns(..) => sorted(healthy.map(srv_record).collect()),
            Self::Xds(_) => sorted(healthy.map(|entry| entry["Service"]["Port"].to_string()).collect()),
        }
    }
}

fn read_at_source(cluster: &TestCluster, request: &Request) -> Value {
    let server = cluster.servers().find(|server| cluster.node(*server).running()).unwrap();
    let mut response = None;
    eventually("the source has a leader", LIMIT, || {
        response = request.send(cluster.http(server)).ok().filter(|response| response.status != 500);
        Ok(response.is_some())
    })
    .unwrap();
    body_of(&response.unwrap()).unwrap()
}

fn body_of(response: &Response) -> Result<Value> {
    if response.status == 403 && response.text().contains("lacks permission") {
        return Ok(DENIED.into());
    }
    ensure!(response.status == 200, "{} {}", response.status, response.text());
    response.json()
}

/// Returns a polling reader in each mode. Only some resources also get blocking queries, which cost time at each write.
fn http_readers(
    agent: SocketAddr,
    resource: Resource,
    datacenter: &str,
    secret: &str,
) -> Vec<(String, Reader<Response>)> {
    let mut found = Vec::new();
    for mode in READ_MODES {
        let target = format!("{}?dc={datacenter}{mode}", resource.path());
        found.push((format!("GET {target}"), readers::polling(agent, get(&target, secret))));
        if resource == Resource::Health(SERVICES[0]) || (resource == Resource::Services && mode == "&stale") {
            found.push((format!("blocking {target}"), readers::watch(agent, &target, secret)));
        }
    }
    found
}

fn read_srv_records(agent: SocketAddr, name: &str) -> Result<Value> {
    let response = readers::query_srv(agent, name)?;
    let mut records = Vec::new();
    for answer in &response.answers {
        let RData::SRV(srv) = &answer.data else { continue };
        let mut additionals = response.additionals.iter();
        let address = additionals.find(|record| record.name == srv.target && matches!(record.data, RData::A(_)));
        let address = address.map(|record| record.data.to_string()).unwrap_or_default();
        records.push(format!("{} {address}:{} weight {}", srv.target.to_ascii(), srv.port, srv.weight));
    }
    Ok(sorted(records))
}

fn srv_record(entry: &Value) -> String {
    let [node, datacenter, address] =
        ["Node", "Datacenter", "Address"].map(|field| entry["Node"][field].as_str().unwrap());
    let service = &entry["Service"];
    format!("{node}.node.{datacenter}.consul. {address}:{} weight {}", service["Port"], service["Weights"]["Passing"])
}

fn is_healthy(entry: &Value) -> bool {
    entry["Checks"].as_array().into_iter().flatten().all(|check| check["Status"] == "passing")
}

fn sorted(mut lines: Vec<String>) -> Value {
    lines.sort();
    lines.into()
}
