//! What a restricted datacenter may access: the exported services, and nothing else.
//!
//! A read of a service that is not exported is served as a read of a name that does not exist, so that it has the
//! status, headers and blocking behavior of one. Indexes include that of the exports, so that a blocking query returns
//! when they change. A prepared query is denied unless its result is an exported service of this datacenter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use serde::Deserialize;
use tracing::debug;
use tribune_api::error::NO_CLUSTER_LEADER;
use tribune_api::query_parameters::PercentEncoded;
use tribune_api::read_scope::HIDDEN_SERVICE_PARAMETER;
use tribune_api::routes::WanExposure;
use tribune_api::{Layout, headers, json};
use tribune_core::config_entry::ExportedServices;
use tribune_core::lookup::LookupSubject;
use tribune_core::prepared_query::QueryOrigin;
use tribune_core::{Authority, Catalog, DatacenterName, FoldedName, Index, State, Topic};
use tribune_rpc::NodeCall;
use tribune_rpc::calls::{
    CallErrorMessage, LookupRequest, LookupResponse, RESPONSE_BYTES_MAX, decode_message, encode_message,
};
use tribune_rpc::forward::error::ForwardError;
use tribune_rpc::forward::request::{ForwardedRequest, INFLATES_HEADER, TOKEN_HEADER, VIA_HEADER};
use tribune_rpc::forward::target::{ApiPath, RequestTarget};

use crate::exit::copy_headers;

/// Maximum number of times that a request is served, if the exports change each time.
const ATTEMPTS_MAX: usize = 4;
/// Time after which the wait for a change of the exports is renewed.
const EXPORTS_WAIT: Duration = Duration::from_secs(300);

/// How a request of a restricted datacenter is served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RestrictedAccess {
    /// Unchanged: the call reveals nothing, or applies the restriction itself.
    Unfiltered,
    /// A read of one service, by its route and decoded name.
    Service(&'static str, String),
    /// The list of services.
    ServiceList,
    /// The execution of the prepared query with this name or ID, over HTTP or as a lookup.
    Query(String),
    /// Not at all.
    Denied,
}

impl RestrictedAccess {
    /// Classifies a request that `target` will serve.
    pub(crate) fn of(forwarded: &ForwardedRequest, target: &DatacenterName) -> Self {
        let query = &forwarded.query;
        let is_for_others = query.datacenter().is_some_and(|name| !name.eq_ignore_ascii_case(target.as_str()));
        if is_for_others || query.names_all_datacenters() || query.sameness_group().is_some() {
            return Self::Denied;
        }

        match &forwarded.target {
            RequestTarget::Call(
                NodeCall::Ping
                | NodeCall::Link
                | NodeCall::Feed
                | NodeCall::AclCopy
                | NodeCall::KvCopy
                | NodeCall::RootReport,
            ) => Self::Unfiltered,
            RequestTarget::Call(NodeCall::Lookup) => {
                match decode_message::<LookupRequest>(&forwarded.body).map(|request| request.lookup.subject) {
                    Ok(LookupSubject::Query(name, _)) => Self::Query(name.as_str().to_owned()),
                    _ => Self::Denied,
                }
            }
            RequestTarget::Api(path) if forwarded.method == Method::GET => Self::of_route(path),
            RequestTarget::Api(_) | RequestTarget::Call(_) => Self::Denied,
        }
    }

    fn of_route(path: &ApiPath) -> Self {
        if let Some(name) = path.executed_query() {
            return Self::Query(name);
        }
        match path.route().wan {
            WanExposure::ExportedList => Self::ServiceList,
            WanExposure::ExportedService => {
                let name = path.rest();
                if name.is_empty() { Self::Denied } else { Self::Service(path.route().prefix(), name) }
            }
            WanExposure::Closed | WanExposure::Confidential | WanExposure::Unrestricted => Self::Denied,
        }
    }

    /// Returns the error for a request that is denied.
    pub(crate) fn denial(origin: &DatacenterName) -> ForwardError {
        let text = format!(
            "Permission denied: datacenter {origin} is restricted, and may only read the services \
             that are exported to it"
        );
        ForwardError::Denied(text)
    }
}

/// Serves the requests of restricted datacenters.
pub(crate) struct ExportFilter {
    catalog: Arc<dyn Catalog>,
    /// The name that is read in place of a service that is not exported. It is random, so no service has it.
    absent: FoldedName,
}

