//! The messages of a link: a long poll for changes to the peer's directory and to what the peer can reach.

use serde::{Deserialize, Serialize};
use tribune_core::federation::{ClusterId, DatacenterEntry, NameConflict, Restrictions};
use tribune_core::{DatacenterName, Index};

use super::digest::DirectoryDigest;

/// A request for the changes after `cursor`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LinkRequest {
    /// The caller's cluster.
    pub(super) cluster: ClusterId,
    /// The caller's own entry. Omitted while an established link waits for changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) own: Option<DatacenterEntry>,
    /// `None`, or the cursor of another process, requests everything.
    pub(super) cursor: Option<LinkCursor>,
    /// The digest of the caller's directory. Omitted while an established link waits for changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) digest: Option<DirectoryDigest>,
    pub(super) wait_ms: u64,
}

/// A position in the changes of one server process: a random number that identifies the process, and a sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LinkCursor(pub(super) u64, pub(super) u64);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum LinkResponse {
    Update(Box<LinkUpdate>),
    Rejected(Box<LinkRejection>),
    /// The caller must repeat the request with its own entry.
    UnknownCaller,
    /// The datacenter has gone back to Consul. Sent as the status 410, with this reason as the body.
    Withdrawn(String),
}

/// The changes after a cursor. Fields with their default value are omitted, which keeps a heartbeat small.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LinkUpdate {
    pub(super) cursor: Option<LinkCursor>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_leaderless: bool,
    /// For how long the responder held the call, in milliseconds, and the index of the last change that its feed
    /// reports. `None` without a leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) feed: Option<(u64, Index)>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) entries: Vec<DatacenterEntry>,
    /// The responder's direct links. `None` means that it has none to that datacenter.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) reports: Vec<(DatacenterName, Option<LinkReport>)>,
    /// Whether the responder needs a reverse tunnel to reach the caller. `None` if it does not know yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) needs_tunnel: Option<bool>,
    /// All restrictions, if any has changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) restrictions: Option<Restrictions>,
    /// Servers from before the caller's last rebuild that the responder rejects. The caller cannot see them itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) former_servers: Option<NameConflict>,
    /// Accompanies the entries and restrictions of a responder that regards itself as the primary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) primary: Option<PrimaryLineage>,
}

/// Tells the decisions of a primary from those of an earlier cluster with its name.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PrimaryLineage {
    /// The ID of its Raft cluster.
    pub(super) log: ClusterId,
    pub(super) acl_origin: Option<ClusterId>,
}

impl LinkUpdate {
    /// Returns the entry with which the sender identifies itself. One without a cluster ID would pass for any owner.
    pub(super) fn claim_of(&self, sender: &DatacenterName) -> Option<&DatacenterEntry> {
        self.entries.iter().find(|entry| entry.name == *sender && entry.cluster.is_some() && entry.is_within_limits())
    }

    /// Returns the sequence number of a cursor, if it belongs to the process that sent this update.
    pub(super) fn position_of(&self, cursor: Option<LinkCursor>) -> Option<u64> {
        cursor.zip(self.cursor).filter(|(cursor, own)| cursor.0 == own.0).map(|(cursor, _)| cursor.1)
    }
}

/// A working direct link of a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LinkReport {
    pub(super) cluster: Option<ClusterId>,
    pub(super) round_trip: Option<std::time::Duration>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LinkRejection {
    pub(super) reason: String,
    pub(super) conflict: Option<NameConflict>,
    /// The responder's servers. A rejected caller contacts them all, so that each can report the problem.
    pub(super) servers: Vec<std::net::SocketAddr>,
}
