//! The rows of the record of callers, as agents store them and send them to each other.
//!
//! A row states the latest time at which something was so. Merging two keeps the later one, so a row may be sent any
//! number of times and in any order.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use tribune_core::Timestamp;
use tribune_core::lookup::UseRoute;

/// Maximum number of rows in a page. With the longest names, they fit into one call twice.
pub const PAGE_ROWS_MAX: usize = 256;

/// A program on a host that looks up a service. The rows of a service, and within them those of an address, are
/// adjacent in this order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CallerKey {
    /// The service in lower case, or the query if `route` is unresolved.
    pub service: SmolStr,
    /// The address of the host. With `origin`, that of the server which has passed the lookup on.
    pub address: IpAddr,
    /// How the caller has named the service.
    pub route: UseRoute,
    /// The datacenters that it has named, as in [`ServiceUse`](tribune_core::lookup::ServiceUse).
    pub scope: SmolStr,
    /// `DNS`, `HTTP`, `xDS` or `Nacos`. Empty if another datacenter has not said which.
    pub protocol: SmolStr,
    /// The first word of the `User-Agent` of an HTTP request.
    pub program: SmolStr,
    /// The node at which the lookup has entered. Empty if that is unknown.
    pub agent: SmolStr,
    /// Whether the caller runs on the host of `agent`.
    pub is_on_agent: bool,
    /// The datacenter of `agent`, unless it is that of the record.
    pub origin: SmolStr,
}

/// A fact on which the completeness of the record depends.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecordNote {
    /// What has happened.
    pub kind: RecordNoteKind,
    /// On which node. Empty for the datacenter as a whole.
    pub node: SmolStr,
    /// The only service that it concerns, or empty.
    pub service: SmolStr,
}

/// What a [`RecordNote`] states.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RecordNoteKind {
    /// A client agent has reported all that it had.
    Reported,
    /// Some lookups were not counted at all, because an agent of version 0.1 or Consul answered them.
    Uncounted,
    /// A limit has kept a caller out of the record.
    Dropped,
    /// The same, for a name that the datacenter does not know.
    DroppedUnknown,
    /// The file of a client agent was damaged, with the lookups that it had not reported.
    AgentFileDamaged,
    /// The file of a server was damaged.
    ServerFileDamaged,
    /// A loss that a later version has added.
    #[serde(other)]
    Other,
}

/// What a row is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RowSubject {
    /// The record itself.
    Note(RecordNote),
    /// A caller.
    Caller(CallerKey),
}

/// One row of the record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerRow {
    /// What it is about.
    pub subject: RowSubject,
    /// The time of the last lookup, or of the fact.
    pub last: Timestamp,
    /// The number of blocking queries and subscriptions that were open then.
    pub open: u32,
    /// The number of lookups since the last report. It serves only for rates.
    pub count: u32,
    /// Whether a server has seen the service in the catalog.
    pub is_known: bool,
}

/// A part of an agent's record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerPage {
    /// The rows.
    pub rows: Vec<CallerRow>,
    /// The sender's time, by which the receiver corrects a wrong clock.
    pub sent_at: Timestamp,
    /// Since when the sender has counted. Present only if the receiver has now been sent all of its rows.
    pub counted_since: Option<Timestamp>,
}

/// A server's confirmation of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerReceipt {
    /// Identifies this run of the server. After a start it may lack rows, so a sender begins again.
    pub run: u64,
}