/// The exports to one datacenter, as of one state.
struct ConsumerExports<'a> {
    own: &'a DatacenterName,
    consumer: &'a DatacenterName,
    exports: Option<ExportedServices>,
    index: Index,
}

/// The fields of an executed query's JSON that say whose instances it has.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct QueryResultSource {
    service: String,
    datacenter: String,
}

impl ConsumerExports<'_> {
    fn allows(&self, service: &str) -> bool {
        self.exports.as_ref().is_some_and(|exports| exports.allows(self.consumer, service))
    }

    /// Denies the result of a query that has failed over, or that was changed to a service that is not exported. Only
    /// a third datacenter can decide what it exports.
    fn check_query_result(&self, target: &RequestTarget, body: &[u8]) -> Result<(), ForwardError> {
        let is_exported = if target.node_call().is_some() {
            let Ok(result) = decode_message::<Result<LookupResponse, CallErrorMessage>>(body)? else { return Ok(()) };
            let query = result.changes.and_then(|changes| changes.query);
            result.parts.iter().all(|(datacenter, _)| datacenter == self.own)
                && query.is_none_or(|query| self.allows(&query.service.service))
        } else {
            let source: QueryResultSource = serde_json::from_slice(body).map_err(|error| unfilterable(&error))?;
            source.datacenter == self.own.as_str() && self.allows(&source.service)
        };
        if is_exported { Ok(()) } else { Err(RestrictedAccess::denial(self.consumer)) }
    }

    fn log_hidden(&self, service: &str) {
        debug!(from = %self.consumer, service, "reading a service as absent because it is not exported to the caller");
    }
}

impl ExportFilter {
    pub(crate) fn new(catalog: Arc<dyn Catalog>) -> Self {
        Self { catalog, absent: FoldedName::new(&format!("not-exported-{:032x}", rand::random::<u128>())) }
    }

    /// Serves a request of `consumer` for datacenter `own` with `serve`, and serves it again if the exports change
    /// before the response is complete.
    pub(crate) async fn handle<F: Future<Output = Result<Response, ForwardError>>>(
        &self,
        consumer: &DatacenterName,
        own: &DatacenterName,
        forwarded: ForwardedRequest,
        serve: impl Fn(ForwardedRequest) -> F,
    ) -> Result<Response, ForwardError> {
        let access = match RestrictedAccess::of(&forwarded, own) {
            RestrictedAccess::Denied => return Err(RestrictedAccess::denial(consumer)),
            RestrictedAccess::Unfiltered => return serve(forwarded).await,
            access => access,
        };
        for attempt in 0..ATTEMPTS_MAX {
            let exports = {
                let state = self.state()?;
                ConsumerExports {
                    own,
                    consumer,
                    exports: state.exported_services().cloned(),
                    index: exports_index(&state),
                }
            };
            // Only the first attempt may block: a change of the exports is itself what the caller waits for.
            let request = self.rewrite(&access, forwarded.clone(), &exports, attempt == 0)?;
            let response = tokio::select! {
                biased;
                response = serve(request) => response?,
                () = self.wait_for_change(exports.index) => continue,
            };
            let response = self.filter(&access, &forwarded, &exports, response).await?;
            // The response may be newer than the exports that it was filtered by.
            if exports_index(&*self.state()?) == exports.index {
                return Ok(response);
            }
        }
        Err(ForwardError::refused(StatusCode::SERVICE_UNAVAILABLE, "the exported services are changing; retry shortly"))
    }

    /// Serves a discovery read of a datacenter that is not restricted. If it once was, its indexes still include that
    /// of the exports, so that they rise instead of falling when the restriction is lifted.
    pub(crate) async fn handle_unrestricted<F: Future<Output = Result<Response, ForwardError>>>(
        &self,
        consumer: &DatacenterName,
        mut forwarded: ForwardedRequest,
        serve: impl FnOnce(ForwardedRequest) -> F,
    ) -> Result<Response, ForwardError> {
        let floor = match self.state() {
            Ok(state) if state.federation().restrictions().has_ever_covered(consumer) => exports_index(&state),
            _ => Index(0),
        };
        if forwarded.query.seen_index().is_some_and(|seen| seen < floor) {
            forwarded.stop_blocking();
        }
        let mut response = serve(forwarded).await?;
        raise_index(response.headers_mut(), floor);
        Ok(response)
    }

