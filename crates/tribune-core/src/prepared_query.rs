//! Prepared queries: queries for the instances of a service that are stored under a name, with failover to other
//! datacenters.
//!
//! A query is stored as it was written. A template applies to all names that start with its own; its texts are rendered
//! from the name that was used ([`QueryTemplate`]). [`select_instances`] returns the matching instances, and [`failover_datacenters`] the
//! datacenters to ask, in this order, when there are none.

mod select;
mod template;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::model::SmallMap;

pub(crate) use select::matching_instances;
pub use select::{NearNode, QueryOrigin, failover_datacenters, has_match, select_instances};
pub use template::QueryTemplate;

/// As `near`: the agent at which the request entered.
pub const NEAR_AGENT: &str = "_agent";

/// As `near`: the node that has the client's address.
pub const NEAR_CLIENT: &str = "_ip";

/// Most text that a query may hold, before and after its template is rendered, in bytes. Services, tags and nodes have
/// short names; a template that repeats a long one would make hundreds of megabytes of a small request.
pub const TEXT_BYTES_MAX: usize = 64 * 1024;

/// Longest name that a template is rendered from, in bytes: four times as long as one in DNS. Its regular expression is
/// matched against all of it.
pub const TEMPLATE_NAME_BYTES_MAX: usize = crate::name_pattern::MATCHED_NAME_BYTES_MAX;

/// Memory limit of the previous version for the regular expression of a template.
const EARLIER_REGEXP_MEMORY_MAX: usize = 256 * 1024;

/// A prepared query as it is stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PreparedQueryDefinition {
    /// A UUID in lower case.
    pub id: SmolStr,
    /// A name to use instead of the id; for templates a prefix of names. May be empty.
    pub name: SmolStr,
    /// The session it ends with, or empty.
    pub session: SmolStr,
    /// The token it is executed with, or empty.
    pub token: SmolStr,
    /// Makes it a template.
    pub template: Option<QueryTemplateSpec>,
    /// Which instances it returns.
    pub service: ServiceQuery,
    /// TTL of DNS answers, as it was written; empty when there is none.
    pub dns_ttl: SmolStr,
    /// The same as a duration.
    pub dns_ttl_span: Duration,
}

/// What makes a query a template.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueryTemplateSpec {
    /// Captures parts of the name that was used; may be empty.
    pub regexp: String,
    /// Whether tags that turn out empty are left out.
    pub remove_empty_tags: bool,
}

/// Which instances a prepared query returns. In a template texts may hold `${name.full}`, `${name.prefix}`,
/// `${name.suffix}` and `${match(1)}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceQuery {
    /// The service.
    pub service: String,
    /// How many of the nearest datacenters are asked when no instance is here.
    pub nearest_n: u64,
    /// Then these, in this order.
    pub datacenters: Vec<String>,
    /// Leaves out instances with warnings, too.
    pub only_passing: bool,
    /// Checks that are ignored.
    pub ignore_check_ids: Vec<String>,
    /// Sort by distance to this node; `_agent` is the agent that is asked, `_ip` the client's node.
    pub near: String,
    /// Tags that an instance must have, or with `!` before them must not have.
    pub tags: Vec<String>,
    /// What the metadata of the node must hold.
    pub node_meta: SmallMap,
    /// What the metadata of the instance must hold.
    pub service_meta: SmallMap,
    /// Only instances that support the service mesh's protocol natively.
    pub connect: bool,
}

/// Why a query is not stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum QueryRefusal {
    /// Another one has the name.
    #[error("name '{0}' aliases an existing query name")]
    NameTaken(SmolStr),
    /// Another one has it as its id.
    #[error("name '{0}' aliases an existing query ID")]
    NameIsId(SmolStr),
    /// There is a template for all names already.
    #[error("a query template with an empty name already exists")]
    CatchAllTaken,
    /// There is no such session.
    #[error("invalid session {0:?}")]
    NoSession(SmolStr),
    /// There is no such query to be changed.
    #[error("Cannot modify non-existent prepared query: '{0}'")]
    Unknown(SmolStr),
    /// The template is invalid.
    #[error("failed compiling template: {0}")]
    Template(String),
    /// It holds more than [`TEXT_BYTES_MAX`].
    #[error("prepared query is too long: its texts may hold {TEXT_BYTES_MAX} bytes")]
    TooLong,
    /// The rendered texts hold more than [`TEXT_BYTES_MAX`], or the name more than [`TEMPLATE_NAME_BYTES_MAX`].
    #[error(
        "failed rendering template: the name may hold {TEMPLATE_NAME_BYTES_MAX} bytes, and what it is filled into \
         {TEXT_BYTES_MAX}"
    )]
    FilledTooLong,
}

impl ServiceQuery {
    /// Whether other datacenters are asked when no instance is here.
    pub fn fails_over(&self) -> bool {
        self.nearest_n > 0 || !self.datacenters.is_empty()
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
    /// Whether it has neither a name nor a template. No `query` rule applies to such a query, and its id is its secret.
    pub fn is_unnamed(&self) -> bool {
        self.name.is_empty() && self.template.is_none()
    }

    /// How much text it holds, in bytes.
    pub fn text_bytes(&self) -> usize {
        let service = &self.service;
        let lists = [&service.datacenters, &service.ignore_check_ids, &service.tags].into_iter().flatten();
        let pairs = [&service.node_meta, &service.service_meta].into_iter().flat_map(SmallMap::iter);
        let expression = self.template.as_ref().map_or(0, |template| template.regexp.len());
        let single = self.name.len() + service.service.len() + service.near.len() + expression;
        let listed = lists.map(String::len).chain(pairs.map(|(key, value)| key.len() + value.len()));
        single + listed.sum::<usize>()
    }

    /// Whether it may be proposed: it holds no more text than allowed, and its template is valid, also for servers of
    /// the previous version, which validate it again when they apply it.
    pub fn validate(&self) -> Result<(), QueryRefusal> {
        self.compile_template()?;
        let regexp = self.template.as_ref().map_or("", |template| template.regexp.as_str());
        let built = regex::RegexBuilder::new(regexp).size_limit(EARLIER_REGEXP_MEMORY_MAX).build();
        built.map(|_| ()).map_err(|error| QueryRefusal::Template(format!("Bad Regexp: {error}")))
    }

    /// The compiled template, if it has one. Refuses a query that holds too much text, and an invalid template.
    pub fn compile_template(&self) -> Result<Option<QueryTemplate>, QueryRefusal> {
        if self.text_bytes() > TEXT_BYTES_MAX {
            return Err(QueryRefusal::TooLong);
        }
        let Some(spec) = &self.template else { return Ok(None) };
        QueryTemplate::new(self, spec).map(Some).map_err(QueryRefusal::Template)
    }
}
