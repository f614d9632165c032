//! The state that every request needs, whichever route it takes.

use std::net::Ipv4Addr;
use std::sync::Arc;

use http::{Extensions, Method};
use tribune_api::routes::ServedBy;
use tribune_api::{ApiRoute, OriginAgent, WriterAddress};
use tribune_core::{Authorizer, NoAccessControl};
use tribune_net::ClientAddress;

use crate::read::rendering_pool::{RenderingClient, RenderingPool};

/// This agent, its authorizers and its rendering pool. Every routed request carries it as an extension.
pub(crate) struct ServiceContext {
    /// This agent, as the origin of the requests that enter here.
    pub(crate) own: Arc<OriginAgent>,
    /// Authorizes all requests outside `/v1/agent/`.
    pub(crate) authorizer: Arc<dyn Authorizer>,
    /// Authorizes requests under `/v1/agent/`.
    agent_authorizer: Arc<dyn Authorizer>,
    pool: Arc<RenderingPool>,
}

impl ServiceContext {
    pub(crate) fn new(
        own: Arc<OriginAgent>,
        authorizer: Arc<dyn Authorizer>,
        agent_authorizer: Arc<dyn Authorizer>,
    ) -> Arc<Self> {
        Arc::new(Self { own, authorizer, agent_authorizer, pool: Arc::default() })
    }

    /// Creates a context that allows every request.
    pub(crate) fn without_acls(own: Arc<OriginAgent>) -> Arc<Self> {
        Self::new(own, Arc::new(NoAccessControl), Arc::new(NoAccessControl))
    }

    /// Returns the agent at which a request entered.
    pub(crate) fn origin_of<'a>(&'a self, request: &'a Extensions) -> &'a Arc<OriginAgent> {
        request.get().unwrap_or(&self.own)
    }

    /// Returns the origin of a request. For a write that enters here, it includes the client's address.
    pub(crate) fn origin_with_writer(&self, method: &Method, request: &Extensions) -> Arc<OriginAgent> {
        match (request.get::<Arc<OriginAgent>>(), request.get::<ClientAddress>()) {
            (None, Some(ClientAddress(address))) if method != Method::GET => {
                let writer = Some(WriterAddress::Observed(address.to_canonical()));
                Arc::new(OriginAgent { writer, ..OriginAgent::clone(&self.own) })
            }
            (origin, _) => Arc::clone(origin.unwrap_or(&self.own)),
        }
    }

    /// Returns this node's name, for the ACL rules that protect the agent's own endpoints.
    pub(crate) fn agent_name(&self) -> &str {
        self.own.node.as_str()
    }

    /// Returns the authorizer for requests to `route`.
    pub(crate) fn authorizer_for(&self, route: &ApiRoute) -> &dyn Authorizer {
        if route.served_by == ServedBy::OwnAgent { &*self.agent_authorizer } else { &*self.authorizer }
    }

    /// Returns whether ACLs are enabled.
    pub(crate) fn has_access_control(&self) -> bool {
        self.authorizer.default_policy().is_some()
    }

    /// Returns the context of the service that received a request.
    pub(crate) fn of(request: &Extensions) -> Arc<Self> {
        Arc::clone(request.get().expect("the service adds itself to every request before routing it"))
    }

    /// Identifies the client of a request, or the node that forwarded it, for fair rendering of large responses. All
    /// requests without an address count as one client.
    pub(crate) fn rendering_client(&self, request: &Extensions) -> RenderingClient {
        let address = request.get::<ClientAddress>().map_or(Ipv4Addr::UNSPECIFIED.into(), |client| client.0);
        let mut client = RenderingClient::new(address, Arc::clone(&self.pool));
        client.connection = request.get().cloned();
        client
    }
}
