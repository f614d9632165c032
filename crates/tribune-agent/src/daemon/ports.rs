//! Turns the bound sockets into services. `services.rs` says when each group starts.

use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tracing::warn;
use tribune_api::query_parameters::is_likely_blocking;
use tribune_core::LogThrottle;
use tribune_dns::{DnsServer, DnsSources};
use tribune_net::{Acceptor, AcceptorLimits, ConnectionLimiter, Listener};
use tribune_rpc_server::RpcService;

use super::components::Components;
use super::shared::SharedParts;
use crate::api::server_api::ServerApi;
use crate::callers::DNS;
use crate::config::settings::AgentTokenPurpose;
use crate::federation::Federation;
use crate::identity::certificates::issuer::CertificateIssuer;
use crate::leader::ReplicaAdmissionWriter;
use crate::listeners::connection_limits::{CLIENT_SIXTEENTHS, share_open_files};
use crate::listeners::encrypted_dns::{serve_dns_over_https, serve_dns_over_tls};
use crate::listeners::listener_context::NodeListenerContext;
use crate::listeners::sockets::BoundSockets;
use crate::protocols::metrics_port::MetricsPort;
use crate::protocols::xds::serve_xds;
use crate::role::{RunningRole, server_resolver};
use crate::server::{RpcPortServices, ServerAgent};
use crate::supervisor::ServiceRuntime::{Consensus, Requests};
use crate::supervisor::StopPhase::{Leading, Serving};
use crate::supervisor::Supervisor;

/// The ports for clients, which share one limit on connections.
pub(super) struct ClientPorts<'a> {
    node: &'a Components,
    shared: &'a SharedParts,
    limits: AcceptorLimits,
    admission: ConnectionLimiter,
    /// Closes the connections that are still open at the end of a shutdown.
    disconnect: CancellationToken,
}

impl<'a> ClientPorts<'a> {
    pub(super) fn new(node: &'a Components, shared: &'a SharedParts, disconnect: CancellationToken) -> Self {
        let limits = share_open_files(&node.settings.load().client_limits, CLIENT_SIXTEENTHS);
        Self { node, shared, admission: ConnectionLimiter::new(&limits), limits, disconnect }
    }

    /// Takes the sockets for clients out of `bound`, and serves them.
    pub(super) fn start(&self, list: &mut Supervisor, bound: &mut BoundSockets) -> anyhow::Result<()> {
        self.start_api(list, bound)?;
        self.start_lookups(list, bound)?;
        if let Some(listener) = bound.metrics.take() {
            let Components { settings, security, authorities, lan_pool, .. } = self.node;
            let acceptor = MetricsPort::acceptor(listener, settings.load().client_limits.clone());
            let acceptor = security.metrics_acceptor(acceptor)?;
            let port =
                MetricsPort::new(authorities.authorizer.clone(), lan_pool.clone(), settings.telemetry.subscribe());
            list.service("metrics port", Requests, Serving).graceful(|stop| port.serve(acceptor, stop));
        }
        Ok(())
    }

    /// Serves the ports on which a caller without a token acts with the agent's default token.
    fn start_api(&self, list: &mut Supervisor, bound: &mut BoundSockets) -> anyhow::Result<()> {
        let Components { frontend, security, .. } = self.node;
        let tokens = frontend.token_check(AgentTokenPurpose::Default, self.shared.takeover.participant.clone());
        let acceptor = |listener| self.acceptor(listener).with_stranger_limits(&frontend.strangers, tokens.clone());

        let mut ports = Vec::new();
        for listener in bound.http.drain(..) {
            let is_unix = matches!(listener, Listener::Unix(_));
            let frontend = if is_unix { frontend.clone().over_unix_socket() } else { frontend.clone() };
            ports.push(("HTTP port", acceptor(listener), frontend));
        }
        for listener in bound.https.drain(..) {
            ports.push(("HTTPS port", security.https_acceptor(acceptor(listener))?, frontend.clone().over_tls()));
        }
        if let Some(listener) = bound.operator.take() {
            // The operator has its own connection limit, so that an overloaded agent can be diagnosed.
            let acceptor = self.acceptor(listener).with_limiter(&ConnectionLimiter::new(&self.limits));
            ports.push(("operator socket", acceptor, frontend.clone().for_operator()));
        }
        for (name, acceptor, frontend) in ports {
            list.service(name, Requests, Serving).graceful(|stop| async move {
                acceptor.serve(frontend.into_service(), stop.cancelled_owned()).await;
            });
        }

        if let Some(nacos) = self.shared.nacos.clone() {
            let tokens = tokens.for_nacos();
            let acceptor = |listener| self.acceptor(listener).with_stranger_limits(&frontend.strangers, tokens.clone());
            let (http, grpc) = bound.nacos.drain(..).map(|it| (acceptor(it.http), acceptor(it.grpc))).unzip();
            list.service("Nacos ports", Requests, Serving).graceful(|stop| async move {
                nacos.serve(http, grpc).await;
                // A node that leaves hands its clients over before it stops.
                stop.cancelled().await;
            });
        }
        Ok(())
    }

