//! Prepared queries: stored, named service queries with failover to other datacenters.
//!
//! A query is stored verbatim. A template matches all names that start with its own, and its strings are rendered from
//! the requested name ([`QueryTemplate`]). [`select_instances`] returns the matching instances, and
//! [`failover_datacenters`] the datacenters to try in order if there are none.

mod interpolation;
mod select;
mod template;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::model::SmallMap;

pub(crate) use select::matching_instances;
pub use select::{NearNode, QueryOrigin, failover_datacenters, keep_best, select_instances};
pub use template::QueryTemplate;

/// The `near` value for the agent that received the request.
pub const NEAR_AGENT: &str = "_agent";

/// The `near` value for the node that has the client's address.
pub const NEAR_CLIENT: &str = "_ip";

/// Maximum total size of a query's strings in bytes, before and after rendering. Without it, a template that repeats a
/// long name could expand a small request to hundreds of megabytes.
pub const TEXT_BYTES_MAX: usize = 64 * 1024;

/// Maximum length in bytes of the name that a template is rendered from: four times the DNS limit. The regular
/// expression is matched against the whole name.
pub const TEMPLATE_NAME_BYTES_MAX: usize = crate::name_pattern::MATCHED_NAME_BYTES_MAX;

/// A prepared query as it is stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PreparedQueryDefinition {
    /// A UUID in lower case.
    pub id: SmolStr,
    /// A name to use instead of the id; for templates a prefix of names. May be empty.
    pub name: SmolStr,
    /// The session that bounds its lifetime, or empty.
    pub session: SmolStr,
    /// The token that the query is executed with, or empty.
    pub token: SmolStr,
    /// The template settings, if this is a template.
    pub template: Option<QueryTemplateSpec>,
    /// Template settings that were given without a template type. They have no effect, but clients read them back.
    pub inactive_template: QueryTemplateSpec,
    /// The instance selection criteria.
    pub service: ServiceQuery,
    /// TTL of DNS answers, as it was written; empty when there is none.
    pub dns_ttl: SmolStr,
    /// The parsed DNS TTL.
    pub dns_ttl_span: Duration,
}

/// The settings of a query template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueryTemplateSpec {
    /// A regular expression that captures parts of the requested name. May be empty.
    pub regexp: String,
    /// Whether tags that render as empty are dropped.
    pub remove_empty_tags: bool,
}

/// The instance selection criteria of a prepared query. In a template, strings may contain `${name.full}`,
/// `${name.prefix}`, `${name.suffix}`, `${match(1)}` and conditions on them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceQuery {
    /// The service.
    pub service: String,
    /// Number of nearest datacenters to try if there is no local instance.
    pub nearest_n: u64,
    /// Datacenters to try next, in order.
    pub datacenters: Vec<String>,
    /// Whether instances with warnings are also excluded.
    pub only_passing: bool,
    /// Checks that are ignored.
    pub ignore_check_ids: Vec<String>,
    /// The node to sort by distance to. `_agent` is the queried agent and `_ip` the client's node.
    pub near: String,
    /// Required tags, or forbidden tags if prefixed with `!`.
    pub tags: Vec<String>,
    /// Required node metadata.
    pub node_meta: SmallMap,
    /// Required instance metadata.
    pub service_meta: SmallMap,
    /// Only instances that support the service mesh's protocol natively.
    pub connect: bool,
    /// The sameness group whose members are tried in order, or empty. Excludes the other failover settings.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sameness_group: String,
    /// The datacenters of `Failover.Targets`, in order. Excludes the other failover settings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<FailoverTarget>,
    /// The datacenter that is tried in place of the local one, or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer: String,
}

/// One entry of `Failover.Targets`. Both fields name a datacenter, and exactly one is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailoverTarget {
    /// `Peer`.
    pub peer: String,
    /// `Datacenter`.
    pub datacenter: String,
}

