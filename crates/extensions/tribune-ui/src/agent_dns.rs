//! The agent's DNS server, which pages ask in process.
//!
//! Its answers have what the agent's DNS token may read. A page must remove what its own reader may not.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;

/// Resolves the SRV records of a name, without counting as a client. Yields `None` if the agent does not answer by
/// itself, as during a migration.
pub type SrvLookup = Arc<dyn Fn(&str) -> BoxFuture<'static, Option<SrvAnswer>> + Send + Sync>;

/// The DNS server of the agent that serves the UI.
#[derive(Clone)]
pub struct AgentDns {
    /// An address on which it listens.
    pub address: SocketAddr,
    /// Returns what a client on the agent's host gets.
    pub resolve: SrvLookup,
}

/// The answer to a query for SRV records.
#[derive(Debug, Clone)]
pub struct SrvAnswer {
    /// The response code.
    pub status: SrvStatus,
    /// The service that the name stands for, in lower case. A dot in a name separates a tag from the service.
    pub service: Option<String>,
    /// The datacenter that a failover has chosen, which may be the agent's own.
    pub source: Option<String>,
    /// Whether the records are cached, and their datacenter could not confirm them.
    pub is_stale: bool,
    /// All records, of which one response may hold only a part.
    pub records: Vec<SrvAnswerRecord>,
}

/// The response code of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SrvStatus {
    /// The name exists.
    NoError,
    /// The name does not exist for the DNS token.
    NxDomain,
    /// The records are unknown.
    ServFail,
    /// `SERVFAIL`, because the DNS token may read no service at all.
    Prohibited,
}

/// An SRV record, and the instance that it stands for. Records are listed in the order of these fields.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvAnswerRecord {
    /// Clients prefer the lowest.
    pub priority: u16,
    /// The host name, as in a zone file.
    pub target: String,
    /// The port.
    pub port: u16,
    /// The share of the traffic within the priority.
    pub weight: u16,
    /// The time for which resolvers may cache it, in seconds.
    pub ttl: u32,
    /// The name of the instance's node.
    pub node: String,
    /// The ID of the instance.
    pub instance: String,
}

impl fmt::Debug for AgentDns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgentDns").field("address", &self.address).finish_non_exhaustive()
    }
}
