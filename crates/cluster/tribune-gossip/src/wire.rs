//! Wire messages: the requests, responses and broadcasts carried inside encrypted frames and packets.
//!
//! Every list is decoded with a length limit (see `wire/bounded.rs`), so that a decoded message cannot be many times
//! larger than its encoding.
//!
//! The encoding is positional, so a released struct or variant cannot gain a field. Add a member tag instead, or a
//! variant at the end of its enum, which older versions skip or refuse. The same holds for foca's packets: run
//! `.ci/suite upgrades` after updating it.

mod bounded;

use serde::{Deserialize, Serialize};
use tribune_core::coordinate::Coordinate;

use crate::event::{EVENTS_MAX, UserEvent};
use crate::member::{GossipPeer, MemberKey, MemberMetadata};
use crate::version::GossipVersion;

/// Maximum number of members in a push-pull and in a pool.
pub(crate) const MEMBERS_MAX: usize = 16_384;

/// Maximum number of members whose metadata is sent or requested at once; the rest take further requests. Even with the
/// largest tags, they fit in one request along with all events.
pub(crate) const METADATA_BATCH_MAX: usize = 256;

pub(crate) use bounded::at_most;

/// A request to another member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum GossipRequest {
    /// Push-pull: sends the full local state and requests the peer's.
    Sync(Box<PushPullRequest>),
    /// Probes the member. If a suspected incarnation is given, the member refutes it.
    Ping { target: MemberKey, suspected: Option<u16> },
    /// Pushes metadata and events that the peer lacks.
    Push {
        #[serde(deserialize_with = "at_most::<_, _, METADATA_BATCH_MAX>")]
        metadata: Vec<MemberMetadata>,
        #[serde(deserialize_with = "at_most::<_, _, EVENTS_MAX>")]
        events: Vec<UserEvent>,
    },
    /// Requests the metadata of these members.
    Fetch {
        #[serde(deserialize_with = "at_most::<_, _, METADATA_BATCH_MAX>")]
        keys: Vec<MemberKey>,
    },
    /// Requests a challenge for a keyring operation.
    Challenge,
    /// An operation on the keyring. With TLS it is omitted, and the member fetches it from the server.
    Keyring { challenge: u128, operation: Option<GossipKeyringOperation> },
    /// Asks the member to compare its registrations with the catalog.
    SyncCatalog,
    /// Asks the member to fetch the keyring with this fingerprint from a server, and to respond once it has it.
    AnnounceKeyring { fingerprint: String },
}

/// The response to a request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum GossipResponse {
    /// The responder's state, where it differs from the request.
    Sync(Box<PushPullResponse>),
    /// The ack to a probe.
    Pong { peer: GossipPeer },
    /// The requested metadata.
    Metadata {
        #[serde(deserialize_with = "at_most::<_, _, METADATA_BATCH_MAX>")]
        metadata: Vec<MemberMetadata>,
    },
    /// The metadata and events, or the request for a sync, were received.
    Noted,
    /// A challenge for one keyring operation.
    Challenge(u128),
    /// The keyring after the operation. Empty with TLS.
    Keyring(Result<KeyringState, String>),
    /// The request was rejected for this reason.
    Refused(String),
}

/// The reason for a push-pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PushPullPurpose {
    Join,
    Periodic,
    Reconnect,
}

/// The state of the node that initiates a push-pull.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PushPullRequest {
    pub(crate) purpose: PushPullPurpose,
    pub(crate) from: GossipPeer,
    pub(crate) metadata: MemberMetadata,
    /// All known members except the sender.
    #[serde(deserialize_with = "at_most::<_, _, MEMBERS_MAX>")]
    pub(crate) records: Vec<PeerRecord>,
    pub(crate) lamport: u64,
    /// Keys of the known events.
    #[serde(deserialize_with = "at_most::<_, _, EVENTS_MAX>")]
    pub(crate) events: Vec<u64>,
}

