//! The encoding of entries, votes and snapshot records: a version byte, a checksum, then our own types as MessagePack
//! with named fields. Only high-volume types omit the field names: see [`positional`].
//!
//! Adding fields is forward and backward compatible: unknown fields are skipped and missing fields take their default.
//! An unknown version byte or command type is an error, because skipping it would let servers diverge.

mod positional;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::sync::Arc;

use openraft::EntryPayload;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use tribune_core::Command;

use crate::restore::RestoreStep;
use crate::types::{Entry, LogId, LogProposal, Membership, ProposalAuthor, ServerNode, StoredMembership, Vote, log_id};

pub(crate) use positional::Positional;

/// The current format version.
const VERSION: u8 = 2;

/// Version byte and checksum.
const HEADER_BYTES: usize = 5;

/// Initial buffer capacity, large enough to encode most records without reallocating.
const USUAL_BYTES: usize = 512;

/// An encoding or decoding error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CodecError {
    #[error("record is truncated after {0} bytes")]
    Truncated(usize),
    #[error("unsupported format {0}, this version supports format {VERSION}")]
    Version(u8),
    #[error("checksum mismatch")]
    Checksum,
    #[error("record is intact but cannot be decoded: {0}")]
    Content(String),
    #[error("failed to encode record: {0}")]
    Encode(String),
    #[error("record exceeds {0} bytes")]
    TooLong(usize),
}

impl CodecError {
    /// Whether the bytes are undamaged, but were written by a newer version.
    pub(crate) fn is_newer(&self) -> bool {
        matches!(self, Self::Version(_) | Self::Content(_))
    }
}

impl From<rmp_serde::decode::Error> for CodecError {
    fn from(error: rmp_serde::decode::Error) -> Self {
        Self::Content(error.to_string())
    }
}

/// Encodes a value, prefixed with the version byte and checksum.
pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    encode_within(value, usize::MAX)
}

/// Encodes a value of at most `bytes_max` bytes. Stops at the limit, so an oversized value costs no extra work.
pub(crate) fn encode_within<T: Serialize>(value: &T, bytes_max: usize) -> Result<Vec<u8>, CodecError> {
    let mut header = Vec::with_capacity(USUAL_BYTES);
    header.resize(HEADER_BYTES, 0);
    let mut bytes = write_within(header, value, bytes_max)?;
    bytes[0] = VERSION;
    let checksum = checksum(&bytes);
    bytes[1..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
    Ok(bytes)
}

/// Returns the encoded length of a value without storing the bytes. Fails if it exceeds `bytes_max`.
pub(crate) fn length_within<T: Serialize>(value: &T, bytes_max: usize) -> Result<usize, CodecError> {
    write_within(ByteCounter(0), value, bytes_max).map(|ByteCounter(length)| HEADER_BYTES + length)
}

/// Counts bytes.
struct ByteCounter(usize);

impl Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0 += bytes.len();
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_within<T: Serialize, W: Write>(inner: W, value: &T, bytes_max: usize) -> Result<W, CodecError> {
    let mut out = BoundedWriter { inner, left: bytes_max.saturating_sub(HEADER_BYTES), is_full: false };
    match rmp_serde::encode::write_named(&mut out, value) {
        Ok(()) => Ok(out.inner),
        Err(_) if out.is_full => Err(CodecError::TooLong(bytes_max)),
        Err(error) => Err(CodecError::Encode(error.to_string())),
    }
}

/// Accepts a limited number of bytes.
struct BoundedWriter<W> {
    inner: W,
    left: usize,
    is_full: bool,
}

impl<W: Write> Write for BoundedWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    /// Overridden to skip the default loop, because it is called for every marker and string.
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(left) = self.left.checked_sub(bytes.len()) else {
            self.is_full = true;
            return Err(io::ErrorKind::WriteZero.into());
        };
        self.left = left;
        self.inner.write_all(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Checks version and checksum, and decodes the value.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    Ok(rmp_serde::from_slice(verify(bytes)?)?)
}

/// Checks version and checksum, and returns the payload.
pub(crate) fn verify(bytes: &[u8]) -> Result<&[u8], CodecError> {
    let Some((header, content)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return Err(CodecError::Truncated(bytes.len()));
    };
    let [version, stored @ ..] = *header;
    if u32::from_le_bytes(stored) != checksum(bytes) {
        return Err(CodecError::Checksum);
    }
    if version != VERSION {
        return Err(CodecError::Version(version));
    }
    Ok(content)
}

/// Covers the version byte and the content.
fn checksum(bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..1]);
    hasher.update(&bytes[HEADER_BYTES..]);
    hasher.finalize()
}

