//! Reads the instances of a service, and the names of services.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;
use tribune_api::headers;
use tribune_api::health::HealthEntry;
use tribune_api::in_process::ApiResponse;
use tribune_api::prepared_query::QueryExecuteResponse;
use tribune_api::query_parameters::PercentEncoded;
use tribune_api::traffic::TRAFFIC_PARAMETER;
use tribune_core::acl::{Resource, TokenSecret};
use tribune_core::lookup::{ServiceUse, UseRoute};
use tribune_core::{Authority, FoldedName};

use crate::agent_api::{AgentApi, decode, undecodable};
use crate::error::Error;
use crate::json::decode_flat;
use crate::names::{ServiceGroup, ServiceSource};
use crate::service_info::HostList;
use crate::watches::{FollowedSubject, WatchPosition};

/// The cost of a watch that repeats its request every second or is served by another datacenter.
const INDIRECT_COST: usize = 16;

/// The `selector` of a request for service names.
#[derive(Deserialize)]
struct NacosSelector {
    #[serde(rename = "type")]
    kind: String,
}

impl FollowedSubject for ServiceSource {
    type Value = HostList;

    fn check_access(&self, authority: &Authority) -> Result<(), Error> {
        match self {
            Self::Local(service) => Ok(authority.require_instance_read(service)?),
            // A policy may apply only in that datacenter, and a query may have its own token.
            Self::Remote { .. } | Self::PreparedQuery(_) => Ok(()),
        }
    }

    fn service_use(&self) -> Option<ServiceUse<&str>> {
        let (name, route, scope) = match self {
            Self::Local(service) => (service, UseRoute::Name, ""),
            Self::Remote { service, datacenter } => (service, UseRoute::Name, datacenter.as_str()),
            Self::PreparedQuery(query) => (query, UseRoute::UnresolvedQuery, ""),
        };
        Some(ServiceUse { name: name.as_str(), route, scope })
    }

    fn cost(&self) -> usize {
        if matches!(self, Self::Local(_)) { 1 } else { INDIRECT_COST }
    }

    async fn read(
        &self,
        api: &AgentApi,
        token: Option<&TokenSecret>,
        after: Option<WatchPosition>,
    ) -> Result<(HostList, WatchPosition), Error> {
        let response = request_instances(api, self, token, after).await?;
        let (service, entries) = match self {
            Self::Local(service) | Self::Remote { service, .. } => (service.clone(), decode(&response)?),
            Self::PreparedQuery(_) => {
                let query: QueryExecuteResponse = decode(&response)?;
                let nodes: Option<Vec<HealthEntry>> = serde_json::from_str(query.nodes.get()).map_err(undecodable)?;
                (FoldedName::new(&query.service), nodes.unwrap_or_default())
            }
        };
        if entries.is_empty() {
            let authority = api.authorize(token).await?;
            if let Some(denial) = authority.empty_list_denial(&service, response.has_header(headers::RESULTS_FILTERED))
            {
                return Err(Error::Denied(denial));
            }
        }

        let hosts = HostList::new(&entries, |node| matches!(self, Self::Local(_)) && api.host.has_long_failed(node));
        // A provisional catalog has no leader that would remove the instances of failed agents.
        Ok((
            hosts,
            WatchPosition {
                index: response.index().max(1),
                depends_on_time: response.has_header(headers::PROVISIONAL),
            },
        ))
    }

    fn bytes(hosts: &HostList) -> usize {
        hosts.bytes()
    }
}

/// Returns the API path of a service's instances.
pub(crate) fn health_path(service: &str) -> String {
    format!("/v1/health/service/{}", PercentEncoded(service))
}

async fn request_instances(
    api: &AgentApi,
    source: &ServiceSource,
    token: Option<&TokenSecret>,
    after: Option<WatchPosition>,
) -> Result<ApiResponse, Error> {
    let blocking = after.map_or_else(String::new, |after| {
        format!("&index={}{}", after.index, if after.depends_on_time { "&wait=5s" } else { "" })
    });

    // The rule comes with the instances, so that one blocking query follows both.
    let instances = |service: &FoldedName| format!("{}?{TRAFFIC_PARAMETER}", health_path(service.as_str()));
    let target = match source {
        ServiceSource::Local(service) if after.is_none() => return api.get_latest(&instances(service), token).await,
        ServiceSource::Local(service) => format!("{}&stale{blocking}", instances(service)),
        ServiceSource::Remote { service, datacenter } => {
            format!("{}&dc={}&cached{blocking}", instances(service), PercentEncoded(datacenter.as_str()))
        }
        ServiceSource::PreparedQuery(query) => {
            format!("/v1/query/{}/execute?stale&{TRAFFIC_PARAMETER}", PercentEncoded(query.as_str()))
        }
    };
    api.get_for_subscribers(&target, token).await
}

/// Rejects a selector unless it is empty or selects every service.
pub(crate) fn refuse_selector(json: &str) -> Result<(), Error> {
    if json.is_empty() || decode_flat::<NacosSelector>("selector", json.as_bytes())?.kind == "none" {
        return Ok(());
    }
    Err(Error::Invalid("selectors are not supported; list all services and filter them in the client".to_owned()))
}

/// Returns the number of services in a group, and the names on one page. Pages are numbered from 1.
pub(crate) async fn list_services(
    api: &AgentApi,
    token: Option<&TokenSecret>,
    group: &ServiceGroup,
    page_number: Option<u32>,
    page_size: Option<u32>,
) -> Result<(usize, Vec<String>), Error> {
    let services: BTreeMap<String, IgnoredAny> = decode(&api.get_latest("/v1/catalog/services", token).await?)?;
    if services.is_empty() {
        let authority = api.authorize(token).await?;
        authority.require_any_read(Resource::Service)?;
        authority.require_any_read(Resource::Node)?;
    }
    let mut names: Vec<&str> = services.keys().filter_map(|service| group.member_name(service)).collect();
    names.sort_unstable();
    let size = page_size.map_or(usize::MAX, |size| size as usize);
    let skipped = size.saturating_mul(page_number.unwrap_or(1).saturating_sub(1) as usize);
    Ok((names.len(), names.iter().skip(skipped).take(size).map(ToString::to_string).collect()))
}