    /// Serves the ports on which a caller without a token acts with the DNS token.
    fn start_lookups(&self, list: &mut Supervisor, bound: &mut BoundSockets) -> anyhow::Result<()> {
        let Components { frontend, security, role, .. } = self.node;
        let takeover = &self.shared.takeover;
        let tokens = frontend.token_check(AgentTokenPurpose::Dns, takeover.participant.clone());
        let acceptor = |listener| self.acceptor(listener).with_stranger_limits(&frontend.strangers, tokens.clone());

        if let Some(server) = self.shared.xds.clone() {
            let mut acceptors: Vec<_> = bound.xds.drain(..).map(acceptor).collect();
            for listener in bound.xds_tls.drain(..) {
                acceptors.push(security.https_acceptor(acceptor(listener))?);
            }
            list.service("xDS ports", Requests, Serving).graceful(|stop| serve_xds(server, acceptors, stop));
        }

        let callers = self.node.callers.clone();
        let sources = DnsSources {
            catalog: role.dns_catalog(),
            has_whole_catalog: matches!(role, RunningRole::Server(..)),
            remote: role.resolver(takeover.datacenters.clone()),
            on_service_query: Some(Arc::new(move |used, client, count| callers.count(used, client, DNS, count))),
        };
        let sockets = std::mem::take(&mut bound.dns);
        let server = DnsServer::new(&sockets, sources, self.node.dns_config.clone())?;
        for listener in bound.dns_tls.drain(..) {
            let acceptor = security.dns_acceptor(acceptor(listener))?;
            let service = list.service("DNS over TLS port", Requests, Serving);
            service.graceful(|stop| serve_dns_over_tls(acceptor, server.clone(), stop));
        }
        for listener in bound.dns_https.drain(..) {
            let acceptor = security.dns_acceptor(acceptor(listener))?;
            let service = list.service("DNS over HTTPS port", Requests, Serving);
            service.graceful(|stop| serve_dns_over_https(acceptor, server.clone(), stop));
        }
        if !sockets.is_empty() {
            list.service("DNS ports", Requests, Serving).graceful(|stop| async move {
                if let Err(error) = server.serve(sockets, stop).await {
                    warn!(%error, "DNS server failed");
                }
            });
        }
        Ok(())
    }

    fn acceptor(&self, listener: Listener) -> Acceptor {
        Acceptor::new(listener, self.limits.clone())
            .with_limiter(&self.admission)
            .with_long_polls(is_likely_blocking)
            .with_request_ids()
            .with_grace_end(self.disconnect.clone())
    }
}

/// Serves a server's ports for the nodes of its own datacenter, and for other datacenters.
pub(super) fn start_node_ports(
    list: &mut Supervisor,
    node: &Components,
    shared: &SharedParts,
    api: &ServerApi,
    rpc: Option<TcpListener>,
    wan: Option<TcpListener>,
) -> anyhow::Result<()> {
    let ServerApi { server, federation, .. } = api;
    let settings = node.settings.load_full();
    let wan_transport = federation.as_ref().map(|federation| federation.forwarder.datacenter_transport());
    let catalog = Arc::new(server.replica.clone());
    let of_caches = node.callers.clone();
    let of_agents = node.callers.clone();
    let rpc_service = RpcService::new(server.authorizer.clone(), settings.datacenter.clone(), catalog, wan_transport)
        .with_discovery(Arc::new(server.replica.discovery()))
        .with_resolver(server_resolver(server, federation.as_ref(), shared.takeover.datacenters.clone()))
        .with_client_observer(Arc::new(move |service, address, program, count| {
            of_caches.count_cached(service, address, program, count);
        }))
        .with_token_usage(server.token_usage.clone())
        .with_caller_receiver(Arc::new(move |agent, page| of_agents.receive_report(agent, page)));
    let context = NodeListenerContext {
        settings: &settings,
        frontend: node.frontend.clone(),
        rpc_service,
        nacos: shared.nacos.as_ref().map(|nacos| nacos.server.clone()),
        takeover: shared.takeover.coordinator.clone().context("no takeover coordinator")?,
    };
    let enrollment = &api.invitations.enrollment;

    if let Some(listener) = rpc {
        let services = RpcPortServices {
            issuer: certificate_issuer(node, shared, server),
            enrollment: enrollment.clone(),
            callers: node.callers.clone(),
            proxy: federation.as_ref().map(|federation| federation.proxy_policy(&node.security)),
        };
        let port = server.rpc_port(listener, &node.security, context.clone(), services)?;
        list.service("RPC port", Consensus, Leading).graceful(port);
    }
    if let (Some(listener), Some(federation)) = (wan, federation) {
        let admissions = Arc::new(ReplicaAdmissionWriter(server.replica.clone()));
        let port = federation.wan_port(listener, enrollment.clone(), admissions, context)?;
        list.service("reverse tunnels", Consensus, Leading).endless(port.reverse_tunnels);
        list.service("WAN port", Consensus, Leading).graceful(port.listener);
    }
    Ok(())
}

/// Returns `None` unless this server issues certificates to client agents.
fn certificate_issuer(node: &Components, shared: &SharedParts, server: &ServerAgent) -> Option<CertificateIssuer> {
    let federation = node.role.federation().cloned();
    Some(CertificateIssuer {
        ca_store: server.agent_ca.clone()?,
        credentials: node.security.rpc.clone()?,
        builtin_ca: node.security.builtin_ca.clone(),
        authorizer: server.authorizer.clone(),
        replica: server.replica.clone(),
        lan_pool: node.lan_pool.clone(),
        wan_members: Box::new(move || federation.as_ref().map(Federation::members).unwrap_or_default()),
        takeover: shared.takeover.participant.clone(),
        settings: node.settings.load_full(),
        refused_hosts: shared.refused_hosts.clone(),
        refusal_throttle: Mutex::new(LogThrottle::per_minute(1)),
    })
}
