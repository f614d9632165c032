//! Body of `/v1/tribune/state-size`: what the state of a datacenter consists of.

use serde::{Deserialize, Serialize};
use tribune_core::state::{NamedSize, View};

/// Number of prefixes, and of services, that are named.
const LARGEST_COUNT: usize = 5;

/// The size of the state as the quota counts it. All sizes are in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StateSizeBody {
    /// The sum of the five parts.
    pub bytes: u64,
    /// Nodes, instances and checks.
    pub catalog_bytes: u64,
    /// Keys with their values.
    pub key_bytes: u64,
    /// Sessions.
    pub session_bytes: u64,
    /// Tokens, policies and the other ACL objects.
    #[serde(rename = "ACLBytes")]
    pub acl_bytes: u64,
    /// Prepared queries and configuration entries.
    pub other_bytes: u64,
    /// The largest prefixes of the keys that the caller may read. The empty one stands for the keys without a slash.
    pub prefixes: Vec<NamedSizeBody>,
    /// The largest services that the caller may read.
    pub services: Vec<NamedSizeBody>,
}

/// A key prefix or a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NamedSizeBody {
    /// The prefix, or the name of the service.
    pub name: String,
    /// Its size.
    pub bytes: u64,
}

impl StateSizeBody {
    /// Measures a state, which scans its keys and its catalog.
    pub fn new(view: View<'_>) -> Self {
        let size = view.state().size();
        Self {
            bytes: size.total(),
            catalog_bytes: size.catalog,
            key_bytes: size.keys,
            session_bytes: size.sessions,
            acl_bytes: size.acls,
            other_bytes: size.other,
            prefixes: view.largest_prefixes(LARGEST_COUNT).into_iter().map(NamedSizeBody::from).collect(),
            services: view.largest_services(LARGEST_COUNT).into_iter().map(NamedSizeBody::from).collect(),
        }
    }
}

impl From<NamedSize<'_>> for NamedSizeBody {
    fn from(size: NamedSize<'_>) -> Self {
        Self { name: size.name.to_owned(), bytes: size.bytes }
    }
}