/// The storage and wire format of a log entry.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EntryRecord {
    term: u64,
    index: u64,
    payload: PayloadRecord,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    author: ProposalAuthor,
}

#[derive(Debug, Serialize, Deserialize)]
enum PayloadRecord {
    Blank,
    Command(#[serde(serialize_with = "write_command")] Arc<Command>),
    Members(MembershipRecord),
    Restore(Arc<RestoreStep>),
}

fn write_command<S: Serializer>(command: &Command, out: S) -> Result<S::Ok, S::Error> {
    Positional(command).serialize(out)
}

impl From<&Entry> for EntryRecord {
    fn from(entry: &Entry) -> Self {
        let payload = match &entry.payload {
            EntryPayload::Blank => PayloadRecord::Blank,
            EntryPayload::Normal(LogProposal::Command(command, _)) => PayloadRecord::Command(command.clone()),
            EntryPayload::Normal(LogProposal::Restore(step, _)) => PayloadRecord::Restore(step.clone()),
            EntryPayload::Membership(membership) => PayloadRecord::Members(membership.into()),
        };
        let LogIdRecord { term, index } = (&entry.log_id).into();
        let author = if let EntryPayload::Normal(proposal) = &entry.payload { proposal.author().clone() } else { None };
        Self { term, index, payload, author }
    }
}

impl EntryRecord {
    pub(crate) fn into_entry(self) -> Result<Entry, CodecError> {
        let payload = match self.payload {
            PayloadRecord::Blank => EntryPayload::Blank,
            PayloadRecord::Command(command) => EntryPayload::Normal(LogProposal::Command(command, self.author)),
            PayloadRecord::Members(members) => EntryPayload::Membership(members.try_into()?),
            PayloadRecord::Restore(step) => EntryPayload::Normal(LogProposal::Restore(step, self.author)),
        };
        Ok(Entry { log_id: log_id(self.term, self.index), payload })
    }
}

/// The membership of the Raft cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MembershipRecord {
    /// Sets of voters; two while the membership changes.
    voters: Vec<BTreeSet<u64>>,
    servers: BTreeMap<u64, ServerNode>,
}

impl From<&Membership> for MembershipRecord {
    fn from(membership: &Membership) -> Self {
        Self {
            voters: membership.get_joint_config().clone(),
            servers: membership.nodes().map(|(id, server)| (*id, server.clone())).collect(),
        }
    }
}

impl TryFrom<MembershipRecord> for Membership {
    type Error = CodecError;

    fn try_from(record: MembershipRecord) -> Result<Self, CodecError> {
        Membership::new(record.voters, record.servers).map_err(|error| CodecError::Content(error.to_string()))
    }
}

/// A position in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogIdRecord {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

impl From<&LogId> for LogIdRecord {
    fn from(id: &LogId) -> Self {
        Self { term: id.committed_leader_id().term, index: id.index }
    }
}

impl From<LogIdRecord> for LogId {
    fn from(record: LogIdRecord) -> Self {
        log_id(record.term, record.index)
    }
}

/// A membership and the entry that set it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StoredMembershipRecord {
    position: Option<LogIdRecord>,
    members: MembershipRecord,
}

impl From<&StoredMembership> for StoredMembershipRecord {
    fn from(stored: &StoredMembership) -> Self {
        Self { position: stored.log_id().as_ref().map(Into::into), members: stored.membership().into() }
    }
}

