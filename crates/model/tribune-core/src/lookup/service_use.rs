//! What a front end reports about a lookup, so that its agent can record the callers of each service.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::LookupScope;
use crate::federation::{ALL_DATACENTERS, SearchScope};

/// The [scope](ServiceUse::scope) of a lookup in a sameness group. No datacenter has this name.
pub const GROUP_SCOPE: &str = "_group";

/// A lookup of a service. `T` is borrowed or owned text, in any letter case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceUse<T> {
    /// The service, or for [`UseRoute::UnresolvedQuery`] the name or ID of the query.
    pub name: T,
    /// How the client has named the service.
    pub route: UseRoute,
    /// The datacenter that the client has named, `_all` or [`GROUP_SCOPE`]. Empty if it has named none.
    pub scope: T,
}

/// How a client has named a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum UseRoute {
    /// By its own name.
    #[default]
    Name,
    /// Through a prepared query.
    Query,
    /// Through a prepared query whose service only a server knows.
    UnresolvedQuery,
}

/// A blocking query or a subscription, which counts as current until this is dropped.
#[derive(Debug, Default)]
pub struct OpenLookup {
    /// The counter reads the number of references.
    _reference: Option<Arc<()>>,
}

impl OpenLookup {
    /// Adds a reference to `open` for as long as the lookup lasts.
    pub fn new(open: &Arc<()>) -> Self {
        Self { _reference: Some(Arc::clone(open)) }
    }
}

impl ServiceUse<SmolStr> {
    /// Borrows the text.
    pub fn as_ref(&self) -> ServiceUse<&str> {
        ServiceUse { name: &self.name, route: self.route, scope: &self.scope }
    }
}

impl ServiceUse<&str> {
    /// Copies the text.
    pub fn into_owned(self) -> ServiceUse<SmolStr> {
        ServiceUse { name: self.name.into(), route: self.route, scope: self.scope.into() }
    }
}

impl LookupScope {
    /// Returns this as a [`ServiceUse::scope`].
    pub fn label(&self) -> &str {
        match self {
            Self::Default => "",
            Self::Datacenter(name) => name,
            Self::Search(scope) => scope.label(),
        }
    }
}

impl SearchScope {
    /// Returns this as a [`ServiceUse::scope`].
    pub fn label(&self) -> &'static str {
        match self {
            Self::Group(_) => GROUP_SCOPE,
            Self::All => ALL_DATACENTERS,
        }
    }
}