/// The reason a prepared query was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum QueryRefusal {
    /// Another query has the name.
    #[error("name '{0}' aliases an existing query name")]
    NameTaken(SmolStr),
    /// The name is another query's ID.
    #[error("name '{0}' aliases an existing query ID")]
    NameIsId(SmolStr),
    /// A catch-all template already exists.
    #[error("a query template with an empty name already exists")]
    CatchAllTaken,
    /// The session does not exist.
    #[error("invalid session {0:?}")]
    NoSession(SmolStr),
    /// The query to update does not exist.
    #[error("Cannot modify non-existent prepared query: '{0}'")]
    Unknown(SmolStr),
    /// The template is invalid.
    #[error("failed compiling template: {0}")]
    Template(String),
    /// The query's strings exceed [`TEXT_BYTES_MAX`].
    #[error("prepared query is too long: its strings must not exceed {TEXT_BYTES_MAX} bytes in total")]
    TooLong,
    /// The rendered strings exceed [`TEXT_BYTES_MAX`], or the name exceeds [`TEMPLATE_NAME_BYTES_MAX`].
    #[error(
        "failed rendering template: the name must not exceed {TEMPLATE_NAME_BYTES_MAX} bytes and the result must \
         not exceed {TEXT_BYTES_MAX} bytes"
    )]
    FilledTooLong,
}

impl ServiceQuery {
    /// Returns whether the query fails over to other datacenters, or starts in one.
    pub fn fails_over(&self) -> bool {
        self.nearest_n > 0 || !self.datacenters.is_empty() || self.uses_sameness_fields()
    }

    /// Returns whether the query names a sameness group, failover targets or a peer.
    pub fn uses_sameness_fields(&self) -> bool {
        !self.sameness_group.is_empty() || !self.targets.is_empty() || !self.peer.is_empty()
    }

    /// Returns the peers that the query reads or fails over to.
    pub fn peers(&self) -> impl Iterator<Item = &str> {
        let names = self.targets.iter().map(|target| target.peer.as_str()).chain([self.peer.as_str()]);
        names.filter(|name| !name.is_empty())
    }

    /// Returns whether the query refers to a datacenter as a peer.
    pub fn names_as_peer(&self, datacenter: &str) -> bool {
        self.peers().any(|peer| peer.eq_ignore_ascii_case(datacenter))
    }

    /// Whether critical instances may be returned, because checks are ignored.
    pub fn may_return_critical(&self) -> bool {
        !self.ignore_check_ids.is_empty()
    }

    /// The node to sort by, when it is the same for all clients.
    pub fn near_node(&self) -> Option<&str> {
        Some(self.near.as_str()).filter(|near| !["", NEAR_AGENT, NEAR_CLIENT].contains(near))
    }
}

impl PreparedQueryDefinition {
    /// Returns whether the query has neither a name nor a template. No `query` rule applies to such a query, and its ID
    /// is its secret.
    pub fn is_unnamed(&self) -> bool {
        self.name.is_empty() && self.template.is_none()
    }

    /// Returns the total size of the query's strings, in bytes.
    pub fn text_bytes(&self) -> usize {
        let service = &self.service;
        let lists = [&service.datacenters, &service.ignore_check_ids, &service.tags].into_iter().flatten();
        let targets = service.targets.iter().flat_map(|target| [&target.peer, &target.datacenter]);
        let lists = lists.chain(targets).chain([&service.sameness_group, &service.peer]);
        let pairs = [&service.node_meta, &service.service_meta].into_iter().flat_map(SmallMap::iter);
        let expression = self.template_settings().regexp.len();
        let single = self.name.len() + service.service.len() + service.near.len() + expression;
        let listed = lists.map(String::len).chain(pairs.map(|(key, value)| key.len() + value.len()));
        single + listed.sum::<usize>()
    }

    /// Returns the template settings as they were given, even if this is not a template.
    pub fn template_settings(&self) -> &QueryTemplateSpec {
        self.template.as_ref().unwrap_or(&self.inactive_template)
    }

    /// Checks the size limit and the template before the query is proposed.
    pub fn validate(&self) -> Result<(), QueryRefusal> {
        self.compile_template().map(drop)
    }

    /// Compiles the template, if any. Rejects an oversized query or an invalid template.
    pub fn compile_template(&self) -> Result<Option<QueryTemplate>, QueryRefusal> {
        if self.text_bytes() > TEXT_BYTES_MAX {
            return Err(QueryRefusal::TooLong);
        }
        let Some(spec) = &self.template else { return Ok(None) };
        QueryTemplate::new(self, spec).map(Some).map_err(QueryRefusal::Template)
    }
}