impl TryFrom<StoredMembershipRecord> for StoredMembership {
    type Error = CodecError;

    fn try_from(record: StoredMembershipRecord) -> Result<Self, CodecError> {
        Ok(StoredMembership::new(record.position.map(Into::into), record.members.try_into()?))
    }
}

/// The storage and wire format of a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VoteRecord {
    pub(crate) term: u64,
    pub(crate) server: u64,
    pub(crate) committed: bool,
}

impl From<&Vote> for VoteRecord {
    fn from(vote: &Vote) -> Self {
        let leader = vote.leader_id();
        Self { term: leader.term, server: leader.voted_for, committed: vote.is_committed() }
    }
}

impl From<VoteRecord> for Vote {
    fn from(record: VoteRecord) -> Self {
        if record.committed {
            Vote::new_committed(record.term, record.server)
        } else {
            Vote::new(record.term, record.server)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        name: String,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        name: String,
        #[serde(default)]
        port: u16,
    }

    #[test]
    fn fields_may_be_added_in_both_directions() {
        let new = encode(&New { name: "web".into(), port: 80 }).unwrap();
        assert_eq!(decode::<Old>(&new), Ok(Old { name: "web".into() }));
        let old = encode(&Old { name: "web".into() }).unwrap();
        assert_eq!(decode::<New>(&old), Ok(New { name: "web".into(), port: 0 }));
    }

    #[test]
    fn oversized_value_returns_too_long() {
        let value = Old { name: "x".repeat(1000) };
        let length = encode(&value).unwrap().len();
        assert_eq!(encode_within(&value, length), encode(&value));
        assert_eq!(encode_within(&value, length - 1), Err(CodecError::TooLong(length - 1)));
        assert_eq!(length_within(&value, length), Ok(length));
        assert_eq!(length_within(&value, length - 1), Err(CodecError::TooLong(length - 1)));
        assert_eq!(length_within(&value, 3), Err(CodecError::TooLong(3)));
    }

    #[test]
    fn decode_distinguishes_unknown_version_from_corruption() {
        let mut bytes = encode(&Old { name: "web".into() }).unwrap();
        bytes[0] = 9;
        assert_eq!(decode::<Old>(&bytes), Err(CodecError::Checksum));
        let checksum = checksum(&bytes);
        bytes[1..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(decode::<Old>(&bytes), Err(CodecError::Version(9)));
        assert_eq!(decode::<Old>(&bytes[..3]), Err(CodecError::Truncated(3)));
    }

    #[test]
    fn decode_error_names_unsupported_command() {
        #[derive(Serialize)]
        enum Later {
            Vanish { everything: bool },
            RaiseFeatureLevel(u32),
        }

        #[derive(Serialize)]
        enum LaterPayload {
            Command(Later),
        }

        #[derive(Serialize)]
        struct LaterEntry {
            term: u64,
            index: u64,
            payload: LaterPayload,
        }

        let refused = |command| {
            let entry = LaterEntry { term: 1, index: 7, payload: LaterPayload::Command(command) };
            let error = decode::<EntryRecord>(&encode(&entry).unwrap()).unwrap_err();
            assert!(error.is_newer(), "{error}");
            error.to_string()
        };

        let unknown = refused(Later::Vanish { everything: true });
        assert!(unknown.contains("Vanish"), "{unknown}");
        let level = refused(Later::RaiseFeatureLevel(999));
        let current = tribune_core::FeatureLevel::CURRENT;
        let expected = format!("feature level 999 is in use, but this version supports only up to level {current}");
        assert!(level.contains(&expected), "{level}");
    }

    #[test]
    fn checksum_detects_every_bit_flip() {
        let record = VoteRecord::from(&Vote::new_committed(3, 9));
        let vote = encode(&record).unwrap();
        assert_eq!(decode(&vote), Ok(record));
        for bit in 0..vote.len() * 8 {
            let mut damaged = vote.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode::<VoteRecord>(&damaged), Err(CodecError::Checksum), "bit {bit}");
        }
    }
}
