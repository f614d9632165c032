//! Runs the xDS server on this node, with the settings and the token of its DNS server.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tribune_core::acl::TokenSecret;
use tribune_core::endpoints::{EndpointRequest, EndpointSubject};
use tribune_core::{Authorizer, FoldedName};
use tribune_dns::ServiceQueryObserver;
use tribune_net::{Acceptor, StrangerLimiter};
use tribune_xds::{XdsHost, XdsServer, XdsStats};

use super::RunningNode;
use crate::config::settings::AgentTokenPurpose;

/// The program under which `/v1/tribune/clients` lists xDS clients.
const XDS_PROGRAM: &str = "xDS";

struct XdsAgent {
    node: Arc<RunningNode>,
    observer: ServiceQueryObserver,
}

/// Serves xDS on all acceptors until `stop`.
pub(crate) async fn serve_xds(node: Arc<RunningNode>, acceptors: Vec<Acceptor>, stop: CancellationToken) {
    let host = XdsAgent { node: node.clone(), observer: node.parts.role.lookup_observer(XDS_PROGRAM) };
    let server =
        Arc::new(XdsServer::new(Arc::new(host), node.resolver(), node.parts.frontend.share.clone(), stop.clone()));
    *node.xds.lock() = Arc::downgrade(&server);
    let service = tower::service_fn(move |request| {
        let server = server.clone();
        async move { Ok::<_, Infallible>(server.handle(request).await) }
    });
    futures::future::join_all(acceptors.into_iter().map(|it| it.serve(service.clone(), stop.cancelled()))).await;
}

impl RunningNode {
    /// Returns the load of the xDS server, or `None` if it is not running.
    pub(super) fn xds_stats(&self) -> Option<XdsStats> {
        self.xds.lock().upgrade().map(|server| server.stats())
    }

    pub(super) fn record_xds_gauges(&self) {
        if let Some(stats) = self.xds_stats() {
            metrics::gauge!("tribune.xds.streams").set(stats.streams as f64);
            metrics::gauge!("tribune.xds.watches").set(stats.watches as f64);
        }
    }
}

impl XdsHost for XdsAgent {
    fn endpoint_request(&self, name: Option<&str>) -> EndpointRequest {
        let dns = &self.node.settings.load().dns;
        let subject = name.map_or(EndpointSubject::ServiceNames, |name| EndpointSubject::parse(name, &dns.zone));
        EndpointRequest {
            subject,
            datacenter: dns.zone.datacenter.clone(),
            translates_wan: dns.translate_wan_addrs,
            max_stale: dns.max_stale,
        }
    }

    fn authorizer(&self) -> &dyn Authorizer {
        &*self.node.parts.authorizer
    }

    fn strangers(&self) -> &StrangerLimiter {
        &self.node.parts.frontend.strangers
    }

    fn zone(&self) -> Option<String> {
        self.node.settings.load().identity.zone().map(str::to_owned)
    }

    fn default_token(&self) -> Option<TokenSecret> {
        let tokens = &self.node.parts.tokens;
        (!tokens.awaits_login()).then(|| tokens.load().for_use(AgentTokenPurpose::Dns))
    }

    fn token_changes(&self) -> watch::Receiver<()> {
        self.node.parts.tokens.subscribe()
    }

    fn count_lookup(&self, service: &str, client: IpAddr) {
        (self.observer)(&FoldedName::new(service), client, 1, SystemTime::now().into());
    }
}