/// The responder's state, where it differs from the request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PushPullResponse {
    pub(crate) from: GossipPeer,
    pub(crate) metadata: MemberMetadata,
    /// The members whose records differ from those in the request.
    #[serde(deserialize_with = "at_most::<_, _, MEMBERS_MAX>")]
    pub(crate) records: Vec<PeerRecord>,
    /// Metadata that was older in the request.
    #[serde(deserialize_with = "at_most::<_, _, MEMBERS_MAX>")]
    pub(crate) newer_metadata: Vec<MemberMetadata>,
    /// Members whose metadata was newer in the request.
    #[serde(deserialize_with = "at_most::<_, _, METADATA_BATCH_MAX>")]
    pub(crate) wanted: Vec<MemberKey>,
    pub(crate) lamport: u64,
    /// Events that the request did not have.
    #[serde(deserialize_with = "at_most::<_, _, EVENTS_MAX>")]
    pub(crate) events: Vec<UserEvent>,
    /// Keys of events that only the request had.
    #[serde(deserialize_with = "at_most::<_, _, EVENTS_MAX>")]
    pub(crate) events_wanted: Vec<u64>,
    /// The keyring, if the request was encrypted with a key that is no longer the primary. Empty if it must be fetched
    /// from a server.
    pub(crate) keyring: Option<Vec<String>>,
}

/// One node's record of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerRecord {
    pub(crate) peer: GossipPeer,
    pub(crate) incarnation: u16,
    pub(crate) state: PeerState,
    /// Version of its metadata; 0 when it is not known.
    pub(crate) version: GossipVersion,
    /// Seconds since it failed or left.
    pub(crate) seconds: u32,
}

/// The state of a member in a push-pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PeerState {
    Alive,
    Suspect,
    Failed,
    Left,
}

impl PeerState {
    pub(crate) fn is_gone(self) -> bool {
        matches!(self, Self::Failed | Self::Left)
    }
}

/// An operation on a keyring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum GossipKeyringOperation {
    List,
    Install(String),
    Use(String),
    Remove(String),
}

/// The keys of a keyring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyringState {
    /// The primary key first.
    pub(crate) keys: Vec<String>,
}

/// A gossip broadcast other than a membership update.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum GossipBroadcast {
    /// A member's metadata.
    Metadata(MemberMetadata),
    /// The version of a member's newest metadata, which is too large for a packet.
    Newer { key: MemberKey, version: GossipVersion },
    /// A user event.
    Event(UserEvent),
    /// A failed member was forced to leave.
    ForceLeave { peer: GossipPeer, prune: bool },
    /// The sender's network coordinate. Sent only with acks, and never passed on.
    Coordinate(Coordinate),
}

/// Encodes a message. Encoding cannot fail for these types, and all receivers reject the empty fallback.
pub(crate) fn encode_message<T: Serialize>(message: &T) -> Vec<u8> {
    postcard::to_stdvec(message).unwrap_or_default()
}

/// Decodes a message, rejecting trailing bytes.
pub(crate) fn decode_message<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((message, [])) => Some(message),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tribune_core::DatacenterName;

    use super::*;

    #[test]
    fn metadata_encoding_is_stable() {
        let tags = BTreeMap::from([("role".to_owned(), "consul".to_owned()), ("vsn".to_owned(), "2".to_owned())]);
        let plain = encode_message(&("a", "1", "dc1", &tags, true, 1_800_000_000_000_u64));
        let metadata = MemberMetadata {
            name: "a".into(),
            id: "1".into(),
            datacenter: DatacenterName::new("dc1").unwrap(),
            tags: tags.into(),
            leaving: true,
            version: GossipVersion::new(1_800_000_000_000),
        };
        assert_eq!(encode_message(&metadata), plain);
        assert_eq!(decode_message(&plain), Some(metadata));
    }

    #[test]
    fn truncated_or_padded_message_is_rejected() {
        let bytes = encode_message(&GossipRequest::Challenge);
        assert_eq!(decode_message::<GossipRequest>(&bytes), Some(GossipRequest::Challenge));
        assert_eq!(decode_message::<GossipRequest>(&[bytes.as_slice(), &[0]].concat()), None);
        assert_eq!(decode_message::<GossipRequest>(&bytes[..bytes.len() - 1]), None);
        let ping = encode_message(&GossipRequest::Ping { target: MemberKey::of("a", "1"), suspected: Some(3) });
        for length in 0..ping.len() {
            assert_eq!(decode_message::<GossipRequest>(&ping[..length]), None);
        }
    }
}
