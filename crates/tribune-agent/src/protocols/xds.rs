//! Runs the xDS server on this node, with the settings and the token of its DNS server.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tribune_core::Authorizer;
use tribune_core::acl::TokenSecret;
use tribune_core::endpoints::{EndpointRequest, EndpointSubject};
use tribune_core::lookup::{OpenLookup, ServiceUse, UseRoute};
use tribune_net::{Acceptor, StrangerLimiter};
use tribune_xds::{XdsHost, XdsServer};

use crate::acl::agent_tokens::AgentTokenStore;
use crate::callers::{CallerLog, XDS};
use crate::config::settings::AgentTokenPurpose;
use crate::listeners::http_frontend::HttpFrontend;
use crate::live_settings::LiveSettings;

/// The parts of this node that the xDS server uses.
pub(crate) struct XdsAgent {
    pub(crate) settings: Arc<LiveSettings>,
    pub(crate) authorizer: Arc<dyn Authorizer>,
    pub(crate) frontend: HttpFrontend,
    pub(crate) tokens: Arc<AgentTokenStore>,
    pub(crate) callers: Arc<CallerLog>,
}

/// Serves xDS on all acceptors until `stop`.
pub(crate) async fn serve_xds(server: Arc<XdsServer>, acceptors: Vec<Acceptor>, stop: CancellationToken) {
    let service = tower::service_fn(move |request| {
        let server = server.clone();
        async move { Ok::<_, Infallible>(server.handle(request).await) }
    });
    futures::future::join_all(acceptors.into_iter().map(|it| it.serve(service.clone(), stop.cancelled()))).await;
}

impl XdsHost for XdsAgent {
    fn endpoint_request(&self, name: Option<&str>) -> EndpointRequest {
        let dns = &self.settings.load().dns;
        let subject = name.map_or(EndpointSubject::ServiceNames, |name| EndpointSubject::parse(name, &dns.zone));
        EndpointRequest {
            subject,
            datacenter: dns.zone.datacenter.clone(),
            translates_wan: dns.translate_wan_addrs,
            max_stale: dns.max_stale,
        }
    }

    fn authorizer(&self) -> &dyn Authorizer {
        &*self.authorizer
    }

    fn strangers(&self) -> &StrangerLimiter {
        &self.frontend.strangers
    }

    fn zone(&self) -> Option<String> {
        self.settings.load().identity.zone().map(str::to_owned)
    }

    fn default_token(&self) -> Option<TokenSecret> {
        let tokens = &self.tokens;
        (!tokens.awaits_login()).then(|| tokens.load().for_use(AgentTokenPurpose::Dns))
    }

    fn token_changes(&self) -> watch::Receiver<()> {
        self.tokens.subscribe()
    }

    fn open_lookup(&self, name: &str, client: IpAddr) -> OpenLookup {
        let subject = self.endpoint_request(Some(name)).subject;
        service_use(&subject).map(|used| self.callers.open(used, client, XDS)).unwrap_or_default()
    }

    fn count_query(&self, name: &str, service: &str, client: IpAddr) {
        let subject = self.endpoint_request(Some(name)).subject;
        if let Some(used) = service_use(&subject) {
            self.callers.count(ServiceUse { name: service, route: UseRoute::Query, ..used }, client, XDS, 1);
        }
    }
}

fn service_use(subject: &EndpointSubject) -> Option<ServiceUse<&str>> {
    match subject {
        EndpointSubject::Service { criteria, scope, .. } => {
            Some(ServiceUse { name: &criteria.service, route: UseRoute::Name, scope: scope.label() })
        }
        EndpointSubject::Query(name, datacenter) => Some(ServiceUse {
            name,
            route: UseRoute::UnresolvedQuery,
            scope: datacenter.as_deref().unwrap_or_default(),
        }),
        EndpointSubject::ServiceNames => None,
    }
}