    fn state(&self) -> Result<Arc<State>, ForwardError> {
        let state = self.catalog.cached(&Topic::Config, &Authority::Unrestricted);
        state.ok_or_else(|| ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, NO_CLUSTER_LEADER))
    }

    /// Returns once the exports may have changed. After an error, the check that follows the response has to suffice.
    async fn wait_for_change(&self, seen: Index) {
        loop {
            let waited =
                self.catalog.wait_for_change(&Topic::Config, seen, EXPORTS_WAIT, &Authority::Unrestricted).await;
            match waited.map(|state| exports_index(&state)) {
                Ok(index) if index != seen => return,
                // A catalog that is shutting down returns at once.
                Ok(_) => tokio::time::sleep(Duration::from_millis(50)).await,
                Err(_) => return std::future::pending().await,
            }
        }
    }

    /// Returns the request to serve. It blocks only if it `may_block` and its caller has seen the current exports.
    fn rewrite(
        &self,
        access: &RestrictedAccess,
        mut forwarded: ForwardedRequest,
        exports: &ConsumerExports<'_>,
        may_block: bool,
    ) -> Result<ForwardedRequest, ForwardError> {
        if !may_block || forwarded.query.seen_index().is_some_and(|seen| seen < exports.index) {
            forwarded.stop_blocking();
        }
        // The result is checked too, but the end of a wait for it would reveal when a hidden service changes.
        if let RestrictedAccess::Query(name) = access
            && let Ok(Some(query)) = self.state()?.find_prepared_query(name)
            && !exports.allows(&query.value.service.service)
        {
            return Err(RestrictedAccess::denial(exports.consumer));
        }
        if forwarded.target.node_call() == Some(NodeCall::Lookup) {
            forwarded.body = confine_lookup(&forwarded.body)?;
        }

        // The order of the result would reveal whether a node exists.
        forwarded.query.remove("near");
        let mut kept = vec![TOKEN_HEADER, VIA_HEADER, header::CACHE_CONTROL];
        if let RestrictedAccess::Service(route, name) = access {
            // The name is encoded anew, so that the router reads exactly the one that was checked.
            let name = if exports.allows(name) {
                name.as_str()
            } else {
                exports.log_hidden(name);
                forwarded.query.set(HIDDEN_SERVICE_PARAMETER, name.as_str());
                self.absent.as_str()
            };
            let path = ApiPath::new(&format!("{route}{}", PercentEncoded(name)));
            forwarded.target = RequestTarget::Api(path.ok_or_else(|| RestrictedAccess::denial(exports.consumer))?);
            // Only this response is passed on unread, so only it may be compressed.
            kept.extend([header::ACCEPT_ENCODING, INFLATES_HEADER]);
        }

        forwarded.headers = copy_headers(&forwarded.headers, &kept);
        Ok(forwarded)
    }

    /// Removes what is not exported from a response, and raises its index to that of the exports.
    async fn filter(
        &self,
        access: &RestrictedAccess,
        forwarded: &ForwardedRequest,
        exports: &ConsumerExports<'_>,
        response: Response,
    ) -> Result<Response, ForwardError> {
        let (mut head, mut body) = response.into_parts();
        if head.status != StatusCode::OK {
            return Ok(Response::from_parts(head, body));
        }

        raise_index(&mut head.headers, exports.index);

        let filtered = match access {
            RestrictedAccess::ServiceList => {
                let is_pretty = forwarded.query.is_pretty() || forwarded.entry_settings().is_pretty;
                let layout = if is_pretty { Layout::Pretty } else { Layout::Compact };
                // These describe the unfiltered list.
                for name in [headers::RESULTS_FILTERED, headers::CONTENT_HASH, header::ETAG.as_str()] {
                    head.headers.remove(name);
                }
                filter_list(exports, &collect(body).await?, layout)?
            }
            RestrictedAccess::Query(_) => {
                let result = collect(body).await?;
                exports.check_query_result(&forwarded.target, &result)?;
                result
            }
            _ => return Ok(Response::from_parts(head, body)),
        };

        head.headers.remove(header::CONTENT_LENGTH);
        body = Body::from(filtered);
        Ok(Response::from_parts(head, body))
    }
}

fn exports_index(state: &State) -> Index {
    state.index_of(&Topic::Config)
}

fn raise_index(response: &mut HeaderMap, floor: Index) {
    if headers::read_index(response).is_some_and(|index| index < floor) {
        response.insert(headers::INDEX, HeaderValue::from(floor.0));
    }
}

