//! Counts the HTTP requests that look up a service. It reads only the head of a request, and so covers every cache and
//! every destination. A request counts even if it is refused, because its client depends on the name all the same.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use http::header::USER_AGENT;
use http::{Method, Request};
use tribune_api::clients::{COMMAND_PROGRAM, WATCH_PROGRAM, program_of_user_agent};
use tribune_api::query_parameters::{is_likely_blocking, routed_path};
use tribune_api::read_scope::DATACENTER_PARAMETERS;
use tribune_api::routes::{RouteKind, RouteSubject};
use tribune_api::{ApiRoute, OriginAgent, headers};
use tribune_core::lookup::{GROUP_SCOPE, OpenLookup, ServiceUse, UseRoute};
use tribune_net::ClientAddress;

use super::tally::CountedSender;
use super::{CallerLog, HTTP, is_own_host};

/// The routes that look up a service by name, although their kind does not say so.
const OTHER_LOOKUP_ROUTES: [&str; 2] = ["/v1/agent/health/service/name/{*name}", "/v1/health/ingress/{*name}"];

impl CallerLog {
    /// Counts a request that has entered at this agent. A blocking query is current until the result is dropped.
    pub(crate) fn count_request<B>(&self, route: &ApiRoute, request: &Request<B>) -> Option<OpenLookup> {
        let program = calling_program(route, request)?;
        let address = match request.extensions().get::<ClientAddress>() {
            Some(client) => client.0,
            // Of the requests from this process, only those of a configured watch are for the user's programs.
            None if program == WATCH_PROGRAM => IpAddr::from(Ipv4Addr::LOCALHOST),
            None => return None,
        };
        self.count_from(route, request, CountedSender { program, ..self.own_sender(address, HTTP) })
    }

    /// Counts a request that a node has forwarded, unless an agent of this datacenter has done so.
    pub(crate) fn count_forwarded<B>(&self, route: &ApiRoute, request: &Request<B>) -> Option<OpenLookup> {
        let program = calling_program(route, request)?;
        let entry = request.extensions().get::<Arc<OriginAgent>>()?;
        let agent = entry.node.as_str();
        let is_remote = entry.datacenter != self.datacenter;
        let address = request.extensions().get::<ClientAddress>()?.0.to_canonical();
        let origin = if is_remote { entry.datacenter.as_str() } else { "" };
        let sender = CountedSender { address, protocol: HTTP, program, agent, is_on_agent: true, origin };
        if is_remote || self.old_agents.load().contains(agent) {
            return self.count_from(route, request, sender);
        }

        // The agent reports the name of a query, which may be gone by then.
        if route.subject == RouteSubject::PreparedQuery {
            let client = headers::parse_forwarded_for(request.headers().get(headers::FORWARDED_FOR)?.as_bytes())?;
            let is_on_agent = is_own_host(client, address);
            let sender = CountedSender { address: if is_on_agent { address } else { client }, is_on_agent, ..sender };
            with_use(route, request, |used| {
                self.resolve_first_use(used, sender);
                self.tally.count(used, sender, 0);
            });
        }
        None
    }

    fn count_from<B>(&self, route: &ApiRoute, request: &Request<B>, sender: CountedSender<'_>) -> Option<OpenLookup> {
        with_use(route, request, |used| {
            self.resolve_first_use(used, sender);
            if is_likely_blocking(request.uri().query().unwrap_or_default()) {
                return Some(self.tally.open(used, sender));
            }
            self.tally.count(used, sender, 1);
            None
        })?
    }

    /// Records the service of a query that is new to the tally. A job may delete its query before the next sweep.
    fn resolve_first_use(&self, used: ServiceUse<&str>, sender: CountedSender<'_>) {
        if used.route == UseRoute::UnresolvedQuery
            && let Some(replica) = &self.replica
            && !self.tally.has(used, sender)
            && let Some(service) = self.service_of(used, &replica.state())
        {
            self.tally.count(ServiceUse { name: service.as_str(), route: UseRoute::Query, ..used }, sender, 0);
        }
    }
}

