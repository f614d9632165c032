//! The last stage of the HTTP front end: chooses where a request is served, and sends it there.

use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use tracing::debug;
use tribune_api::routes::{ApiRoute, RouteKind};
use tribune_core::{Catalog, DatacenterName, ForeignCatalogs as _};
use tribune_federation::{DcLayer, forward_to_consul, keeps_permissions_in_consul};
use tribune_http::{ForwardedRequestMetrics, HttpService, UnansweredStaleRead};
use tribune_rpc::{StreamedResponse, Uplink, remote_datacenter};
use tribune_takeover::{ConsulDatacenters, without_wait};

/// The servers' route for the CA roots.
const SERVER_CA_ROOTS_PATH: &str = "/v1/connect/ca/roots";

/// The handler for a node's requests.
pub(crate) enum Backend {
    /// A server handles its own datacenter and forwards requests for others.
    Server(DcLayer, Arc<HttpService>, Option<ConsulForwarding>),
    /// A client agent handles its own endpoints and forwards everything else to the servers.
    Client(Uplink, Arc<HttpService>, ForwardedRequestMetrics),
}

/// What a server needs to forward requests to the datacenters that still run Consul.
#[derive(Clone)]
pub(crate) struct ConsulForwarding {
    pub(crate) own: DatacenterName,
    pub(crate) catalog: Arc<dyn Catalog>,
    pub(crate) on_consul: Arc<ConsulDatacenters>,
}

