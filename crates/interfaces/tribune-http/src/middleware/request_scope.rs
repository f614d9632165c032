//! Rejects a request for a namespace, partition, peer or sameness group that its route cannot serve, because it would
//! read or change the wrong data. This happens before a request is routed or forwarded, so no handler has to remember.

use axum::extract::Request;
use http::Method;
use tribune_api::query_parameters::may_name;
use tribune_api::routes::{RouteKind, RouteSubject};
use tribune_api::{ApiError, ApiRoute, QueryParameters};
use tribune_core::federation::ALL_DATACENTERS;

/// The parameters and headers that may only name the default, each with its feature.
const TENANT_PARAMETERS: [(&str, &str); 3] =
    [("ns", "Namespaces"), ("authmethod-ns", "Namespaces"), ("partition", "Partitions")];
const TENANT_HEADERS: [(&str, &str); 2] = [("X-Consul-Namespace", "Namespaces"), ("X-Consul-Partition", "Partitions")];

/// The other parameters that are checked here.
const DATACENTER_SELECTORS: [&str; 3] = ["peer", "sameness-group", "sg"];

pub(crate) fn check_request_scope(route: &ApiRoute, request: &Request) -> Result<(), ApiError> {
    let raw = request.uri().query().unwrap_or_default();
    let mut names = TENANT_PARAMETERS.into_iter().map(|(name, _)| name).chain(DATACENTER_SELECTORS);
    let may_have_scope = !raw.is_empty() && names.any(|name| may_name(raw, name));
    let query = if may_have_scope { QueryParameters::parse(raw)? } else { QueryParameters::default() };

    if route.subject != RouteSubject::Identity {
        check_tenant(request, &query)?;
    }
    if query.sameness_group().is_some() && route.kind != RouteKind::ServiceHealth {
        return Err(invalid_parameter("sameness-group", "only /v1/health/service/ supports it"));
    }

    let Some(peer) = query.get_non_empty("peer") else { return Ok(()) };
    if request.method() != Method::GET || route.subject != RouteSubject::Catalog {
        return Err(invalid_parameter("peer", "only catalog and health reads support it; use ?dc"));
    }
    let mut named = query.get_all("dc").chain(query.get_all("datacenter")).chain([peer]);
    if query.sameness_group().is_some() || named.any(|name| name.eq_ignore_ascii_case(ALL_DATACENTERS)) {
        return Err(invalid_parameter("peer", "it names one datacenter, which excludes _all and ?sameness-group"));
    }
    Ok(())
}

fn check_tenant(request: &Request, query: &QueryParameters) -> Result<(), ApiError> {
    let is_other = |name: &[u8]| !name.is_empty() && !name.eq_ignore_ascii_case(b"default");
    for (name, feature) in TENANT_HEADERS {
        // Comparing a few names is cheaper than parsing and hashing this one.
        let mut fields = request.headers().iter();
        if fields.any(|(field, value)| field.as_str().eq_ignore_ascii_case(name) && is_other(value.as_bytes())) {
            let text = format!("Invalid header: {name:?} - {feature} are a Consul Enterprise feature");
            return Err(ApiError::bad_request(text));
        }
    }
    for (name, feature) in TENANT_PARAMETERS {
        if query.get_all(name).any(|value| is_other(value.as_bytes())) {
            return Err(invalid_parameter(name, &format!("{feature} are a Consul Enterprise feature")));
        }
    }
    Ok(())
}

fn invalid_parameter(name: &str, reason: &str) -> ApiError {
    ApiError::bad_request(format!("Invalid query parameter: {name:?} - {reason}"))
}
