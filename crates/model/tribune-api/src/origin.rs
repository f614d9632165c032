//! The origin of a request: the agent that received it from the client, and the settings that this agent applies.
//!
//! Nodes send it along with every request that they forward, so that the response does not depend on which server
//! handles the request.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tribune_core::{DatacenterName, NodeName};

use crate::kv::VALUE_BYTES_MAX;

/// The agent at which a client's request entered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginAgent {
    /// The agent's node name: the default node of a session, and the meaning of `_agent`.
    pub node: NodeName,
    /// The agent's datacenter.
    pub datacenter: DatacenterName,
    /// The agent's settings. Most agents have the defaults, which would be two thirds of the header.
    #[serde(default, skip_serializing_if = "EntrySettings::is_default")]
    pub settings: EntrySettings,
    /// For a write, the address of the client's connection to the agent. Unlike `X-Forwarded-For`, which selects the
    /// nearest instances of a read, the client cannot choose it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer: Option<WriterAddress>,
}

/// Where a write came from, and who says so.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum WriterAddress {
    /// The client connected from this address to this node, or to another server of this datacenter.
    Observed(IpAddr),
    /// A client agent or another datacenter forwarded the write. Its certificate does not prove the agent's name.
    Reported {
        /// The address from which the forwarding node connected.
        peer: Option<IpAddr>,
        /// The client's address according to that node.
        client: Option<IpAddr>,
    },
}

impl WriterAddress {
    /// Returns the client's address, whether observed or reported.
    pub fn client(self) -> Option<IpAddr> {
        match self {
            Self::Observed(address) => Some(address),
            Self::Reported { client, .. } => client,
        }
    }
}

/// The settings that are taken from the agent at which a request entered, not from the server that handles it. A
/// response may depend on them, so they are part of the key wherever responses are shared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct EntrySettings {
    /// Makes catalog and health reads without a consistency mode stale, up to this far behind the leader
    /// (`discovery_max_stale`).
    pub discovery_max_stale: Option<Duration>,
    /// Whether `?cached` has an effect (`http_config.use_cache`).
    pub use_cache: bool,
    /// Whether responses about other datacenters show the addresses tagged `wan` (`translate_wan_addrs`).
    pub translates_addresses: bool,
    /// Whether JSON is indented even without `?pretty`, as in development mode.
    pub is_pretty: bool,
    /// Maximum size of a KV value, in bytes (`limits.kv_max_value_size`).
    pub value_bytes_max: usize,
    /// Maximum size of a transaction body, in bytes (`limits.txn_max_req_len`).
    pub txn_bytes_max: usize,
}

impl OriginAgent {
    /// Parses the header value that nodes send to each other. Unknown fields are ignored, so that later versions can
    /// add some.
    pub fn from_header(value: &[u8]) -> Option<Self> {
        serde_json::from_slice(value).ok()
    }

    /// Returns the header value that nodes send to each other.
    pub fn to_header(&self) -> Vec<u8> {
        // Names and numbers always serialize.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Returns the agent's node if it belongs to `datacenter`. Elsewhere a node of that name is another host.
    pub fn node_in(&self, datacenter: &DatacenterName) -> Option<&NodeName> {
        (self.datacenter == *datacenter).then_some(&self.node)
    }
}

impl EntrySettings {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Default for EntrySettings {
    fn default() -> Self {
        Self {
            discovery_max_stale: None,
            use_cache: true,
            translates_addresses: false,
            is_pretty: false,
            value_bytes_max: VALUE_BYTES_MAX,
            txn_bytes_max: VALUE_BYTES_MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_of_another_version_is_understood() {
        let header = r#"{"node":"nöde 1","datacenter":"dc1","later":1,"settings":{"use_cache":false,"later":1}}"#;
        let origin = OriginAgent::from_header(header.as_bytes()).unwrap();
        assert_eq!(origin.node.as_str(), "nöde 1");
        assert_eq!(origin.settings, EntrySettings { use_cache: false, ..EntrySettings::default() });
        assert_eq!(OriginAgent::from_header(&origin.to_header()), Some(origin));
    }

    #[test]
    fn default_settings_are_omitted() {
        let header = br#"{"node":"web","datacenter":"dc1"}"#;
        let origin = OriginAgent::from_header(header).unwrap();
        assert_eq!(origin.settings, EntrySettings::default());
        assert_eq!(origin.to_header(), header);
    }
}
