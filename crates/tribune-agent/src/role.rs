//! The role-specific part of a node. A server holds the catalog, and a client agent queries the servers.

use std::sync::Arc;

use tribune_core::lookup::Resolver;
use tribune_core::{Authorizer, Catalog, DatacenterName};
use tribune_federation::ConsulExit;
use tribune_gossip::GossipPool;
use tribune_raft::Replica;
use tribune_rpc::{InspectingResolver, Uplink};
use tribune_rpc_server::ServerResolver;
use tribune_takeover::ConsulDatacenters;

use crate::client;
use crate::federation::Federation;
use crate::identity::security::NodeSecurity;
use crate::server::ServerAgent;
use crate::start_context::StartContext;

/// The running components of a node's role.
#[derive(Clone)]
pub(crate) enum RunningRole {
    /// Holds the catalog; with a federation it is a gateway to other datacenters.
    Server(ServerAgent, Option<Box<Federation>>),
    /// Forwards requests to the servers.
    Client(Uplink),
}

impl RunningRole {
    /// Starts the components of the node's role.
    pub(crate) async fn start(
        context: &StartContext<'_>,
        lan: &GossipPool,
        security: &NodeSecurity,
    ) -> anyhow::Result<Self> {
        if !context.settings.cluster.is_server() {
            return Ok(Self::Client(client::create_uplink(context, lan, security)));
        }
        let server = ServerAgent::start(context, lan, security).await?;
        let tls = match security.wan_tls() {
            Some(tls) if context.advertised.wan.is_some() => tls,
            _ => return Ok(Self::Server(server, None)),
        };
        match Federation::new(context, lan, &server, security, tls).await {
            Ok(federation) => Ok(Self::Server(server, Some(Box::new(federation)))),
            Err(error) => {
                server.replica.shutdown().await;
                Err(error)
            }
        }
    }

    pub(crate) fn server(&self) -> Option<&ServerAgent> {
        match self {
            Self::Server(server, _) => Some(server),
            Self::Client(_) => None,
        }
    }

    pub(crate) fn replica(&self) -> Option<&Replica> {
        Some(&self.server()?.replica)
    }

    pub(crate) fn federation(&self) -> Option<&Federation> {
        match self {
            Self::Server(_, federation) => federation.as_deref(),
            Self::Client(_) => None,
        }
    }

    /// Returns the primary datacenter. Only servers know of promotions.
    pub(crate) fn primary_datacenter(&self, configured: &DatacenterName) -> DatacenterName {
        match self.replica() {
            Some(replica) => replica.state().federation().primary(configured).clone(),
            None => configured.clone(),
        }
    }

    /// Returns the resolver of this node's DNS and xDS servers.
    pub(crate) fn resolver(&self, on_consul: Option<Arc<ConsulDatacenters>>) -> Arc<dyn Resolver> {
        match self {
            Self::Server(server, federation) => Arc::new(server_resolver(server, federation.as_deref(), on_consul)),
            Self::Client(uplink) => Arc::new(uplink.catalog()),
        }
    }

    /// Like [`Self::resolver`], for lookups that count as no use of a service, here or in another datacenter.
    pub(crate) fn inspecting_resolver(&self, on_consul: Option<Arc<ConsulDatacenters>>) -> Arc<dyn Resolver> {
        match self {
            Self::Server(server, federation) => {
                Arc::new(server_resolver(server, federation.as_deref(), on_consul).for_inspection())
            }
            Self::Client(uplink) => Arc::new(InspectingResolver(uplink.catalog())),
        }
    }

    /// The catalog of this datacenter: this server's own, or that of the servers. Stale reads may be provisional.
    pub(crate) fn catalog(&self) -> Arc<dyn Catalog> {
        match self {
            Self::Server(server, _) => Arc::new(server.replica.discovery()),
            Self::Client(uplink) => Arc::new(uplink.catalog()),
        }
    }

    /// The same catalog for DNS, which needs none of a node's services and checks.
    pub(crate) fn dns_catalog(&self) -> Arc<dyn Catalog> {
        match self {
            Self::Server(..) => self.catalog(),
            Self::Client(uplink) => Arc::new(uplink.catalog().for_dns()),
        }
    }

    /// Makes a client agent confirm its cached records often enough for `dns_config.max_stale`.
    pub(crate) fn apply_max_stale(&self, dns: &tribune_dns::Config) {
        if let Self::Client(uplink) = self {
            uplink.catalog_cache().set_max_stale(dns.max_stale);
        }
    }

    /// Returns whether a server knows a leader. A client agent can tell only whether it knows a live server.
    pub(crate) fn may_have_leader(&self) -> bool {
        match self {
            Self::Server(server, _) => server.replica.leader_status().known_leader,
            Self::Client(uplink) => uplink.has_live_server(),
        }
    }

    /// Returns the authorizer, which uses local state on a server and queries the servers on a client agent.
    pub(crate) fn authorizer(&self) -> Arc<dyn Authorizer> {
        match self {
            Self::Server(server, _) => server.authorizer.clone(),
            Self::Client(uplink) => uplink.authorizer(),
        }
    }

    /// Stops the components that need a graceful shutdown.
    pub(crate) async fn shutdown(&self) {
        if let Self::Server(server, _) = self {
            server.replica.shutdown().await;
        }
    }
}

/// Returns the resolver of a server. `on_consul` are the datacenters that are reached through Consul's API.
pub(crate) fn server_resolver(
    server: &ServerAgent,
    federation: Option<&Federation>,
    on_consul: Option<Arc<ConsulDatacenters>>,
) -> ServerResolver {
    let catalog = Arc::new(server.replica.discovery());
    let mut resolver = ServerResolver::new(server.local.datacenter.clone(), catalog, server.authorizer.clone());
    if let Some(federation) = federation {
        resolver = resolver.with_mirror(federation.mirror.clone());
    }
    if let Some(on_consul) = on_consul {
        // Tokens are judged by the log, not by the provisional state that discovery reads.
        resolver = resolver.with_foreign(Arc::new(ConsulExit::new(Arc::new(server.replica.clone()), on_consul)));
    }
    resolver
}
