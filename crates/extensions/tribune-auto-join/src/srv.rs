//! `provider=srv`: the targets of DNS SRV records.

use std::net::SocketAddr;

use hickory_resolver::Resolver;
use hickory_resolver::config::{NameServerConfig, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RData;

use crate::arguments::JoinStringPairs;

pub(crate) struct SrvTargets {
    name: String,
    /// Replaces the name servers of the host.
    name_server: Option<SocketAddr>,
}

impl SrvTargets {
    pub(crate) fn parse(arguments: &mut JoinStringPairs) -> Result<Self, String> {
        let service = arguments.require("service")?;
        let domain = arguments.require("domain")?;
        let protocol = arguments.take("proto").unwrap_or_else(|| "tcp".to_owned());
        let name_server = arguments.take("nameserver").map(|text| text.parse()).transpose();
        let name_server = name_server.or(Err("nameserver must be an IP address and a port"))?;
        Ok(Self { name: format!("_{service}._{protocol}.{domain}"), name_server })
    }

    pub(crate) async fn discover(&self) -> Result<Vec<String>, String> {
        let builder = match self.name_server {
            None => Resolver::builder_tokio().map_err(|error| format!("/etc/resolv.conf: {error}"))?,
            Some(address) => {
                let mut server = NameServerConfig::udp_and_tcp(address.ip());
                server.connections.iter_mut().for_each(|connection| connection.port = address.port());
                let config = ResolverConfig::from_name_servers(vec![server]);
                Resolver::builder_with_config(config, TokioRuntimeProvider::default())
            }
        };
        let resolver = builder.build().map_err(|error| error.to_string())?;
        let found = resolver.srv_lookup(&self.name).await.map_err(|error| format!("{}: {error}", self.name))?;
        let mut addresses = Vec::new();
        for record in found.answers() {
            let RData::SRV(srv) = &record.data else { continue };
            let target = srv.target.to_ascii();
            // The host's resolver may not know the names of another name server.
            let resolved = if self.name_server.is_some() { resolver.lookup_ip(&target).await.ok() } else { None };
            match resolved {
                Some(ips) => addresses.extend(ips.iter().map(|ip| SocketAddr::new(ip, srv.port).to_string())),
                None => addresses.push(format!("{}:{}", target.trim_end_matches('.'), srv.port)),
            }
        }
        Ok(addresses)
    }
}
