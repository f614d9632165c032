//! Prepared queries as clients read them.

use serde::Deserialize;

use crate::decode::or_default;

/// The main fields of a prepared query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListedQuery {
    /// The query's ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The query's name, or the prefix of the names that a template matches. May be empty.
    pub name: String,
    /// The template options.
    pub template: ListedQueryTemplate,
    /// The instances that the query selects.
    pub service: ListedQueryService,
}

/// The template options of a prepared query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ListedQueryTemplate {
    /// `name_prefix_match`, or empty if the query is not a template.
    #[serde(rename = "Type")]
    pub kind: String,
}

/// The instances that a prepared query selects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListedQueryService {
    /// The service name.
    pub service: String,
    /// The tags that an instance must have, or must not have if they start with `!`.
    #[serde(deserialize_with = "or_default")]
    pub tags: Vec<String>,
    /// The sameness group that determines the failover order, or empty.
    pub sameness_group: String,
    /// The datacenter that is tried in place of the local one, or empty.
    pub peer: String,
    /// The datacenters to try if there is no healthy local instance.
    pub failover: ListedQueryFailover,
    /// Whether instances with a warning are excluded.
    pub only_passing: bool,
}

/// The failover policy of a prepared query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListedQueryFailover {
    /// Number of nearest datacenters to try first.
    pub nearest_n: usize,
    /// The datacenters to try next, in order.
    #[serde(deserialize_with = "or_default")]
    pub datacenters: Vec<String>,
    /// An alternative to the other two fields: the targets to try, in order.
    #[serde(deserialize_with = "or_default")]
    pub targets: Vec<ListedQueryTarget>,
}

/// A failover target. One of the fields is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListedQueryTarget {
    /// The name of a datacenter.
    pub datacenter: String,
    /// The name of a peer.
    pub peer: String,
}
