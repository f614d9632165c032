//! Lookups that one datacenter's catalog cannot serve: other datacenters, failover and prepared queries.
//!
//! A front end describes what it needs as a [`Lookup`], gets [`FederatedRecords`] from a [`Resolver`], and only renders
//! them. A server decides with a [`LookupPlan`] which datacenters to read; a client agent subscribes at a server.

mod plan;
mod service_use;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::acl::TokenSecret;
use crate::authority::Authority;
use crate::call_error::CallError;
use crate::catalog::AuthorizeError;
use crate::federation::{FederatedRecords, SearchScope};
use crate::ids::{DatacenterName, FoldedName};
use crate::prepared_query::{PreparedQueryDefinition, QueryOrigin};
use crate::state::Topic;

pub use plan::{BestMatch, LookupPlan, UnknownGroup};
pub use service_use::{GROUP_SCOPE, OpenLookup, ServiceUse, UseRoute};

/// Resolves lookups, on a server or through one.
pub trait Resolver: Send + Sync + 'static {
    /// Returns the result of [`Resolver::resolve`] if that needs no remote call.
    fn cached(&self, lookup: &Lookup, caller: &Authority) -> Option<FederatedRecords>;

    /// Returns the records of a lookup.
    ///
    /// # Errors
    ///
    /// [`CallError::Refused`] if the datacenter or sameness group does not exist. Any other error means that the result
    /// is unknown.
    fn resolve<'a>(
        &'a self,
        lookup: &'a Lookup,
        caller: &'a Authority,
    ) -> BoxFuture<'a, Result<FederatedRecords, CallError>>;

    /// Follows a lookup. The first item, and the one after an error, is read without waiting. Any other follows a
    /// change or about 30 seconds, so it may equal the last. The stream never ends.
    fn watch(&self, lookup: Lookup, token: TokenSecret) -> LookupUpdates;
}

/// The results of [`Resolver::watch`].
pub type LookupUpdates = BoxStream<'static, Result<LookupUpdate, AuthorizeError>>;

/// What to look up, and where.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lookup {
    /// What to look up.
    pub subject: LookupSubject,
    /// Where to look it up.
    pub scope: LookupScope,
    /// The instances that end the failover of a service.
    #[serde(default)]
    pub criteria: FailoverCriteria,
    /// Whether the client fails over itself. It gets every datacenter of the failover order, and a denial instead of an
    /// empty result. A name that refers to nothing is then empty instead of an error.
    #[serde(default)]
    pub with_fallbacks: bool,
    /// The age after which the cached records of an unreachable datacenter are omitted. Without `with_fallbacks`, a
    /// server that is further behind its leader also fails the lookup of another node.
    #[serde(default)]
    pub max_stale: Option<Duration>,
}

/// The subject of a lookup.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LookupSubject {
    /// The instances of a service.
    Service(FoldedName),
    /// A node of another datacenter, by name or by a prefix of its ID.
    Node(FoldedName),
    /// The result of the prepared query with this ID or name. The origin is what it may be sorted by.
    Query(FoldedName, QueryOrigin),
    /// The names of the local services.
    ServiceNames,
}

/// The datacenters that a name refers to.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LookupScope {
    /// The name has no location: the local datacenter, from which a service may fail over.
    Default,
    /// One datacenter, in lower case.
    Datacenter(SmolStr),
    /// `<group>.sg` or `_all`.
    Search(SearchScope),
}

/// What an instance must have, besides being healthy, to end a failover.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FailoverCriteria {
    /// A tag.
    pub tag: Option<SmolStr>,
    /// A named port.
    pub port: Option<SmolStr>,
    /// Whether it must be Connect-native.
    pub connect: bool,
    /// Whether a warning makes it unhealthy.
    pub only_passing: bool,
}

/// One result of a followed lookup.
#[derive(Debug, Clone, Default)]
pub struct LookupUpdate {
    /// The records.
    pub records: FederatedRecords,
    /// The result of [`LookupSubject::ServiceNames`].
    pub service_names: Vec<SmolStr>,
    /// Why the caller may not see the result, if the lookup [has fallbacks](Lookup::with_fallbacks).
    pub denial: Option<String>,
}

impl Lookup {
    /// Creates a lookup that any healthy instance satisfies.
    pub fn new(subject: LookupSubject, scope: LookupScope) -> Self {
        Self { subject, scope, criteria: FailoverCriteria::default(), with_fallbacks: false, max_stale: None }
    }
}

impl LookupSubject {
    /// Returns the topic of the records. That of a prepared query depends on its definition.
    pub fn topic(&self, query: Option<&PreparedQueryDefinition>) -> Option<Topic> {
        match self {
            Self::Service(name) => Some(Topic::Service(name.clone())),
            Self::Node(name) => Some(Topic::Node(name.clone())),
            Self::Query(..) => query.map(|query| Topic::Service(FoldedName::new(&query.service.service))),
            Self::ServiceNames => None,
        }
    }
}

impl LookupScope {
    /// Returns the scope of one datacenter.
    pub fn of(datacenter: &DatacenterName) -> Self {
        Self::Datacenter(datacenter.as_str().into())
    }

    /// Returns whether the lookup starts with the state of the datacenter `own`.
    pub fn is_local(&self, own: &DatacenterName) -> bool {
        match self {
            Self::Default => true,
            Self::Datacenter(name) => name.eq_ignore_ascii_case(own.as_str()),
            Self::Search(_) => false,
        }
    }
}

impl LookupUpdate {
    /// Returns the prepared query that produced the records.
    pub fn query(&self) -> Option<&Arc<PreparedQueryDefinition>> {
        self.records.parts.first()?.query.as_ref()
    }
}