/// Removes from a lookup what could probe for more than its result: the origin would reveal whether a node exists, and
/// an old cursor what was removed before the service was exported.
fn confine_lookup(body: &[u8]) -> Result<Bytes, ForwardError> {
    let mut request: LookupRequest = decode_message(body)?;
    request.cursors.clear();
    if let LookupSubject::Query(_, origin) = &mut request.lookup.subject {
        *origin = QueryOrigin::default();
    }
    encode_message(&request)
}

async fn collect(body: Body) -> Result<Bytes, ForwardError> {
    to_bytes(body, RESPONSE_BYTES_MAX).await.map_err(|error| unfilterable(&error))
}

fn filter_list(exports: &ConsumerExports<'_>, body: &[u8], layout: Layout) -> Result<Bytes, ForwardError> {
    let services: BTreeMap<String, Vec<String>> = serde_json::from_slice(body).map_err(|error| unfilterable(&error))?;
    debug!(
        from = %exports.consumer,
        hidden = services.keys().filter(|name| !exports.allows(name)).count(),
        "listing only exported services because the caller is restricted"
    );
    Ok(json::object_to_vec(services.iter().filter(|(name, _)| exports.allows(name)), layout)?.into())
}

/// Logs the cause instead of returning it, because it may quote the unfiltered response.
fn unfilterable(error: &dyn std::error::Error) -> ForwardError {
    tracing::warn!(%error, "failed to filter a response for a restricted datacenter");
    ForwardError::refused(StatusCode::INTERNAL_SERVER_ERROR, "failed to filter the response by the exported services")
}

#[cfg(test)]
mod tests {
    use super::RestrictedAccess::{Denied, Query, Service, ServiceList, Unfiltered};
    use super::*;
    use tribune_rpc::forward::request::{RequestKind, from_client_request};

    fn access_of(forwarded: &ForwardedRequest) -> RestrictedAccess {
        RestrictedAccess::of(forwarded, &DatacenterName::new("hub").unwrap())
    }

    #[tokio::test]
    async fn only_reads_of_services_are_allowed() {
        for (method, uri, expected) in [
            ("GET", "/v1/health/service/web?dc=HUB&passing", Service("/v1/health/service/", "web".into())),
            ("GET", "/v1/health/checks/a%2Fb", Service("/v1/health/checks/", "a/b".into())),
            ("GET", "/%761/catalog/%73ervice/%2577eb", Service("/v1/catalog/service/", "%77eb".into())),
            ("GET", "/v1/catalog/services?cached", ServiceList),
            ("GET", "/v1/catalog/services/", Denied),
            ("GET", "/v1/health/service/", Denied),
            ("GET", "/v1/health/service/web?sg=europe", Denied),
            ("GET", "/v1/health/service/web?sameness-group=europe", Denied),
            ("GET", "/v1/health/service/web?dc=_all", Denied),
            ("GET", "/v1/health/service/web?cached&datacenter=other", Denied),
            ("GET", "/v1/health/connect/web", Denied),
            ("GET", "/v1/catalog/nodes", Denied),
            ("GET", "/v1/status/leader", Denied),
            ("GET", "/v1/query/a%2Fb/execute", Query("a/b".into())),
            ("GET", "/v1/query/execute", Denied),
            ("GET", "/v1/query/a/explain", Denied),
            ("PUT", "/v1/query/a/execute", Denied),
            ("GET", "/v1/kv/a", Denied),
            ("PUT", "/v1/catalog/services", Denied),
        ] {
            let request = http::Request::builder().method(method).uri(uri).body(Body::empty()).unwrap();
            assert_eq!(access_of(&from_client_request(request).await.unwrap()), expected, "{method} {uri}");
        }
    }

    #[test]
    fn only_some_calls_are_allowed() {
        let call = |call, body| access_of(&ForwardedRequest::node_call(call, body, RequestKind::Read));
        let unfiltered: Vec<_> = NodeCall::ALL.into_iter().filter(|it| call(*it, Bytes::new()) != Denied).collect();
        assert_eq!(
            unfiltered,
            [NodeCall::Ping, NodeCall::Link, NodeCall::Feed, NodeCall::AclCopy, NodeCall::KvCopy, NodeCall::RootReport]
        );
        assert_eq!(call(NodeCall::Feed, Bytes::new()), Unfiltered);
    }
}