/// Where a request is served.
pub(super) enum RequestDestination<'a> {
    /// By this node's handlers.
    Local,
    /// In another datacenter of the federation.
    Datacenter(&'a DcLayer),
    /// From this server's copy of such a datacenter, or else there.
    CopyOrDatacenter(&'a DcLayer),
    /// In a datacenter that still runs Consul.
    Consul(&'a ConsulForwarding, DatacenterName),
    /// By this client agent's servers, or wherever they forward it.
    Servers(&'a Uplink, &'a ForwardedRequestMetrics),
}

impl Backend {
    pub(super) fn service(&self) -> &HttpService {
        let (Self::Server(_, service, _) | Self::Client(_, service, _)) = self;
        service
    }

    /// Chooses where a request is served, by its route and its `?dc`.
    pub(super) fn choose_destination(&self, request: &mut Request) -> RequestDestination<'_> {
        match self {
            Self::Server(datacenters, service, consul) => {
                if let Some(consul) = consul
                    && let Some(dc) = consul.datacenter_of(request)
                    && consul.on_consul.contains(&dc)
                {
                    debug!(%dc, "forwarding the request to Consul because its datacenter has not migrated");
                    return RequestDestination::Consul(consul, dc);
                }
                if datacenters.is_remote(request) {
                    if datacenters.tries_cache_first(request, &service.entry_settings(request)) {
                        return RequestDestination::CopyOrDatacenter(datacenters);
                    }
                    return RequestDestination::Datacenter(datacenters);
                }
            }
            Self::Client(uplink, _, metrics) => {
                if ApiRoute::of(request).kind == RouteKind::AgentCaRoots {
                    point_at_server_ca_roots(request);
                }
                if ApiRoute::of(request).needs_server() {
                    debug!("passing the request to the uplink because only servers handle its route");
                    return RequestDestination::Servers(uplink, metrics);
                }
                if uplink.is_for_remote(request) {
                    debug!("passing the request to the uplink because it names another datacenter");
                    return RequestDestination::Servers(uplink, metrics);
                }
            }
        }
        debug!("serving the request on this node");
        RequestDestination::Local
    }

    /// Returns the response of `destination`.
    pub(super) async fn send_to(&self, destination: &RequestDestination<'_>, request: &mut Request) -> Response {
        if let RequestDestination::Consul(consul, dc) = destination {
            return Box::pin(self.send_to_consul(consul, dc, take(request))).await;
        }
        if let Self::Server(_, _, Some(consul)) = self
            && request.method().is_safe()
            && let Some(dc) = consul.datacenter_of(request)
        {
            return Box::pin(self.read_across_undo(destination, consul, dc, take(request))).await;
        }
        self.send_once(destination, request).await
    }

    /// Sends a request to a datacenter that runs Consul, or over its link if it switches first.
    async fn send_to_consul(&self, consul: &ConsulForwarding, dc: &DatacenterName, mut request: Request) -> Response {
        let destination = &RequestDestination::Consul(consul, dc.clone());
        let send = |mut request| async move { self.send_once(destination, &mut request).await };
        loop {
            request = match Box::pin(consul.on_consul.send_unless_linked(dc, request, send)).await {
                Ok(response) => return response,
                Err(unsent) => *unsent,
            };
            let current = self.choose_destination(&mut request);
            if !matches!(current, RequestDestination::Consul(..)) {
                debug!(%dc, "sending the request over the link because its datacenter has switched");
                return self.send_once(&current, &mut request).await;
            }
        }
    }

    /// Serves a read of a migrated datacenter, and repeats it in Consul if an `undo` there has made it fail. That
    /// datacenter cannot pass it on itself, because only this one has its token.
    async fn read_across_undo(
        &self,
        destination: &RequestDestination<'_>,
        consul: &ConsulForwarding,
        dc: DatacenterName,
        request: Request,
    ) -> Response {
        let (mut head, body) = request.into_parts();
        let response = self.send_once(destination, &mut Request::from_parts(head.clone(), body)).await;
        let status = response.status();
        if !status.is_server_error() || !consul.on_consul.has_returned(&dc, status).await {
            return response;
        }
        if !keeps_permissions_in_consul(&*consul.catalog, &head.headers).await {
            debug!(%dc, "not repeating a read in Consul because its token does not count there");
            return response;
        }
        debug!(%dc, "repeating a read because its datacenter has gone back to Consul");
        head.uri = without_wait(&head.uri);
        Box::pin(self.send_to_consul(consul, &dc, Request::from_parts(head, Body::empty()))).await
    }

    async fn send_once(&self, destination: &RequestDestination<'_>, request: &mut Request) -> Response {
        let service = self.service();
        let peer_naming = service.prepare_peer_read(request);
        // Forwarding is boxed to keep the future of a local request small.
        let response = match *destination {
            RequestDestination::Consul(ConsulForwarding { catalog, on_consul, .. }, ref name) => {
                let forward =
                    |request| forward_to_consul(&**catalog, request, |request| on_consul.forward(name, request));
                Box::pin(service.handle_by_forwarding(take(request), forward)).await
            }
            RequestDestination::Datacenter(datacenters) => {
                if datacenters.may_have_copy(request) {
                    *request = Box::pin(service.attach_mirror_base(take(request))).await;
                }
                let forward = async |request| datacenters.handle(request).await;
                Box::pin(service.handle_by_forwarding(take(request), forward)).await
            }
            RequestDestination::CopyOrDatacenter(datacenters) => {
                Box::pin(read_stale(service, datacenters, take(request))).await
            }
            RequestDestination::Servers(uplink, metrics) => {
                let method = request.method().clone();
                let route = ApiRoute::of(request);
                let started = Instant::now();
                let forward = async |request| uplink.handle(request).await.into_response();
                let response = Box::pin(service.handle_by_forwarding(take(request), forward)).await;
                metrics.record_response(&method, route, response.status(), started.elapsed());
                response
            }
            RequestDestination::Local => service.handle(request).await,
        };
        let Some(peer_naming) = peer_naming else { return response };
        let is_streamed = response.extensions().get::<StreamedResponse>().is_some();
        Box::pin(peer_naming.apply(response, is_streamed)).await
    }
}

impl ConsulForwarding {
    /// Returns the datacenter that a request names, if that one runs Consul or may go back to it.
    fn datacenter_of(&self, request: &Request) -> Option<DatacenterName> {
        let name = remote_datacenter(&self.own, request)?;
        let name = DatacenterName::new(name.to_lowercase()).ok()?;
        if self.on_consul.may_run_consul(&name) { Some(name) } else { None }
    }
}

/// Serves a stale read of another datacenter from its copy, and forwards it if that cannot answer.
async fn read_stale(service: &HttpService, datacenters: &DcLayer, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let mut local = Request::from_parts(head.clone(), Body::empty());
    let response = service.handle(&mut local).await;
    let Some(unanswered) = response.extensions().get::<UnansweredStaleRead>().copied() else { return response };

    let mut request = Request::from_parts(head, body);
    if let Some(wait) = unanswered.wait_left {
        set_wait(&mut request, wait);
    }
    let forward = async |request| datacenters.handle(request).await;
    unanswered.finish(Box::pin(service.handle_by_forwarding(request, forward)).await)
}

fn set_wait(request: &mut Request, wait: Duration) {
    let pairs = request.uri().query().unwrap_or_default().split('&');
    let others: Vec<&str> = pairs.filter(|pair| !pair.starts_with("wait=")).collect();
    // Zero would mean the default wait.
    let target = format!("{}?wait={}ms&{}", request.uri().path(), wait.as_millis().max(1), others.join("&"));
    if let Ok(uri) = target.parse() {
        *request.uri_mut() = uri;
    }
}

/// Rewrites a request for an agent's CA roots, which only the servers know, into one for theirs.
fn point_at_server_ca_roots(request: &mut Request) {
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    if let Ok(uri) = format!("{SERVER_CA_ROOTS_PATH}{query}").parse() {
        *request.uri_mut() = uri;
        request.extensions_mut().insert(ApiRoute::of_path(SERVER_CA_ROOTS_PATH));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forwarded_stale_read_waits_only_for_the_rest_of_its_time() {
        for (query, left_ms, expected) in
            [("dc=b&wait=5m&index=7", 1500, "wait=1500ms&dc=b&index=7"), ("dc=b&index=7", 0, "wait=1ms&dc=b&index=7")]
        {
            let mut request = Request::get(format!("/v1/catalog/services?{query}")).body(Body::empty()).unwrap();
            set_wait(&mut request, Duration::from_millis(left_ms));
            assert_eq!(request.uri().query(), Some(expected));
        }
    }
}
