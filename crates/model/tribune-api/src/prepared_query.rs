//! Bodies of `/v1/query/…`: prepared query definitions and execution results.

mod decode;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;
use tribune_core::prepared_query::PreparedQueryDefinition;
use tribune_core::{SmallMap, Versioned};

pub use decode::decode_prepared_query;

use crate::decode::or_default;

/// The only template type.
const NAME_PREFIX_MATCH: &str = "name_prefix_match";

/// Replaces a redacted token.
pub const REDACTED: &str = "<hidden>";

/// A prepared query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PreparedQueryJson {
    /// The query's ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The query's name, or the prefix of the names that a template matches. May be empty.
    pub name: String,
    /// The session whose end deletes the query, or empty.
    pub session: String,
    /// The token with which the query runs, [`REDACTED`], or empty.
    pub token: String,
    /// The template options.
    pub template: QueryTemplateJson,
    /// The instances that the query selects.
    pub service: ServiceQueryJson,
    /// The DNS options.
    #[serde(rename = "DNS")]
    pub dns: QueryDnsOptions,
    /// Raft index of creation.
    pub create_index: u64,
    /// Raft index of the last change.
    pub modify_index: u64,
}

/// The template options of a prepared query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryTemplateJson {
    /// `name_prefix_match`, or empty if the query is not a template.
    #[serde(rename = "Type")]
    pub kind: String,
    /// The expression whose groups the template can use, or empty.
    pub regexp: String,
    /// Whether tags that render as empty are dropped.
    pub remove_empty_tags: bool,
}

/// The instances that a prepared query selects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceQueryJson {
    /// The service name.
    pub service: String,
    /// The sameness group that determines the failover order, or empty.
    pub sameness_group: String,
    /// The datacenters to try if there is no healthy local instance.
    pub failover: QueryFailoverJson,
    /// Whether instances with a warning are excluded.
    pub only_passing: bool,
    /// The checks that do not count toward an instance's health.
    #[serde(rename = "IgnoreCheckIDs", serialize_with = "null_if_empty", deserialize_with = "or_default")]
    pub ignore_check_ids: Vec<String>,
    /// The node by whose distance the instances are sorted, or empty.
    pub near: String,
    /// The tags that an instance must have, or must not have if they start with `!`.
    #[serde(serialize_with = "null_if_empty", deserialize_with = "or_default")]
    pub tags: Vec<String>,
    /// The metadata that an instance's node must have.
    #[serde(serialize_with = "null_if_empty", deserialize_with = "or_default")]
    pub node_meta: BTreeMap<String, String>,
    /// The metadata that an instance must have.
    #[serde(serialize_with = "null_if_empty", deserialize_with = "or_default")]
    pub service_meta: BTreeMap<String, String>,
    /// Whether the query selects the service's endpoints in a mesh.
    pub connect: bool,
    /// The datacenter that is tried in place of the local one, or empty.
    pub peer: String,
}

/// The failover policy of a prepared query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryFailoverJson {
    /// Number of nearest datacenters to try first.
    pub nearest_n: usize,
    /// The datacenters to try next, in order.
    #[serde(serialize_with = "null_if_empty", deserialize_with = "or_default")]
    pub datacenters: Vec<String>,
    /// An alternative to the other two fields: the targets to try, in order.
    #[serde(serialize_with = "null_if_empty", deserialize_with = "or_default")]
    pub targets: Vec<FailoverTargetJson>,
}

/// A failover target. One of the fields is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FailoverTargetJson {
    /// The name of a peer.
    pub peer: String,
    /// The name of a datacenter.
    pub datacenter: String,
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
pub struct QueryExplainResponse {
    /// The rendered query.
    pub query: PreparedQueryJson,
    /// Response metadata.
    #[serde(flatten)]
    pub meta: QueryMeta,
}

impl PreparedQueryJson {
    /// Represents a stored query. Its token is shown only to callers with unrestricted access.
    pub fn from_stored(stored: &Versioned<PreparedQueryDefinition>, shows_token: bool) -> Self {
        let shown = Self::from(&stored.value);
        let token = if shown.token.is_empty() || shows_token { shown.token } else { REDACTED.to_owned() };
        Self { token, create_index: stored.created.0, modify_index: stored.modified.0, ..shown }
    }
}

impl From<&PreparedQueryDefinition> for PreparedQueryJson {
    /// Includes every field, even the token.
    fn from(query: &PreparedQueryDefinition) -> Self {
        let template = QueryTemplateJson {
            kind: if query.template.is_some() { NAME_PREFIX_MATCH } else { "" }.to_owned(),
            regexp: query.template_settings().regexp.clone(),
            remove_empty_tags: query.template_settings().remove_empty_tags,
        };

        let service = query.service.clone();
        let targets = service.targets.into_iter();
        let to_map = |pairs: &SmallMap| pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
        Self {
            id: query.id.to_string(),
            name: query.name.to_string(),
            session: query.session.to_string(),
            token: query.token.to_string(),
            template,
            service: ServiceQueryJson {
                service: service.service,
                sameness_group: service.sameness_group,
                failover: QueryFailoverJson {
                    nearest_n: usize::try_from(service.nearest_n).unwrap_or(usize::MAX),
                    datacenters: service.datacenters,
                    targets: targets
                        .map(|it| FailoverTargetJson { peer: it.peer, datacenter: it.datacenter })
                        .collect(),
                },
                only_passing: service.only_passing,
                ignore_check_ids: service.ignore_check_ids,
                near: service.near,
                tags: service.tags,
                node_meta: to_map(&service.node_meta),
                service_meta: to_map(&service.service_meta),
                connect: service.connect,
                peer: service.peer,
            },
            dns: QueryDnsOptions { ttl: query.dns_ttl.to_string() },
            create_index: 0,
            modify_index: 0,
        }
    }
}

/// Writes an empty list or map as `null`, as Go writes one that was never set.
fn null_if_empty<T: Serialize + Default + PartialEq, S: Serializer>(value: &T, out: S) -> Result<S::Ok, S::Error> {
    if *value == T::default() { out.serialize_none() } else { value.serialize(out) }
}
