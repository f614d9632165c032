//! Serves a synthetic catalog for testing and benchmarking the DNS server in isolation:
//!
//! ```text
//! cargo run --release -p tribune-dns --example synthetic_catalog -- 127.0.0.1:8600 1000 10 2
//! dig @127.0.0.1 -p 8600 svc7.service.consul SRV
//! ```
//!
//! Arguments: address, number of services (`svc0`, `svc1`, …), instances of each, UDP sockets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tribune_core::dns::{DomainName, Zone};
use tribune_core::{
    AgentCommand, Authority, CallError, Catalog, Command, CommandOutcome, DatacenterName, Index, InstanceId, Node,
    NodeName, ReadConsistency, Registration, ServiceInstance, ServiceName, State, Topic,
};
use tribune_dns::{Config, DnsServer, DnsSockets, DnsSources, LiveDnsConfig, NoOtherDatacenters};

/// A catalog that never changes.
struct FixedCatalog(Arc<State>);

impl Catalog for FixedCatalog {
    fn cached(&self, _: &Topic, _: &Authority) -> Option<Arc<State>> {
        Some(self.0.clone())
    }

    fn is_current(&self, _: &Topic, _: &Authority) -> bool {
        true
    }

    fn read<'a>(
        &'a self,
        _: &'a Topic,
        _: ReadConsistency,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move { Ok(self.0.clone()) })
    }

    fn wait_for_change<'a>(
        &'a self,
        _: &'a Topic,
        _: Index,
        wait: Duration,
        _: &'a Authority,
    ) -> BoxFuture<'a, Result<Arc<State>, CallError>> {
        Box::pin(async move {
            tokio::time::sleep(wait).await;
            Ok(self.0.clone())
        })
    }

    fn propose<'a>(&'a self, _: AgentCommand, _: &'a Authority) -> BoxFuture<'a, Result<CommandOutcome, CallError>> {
        Box::pin(async move { Err(CallError::Refused("this catalog is read-only".to_owned())) })
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let address: SocketAddr = arguments.next().as_deref().unwrap_or("127.0.0.1:8600").parse()?;
    let mut number = |default: &str| arguments.next().as_deref().unwrap_or(default).parse::<u32>();
    let services = number("10")?;
    let instances = number("10")?;
    let sockets = number("2")?;
    let catalog = Arc::new(FixedCatalog(Arc::new(made_up(services, instances)?)));
    let domain = DomainName::parse("consul").ok_or("invalid domain name")?;
    let zone = Zone::new(domain, DatacenterName::new("dc1")?);
    let config = LiveDnsConfig::new(Config::new(zone, Authority::anonymous()));
    let sources =
        DnsSources { catalog, has_whole_catalog: true, remote: Arc::new(NoOtherDatacenters), on_service_query: None };
    let shutdown = CancellationToken::new();
    let sockets = vec![DnsSockets::bind(address, sockets as usize)?];
    let server = DnsServer::new(&sockets, sources, config)?;
    let server = tokio::spawn(server.serve(sockets, shutdown.clone()));
    println!("serving {services} services with {instances} instances each on {address}; press Ctrl-C to stop");
    tokio::signal::ctrl_c().await?;
    shutdown.cancel();
    Ok(server.await??)
}

fn made_up(services: u32, instances: u32) -> Result<State, Box<dyn std::error::Error>> {
    let mut state = State::default();
    for service in 0..services {
        for instance in 0..instances {
            let serial = u64::from(service) * u64::from(instances) + u64::from(instance);
            let address = std::net::Ipv4Addr::from_bits(0x0a00_0001 + serial as u32);
            let node = Node {
                meta: [("consul-network-segment".into(), "".into())].into_iter().collect(),
                ..Node::new(NodeName::new(format!("node{serial}"))?, address.to_string())
            };

            let service = ServiceInstance {
                address: address.to_string().into(),
                port: 8080,
                ..ServiceInstance::new(
                    InstanceId::new(format!("svc{service}-{instance}"))?,
                    ServiceName::new(format!("svc{service}"))?,
                )
            };

            state.apply(
                Index(serial + 1),
                &Command::from(Registration { service: Some(service), ..Registration::new(node) }),
            );
        }
    }
    Ok(state)
}