/// Calls `count` with what a request looks up, if it looks up anything.
fn with_use<B, T>(route: &ApiRoute, request: &Request<B>, count: impl FnOnce(ServiceUse<&str>) -> T) -> Option<T> {
    let path = routed_path(request.uri().path());
    let scope = scope_of(request.uri().query().unwrap_or_default());
    let rest = path.strip_prefix(route.prefix())?;
    let used = if route.subject == RouteSubject::PreparedQuery {
        ServiceUse { name: rest.strip_suffix("/execute")?, route: UseRoute::UnresolvedQuery, scope: &*scope }
    } else {
        ServiceUse { name: rest, route: UseRoute::Name, scope: &*scope }
    };
    Some(count(used))
}

/// Returns the program that sends a request, if it may be a lookup. Tribune's own pages and commands make none.
fn calling_program<'a, B>(route: &ApiRoute, request: &'a Request<B>) -> Option<&'a str> {
    let names_service = route.lists_instances()
        || route.kind == RouteKind::ServiceDetails
        || route.subject == RouteSubject::PreparedQuery
        || OTHER_LOOKUP_ROUTES.contains(&route.pattern);
    if !names_service || !matches!(*request.method(), Method::GET | Method::HEAD) {
        return None;
    }
    let user_agent = request.headers().get(USER_AGENT).and_then(|value| value.to_str().ok());
    program_of_user_agent(user_agent).filter(|program| *program != COMMAND_PROGRAM)
}

/// Returns the datacenters that a query string names. It allocates nothing unless their name is escaped.
fn scope_of(query: &str) -> Cow<'_, str> {
    let value_of = |wanted: &str| {
        let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        pairs.find(|(name, value)| *name == wanted && !value.is_empty()).map(|(_, value)| value)
    };
    if value_of("sameness-group").is_some() {
        return GROUP_SCOPE.into();
    }
    routed_path(DATACENTER_PARAMETERS.into_iter().find_map(value_of).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use tribune_api::caller_record::RowSubject;
    use tribune_core::{DatacenterName, NodeName, Timestamp};

    use super::*;
    use crate::callers::file::SavedCallers;

    fn check(method: &str, target: &str, user_agent: &str, expected: &str) {
        let node = NodeName::new("own").unwrap();
        let log = CallerLog::new(
            node,
            DatacenterName::new("dc1").unwrap(),
            [10, 0, 0, 9].into(),
            None,
            SavedCallers::default(),
        );
        let request = Request::builder().method(method).uri(target).header(USER_AGENT, user_agent);
        let request = request.extension(ClientAddress(Ipv4Addr::LOCALHOST.into())).body(()).unwrap();
        let _open = log.count_request(ApiRoute::of(&request), &request);
        let mut counted = String::new();
        for row in log.tally.sweep(Timestamp(1)).rows {
            let RowSubject::Caller(key) = row.subject else { continue };
            assert_eq!((key.address, key.is_on_agent), (log.address, true));
            counted = format!("{:?} {}@{} {} {}", key.route, key.service, key.scope, key.program, row.open);
        }
        assert_eq!(counted, expected, "{method} {target}");
    }

    #[test]
    fn lookups_are_recognized_by_their_head() {
        for (target, expected) in [
            ("/v1/health/service/Web?passing&cached", "Name web@ app/1 0"),
            ("/v1/health/service/a%2Fb?dc=DC2&index=7", "Name a/b@dc2 app/1 1"),
            ("/v1/health/service/web?dc=dc1&peer=dc3", "Name web@dc3 app/1 0"),
            ("/v1/health/service/web?sameness-group=g", "Name web@_group app/1 0"),
            ("/v1/catalog/service/web?dc=%5Fall", "Name web@_all app/1 0"),
            ("/v1/health/checks/web", "Name web@ app/1 0"),
            ("/v1/health/connect/web", "Name web@ app/1 0"),
            ("/v1/health/ingress/web", "Name web@ app/1 0"),
            ("/v1/agent/health/service/name/web?format=text", "Name web@ app/1 0"),
            ("/v1/query/near/execute", "UnresolvedQuery near@ app/1 0"),
            ("/v1/query/near/explain", ""),
            ("/v1/health/service/", ""),
            ("/v1/health/node/web", ""),
            ("/v1/catalog/services", ""),
        ] {
            check("GET", target, "app/1 (x)", expected);
        }
        check("PUT", "/v1/health/service/web", "app", "");
        check("GET", "/v1/health/service/web", "tribune-ui", "");
        check("GET", "/v1/health/service/web", COMMAND_PROGRAM, "");
    }
}
