//! Bodies of `/v1/query/…`: prepared query definitions and execution results.

mod decode;
mod listed;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tribune_core::Versioned;
use tribune_core::prepared_query::PreparedQueryDefinition;

pub use decode::decode_prepared_query;
pub use listed::{ListedQuery, ListedQueryFailover, ListedQueryService, ListedQueryTarget, ListedQueryTemplate};

use crate::render::NullablePairsJson;

/// The only template type.
const NAME_PREFIX_MATCH: &str = "name_prefix_match";

/// Replaces a redacted token.
pub const REDACTED: &str = "<hidden>";

/// JSON representation of a prepared query.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct PreparedQueryJson<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    session: &'a str,
    token: &'a str,
    template: QueryTemplateJson<'a>,
    service: ServiceQueryJson<'a>,
    #[serde(rename = "DNS")]
    dns: QueryDnsOptions,
    create_index: u64,
    modify_index: u64,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct QueryTemplateJson<'a> {
    r#type: &'a str,
    regexp: &'a str,
    remove_empty_tags: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceQueryJson<'a> {
    service: &'a str,
    sameness_group: &'a str,
    failover: QueryFailoverJson<'a>,
    only_passing: bool,
    #[serde(rename = "IgnoreCheckIDs")]
    ignore_check_ids: Option<&'a [String]>,
    near: &'a str,
    tags: Option<&'a [String]>,
    node_meta: NullablePairsJson<'a>,
    service_meta: NullablePairsJson<'a>,
    connect: bool,
    peer: &'a str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct QueryFailoverJson<'a> {
    nearest_n: u64,
    datacenters: Option<&'a [String]>,
    targets: Option<Vec<FailoverTargetJson<'a>>>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct FailoverTargetJson<'a> {
    peer: &'a str,
    datacenter: &'a str,
}

/// DNS options of a query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueryDnsOptions {
    /// TTL of DNS answers.
    #[serde(rename = "TTL")]
    pub ttl: String,
}

/// The result of executing a query, locally or in another datacenter.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct QueryExecuteResponse {
    /// The queried service.
    pub service: String,
    /// The instances, as in `/v1/health/service/:name`.
    pub nodes: Box<RawValue>,
    /// DNS options of the query.
    #[serde(rename = "DNS")]
    pub dns: QueryDnsOptions,
    /// The datacenter that provided the result, unless the query names it as a peer.
    pub datacenter: String,
    /// The peer that provided the result, or empty.
    #[serde(default)]
    pub peer_name: String,
    /// Number of other datacenters that were tried.
    pub failovers: u64,
    /// Response metadata.
    #[serde(flatten)]
    pub meta: QueryMeta,
}

/// Response metadata that is included in the body.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryMeta {
    /// Always zero.
    pub index: u64,
    /// Time since the responding server's last contact with its leader, in nanoseconds (milliseconds for transactions).
    pub last_contact: u64,
    /// Whether the server knew a leader.
    pub known_leader: bool,
    /// `leader`, `consistent` or `stale`; empty for transactions.
    pub consistency_level: String,
}

/// The query that a name resolves to, with its template rendered.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct QueryExplainResponse<'a> {
    /// The rendered query.
    pub query: PreparedQueryJson<'a>,
    /// Response metadata.
    #[serde(flatten)]
    pub meta: QueryMeta,
}

impl<'a> PreparedQueryJson<'a> {
    /// Represents a stored query. Its token is shown only to callers with unrestricted access.
    pub fn from_stored(stored: &'a Versioned<PreparedQueryDefinition>, shows_token: bool) -> Self {
        let shown = Self::from(&stored.value);
        let token = if shown.token.is_empty() || shows_token { shown.token } else { REDACTED };
        Self { token, create_index: stored.created.0, modify_index: stored.modified.0, ..shown }
    }
}

impl<'a> From<&'a PreparedQueryDefinition> for PreparedQueryJson<'a> {
    /// Includes every field, even the token, for sending to another server.
    fn from(query: &'a PreparedQueryDefinition) -> Self {
        let template = QueryTemplateJson {
            r#type: if query.template.is_some() { NAME_PREFIX_MATCH } else { "" },
            regexp: &query.template_settings().regexp,
            remove_empty_tags: query.template_settings().remove_empty_tags,
        };

        let service = &query.service;
        let list = |list: &'a [String]| (!list.is_empty()).then_some(list);
        let targets =
            service.targets.iter().map(|it| FailoverTargetJson { peer: &it.peer, datacenter: &it.datacenter });
        Self {
            id: &query.id,
            name: &query.name,
            session: &query.session,
            token: &query.token,
            template,
            service: ServiceQueryJson {
                service: &service.service,
                sameness_group: &service.sameness_group,
                failover: QueryFailoverJson {
                    nearest_n: service.nearest_n,
                    datacenters: list(&service.datacenters),
                    targets: (!service.targets.is_empty()).then(|| targets.collect()),
                },
                only_passing: service.only_passing,
                ignore_check_ids: list(&service.ignore_check_ids),
                near: &service.near,
                tags: list(&service.tags),
                node_meta: NullablePairsJson(&service.node_meta),
                service_meta: NullablePairsJson(&service.service_meta),
                connect: service.connect,
                peer: &service.peer,
            },
            dns: QueryDnsOptions { ttl: query.dns_ttl.to_string() },
            create_index: 0,
            modify_index: 0,
        }
    }
}
