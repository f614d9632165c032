//! Builds the routers of the HTTP API and the web UI from the current settings, at the start and after a reload.

use std::sync::Arc;

use tribune_core::Authorizer;
use tribune_federation::DcLayer;
use tribune_http::{
    AgentApiConfig, AgentOperations, DatacenterApiConfig, ForwardedRequestMetrics, HttpService, ServerOperations,
    UserEvents,
};
use tribune_local::LocalAgent;
use tribune_rpc::Uplink;
use tribune_takeover::IdleCopyGuard;
use tribune_ui::{AgentDns, LoginSessions};

use super::agent_authorizer::AgentAuthorizer;
use crate::acl::agent_tokens::AgentTokenStore;
use crate::config::settings::Settings;
use crate::federation::Federation;
use crate::identity::certificates::renewal::CertificateRenewal;
use crate::listeners::http_backend::{Backend, ConsulForwarding};
use crate::listeners::http_frontend::HttpFrontend;
use crate::listeners::web_ui::WebInterface;
use crate::server::ServerAgent;
use crate::takeover::TakeoverParts;

type RenewalSource = Box<dyn Fn(&Settings) -> Option<CertificateRenewal> + Send + Sync>;

/// What the routers are built from, apart from the settings.
pub(crate) struct ApiRouters {
    pub(crate) frontend: HttpFrontend,
    pub(crate) datacenter: DatacenterRoutes,
    pub(crate) agent_api: Arc<dyn AgentOperations>,
    pub(crate) events: Arc<dyn UserEvents>,
    pub(crate) local_agent: LocalAgent,
    pub(crate) authorizer: Arc<dyn Authorizer>,
    pub(crate) tokens: Arc<AgentTokenStore>,
    /// Returns what asks a server about a token while this agent has no certificate, if it awaits one.
    pub(crate) renewal: RenewalSource,
    pub(crate) takeover: TakeoverParts,
    pub(crate) ui_dns: Option<AgentDns>,
    /// These outlast the UI, which is built again with the routers.
    pub(crate) ui_sessions: LoginSessions,
}

/// Who serves the routes of the datacenter.
pub(crate) enum DatacenterRoutes {
    Served { server: Box<ServerAgent>, federation: Option<Box<Federation>>, api: Arc<dyn ServerOperations> },
    Forwarded(Uplink),
}

impl ApiRouters {
    /// Builds the HTTP service and installs it in the front end.
    pub(crate) fn install(&self, settings: &Settings) {
        let api = self.frontend.clone().into_page_api();
        let build_ui = |path| WebInterface::new(api, self.ui_dns.clone(), self.ui_sessions.clone(), settings, path);
        let ui = settings.ui_path.clone().map(build_ui);
        let idle_guard = match &self.datacenter {
            DatacenterRoutes::Served { server, .. } => Some(IdleCopyGuard(server.replica.clone())),
            DatacenterRoutes::Forwarded(_) => None,
        };
        self.frontend.set_backend(settings, self.backend(settings), ui, self.takeover.participant.clone(), idle_guard);
    }

    fn backend(&self, settings: &Settings) -> Backend {
        let seed = rand::random();
        let name = &settings.identity.name;
        let agent_config = AgentApiConfig { name: name.clone(), waits: settings.api.waits, seed };
        let authorizer = &self.authorizer;
        let agent_authorizer =
            AgentAuthorizer::new(authorizer.clone(), self.tokens.clone(), name, settings.cluster.is_server());
        let agent_authorizer: Arc<dyn Authorizer> = Arc::new(agent_authorizer.with_renewal((self.renewal)(settings)));
        let local_agent = self.local_agent.clone();
        let of_agent =
            tribune_http::agent_router(local_agent, self.agent_api.clone(), agent_authorizer.clone(), agent_config)
                .merge(tribune_http::event_router(self.events.clone()));
        let http_service = |routes| {
            let service = HttpService::new(routes, Arc::new(settings.origin()), settings.http.response_headers.clone());
            Arc::new(service.with_access_control(authorizer.clone(), agent_authorizer.clone()))
        };

        let (server, federation, api) = match &self.datacenter {
            DatacenterRoutes::Served { server, federation, api } => (server, federation, api),
            DatacenterRoutes::Forwarded(uplink) => {
                return Backend::Client(uplink.clone(), http_service(of_agent), ForwardedRequestMetrics::default());
            }
        };
        let config = DatacenterApiConfig {
            seed,
            primary_datacenter: settings.primary_datacenter.clone(),
            acl_resolved_by: name.to_string(),
            ..settings.api.clone()
        };
        let of_datacenter =
            tribune_http::datacenter_router(server.replica.clone(), api.clone(), authorizer.clone(), config);
        let forwarder = federation.as_ref().map(|it| it.forwarder.clone());
        let layer = DcLayer::new(settings.datacenter.clone(), forwarder, authorizer.clone())
            .with_use_cache(settings.origin().settings.use_cache);
        let on_consul = self.takeover.datacenters.clone().map(|on_consul| ConsulForwarding {
            own: settings.datacenter.clone(),
            catalog: Arc::new(server.replica.clone()),
            on_consul,
        });
        Backend::Server(layer, http_service(of_agent.merge(of_datacenter)), on_consul)
    }
}
