//! Consul's stored formats: the `state.bin` of its archives, and the registrations in an agent's data directory.
//!
//! `state.bin` is a MessagePack header followed by records, each a type byte and one MessagePack object. It has no
//! lengths, checksums or end marker. Unknown record types and fields are ignored, and a missing field is zero. The
//! layout is that of Consul 1.16.4 and 1.21.4.
//!
//! ```text
//!   state.bin ── stream ── msgpack ── value ──▶ import ──▶ SnapshotRecord      acl, catalog, keys and queries
//!   state.bin ◀─────────── msgpack ── value ◀── export ◀── State               convert in both directions
//! ```

mod msgpack;
mod stream;
mod value;

mod acl;
mod catalog;
mod keys;
mod mesh;
mod settings;

mod export;
mod import;
mod omissions;
mod patch;
mod refresh;

mod agent_files;

pub use agent_files::{
    ConsulAgentFile, SavedCheck, SavedService, SavedTtlResult, check_definition, check_from_json, instance_from_json,
    service_definition,
};
pub use export::{ConsulExport, ForeignRecords, export_archive};
pub(super) use import::ConsulImport;
pub use import::{ConsulAclLists, ConsulOrigin, ConvertedAcls, state_from_instances, state_from_node};
pub use patch::{ConsulPatch, KeyPatch};
pub use refresh::{ConsulRefresh, RefreshAction, RefreshRequest, RefreshSubject};

/// The first bytes of a Consul state: a map whose only key is `LastIndex`.
pub(super) const STATE_PREFIX: &[u8] = b"\x81\xa9LastIndex";

/// The record types that have an equivalent in Tribune.
mod record_type {
    pub(super) const REGISTRATION: u8 = 0;
    pub(super) const KEY: u8 = 2;
    pub(super) const SESSION: u8 = 3;
    pub(super) const TOMBSTONE: u8 = 5;
    pub(super) const COORDINATES: u8 = 6;
    pub(super) const QUERY: u8 = 7;
    pub(super) const AUTOPILOT: u8 = 9;
    pub(super) const LEGACY_BOOTSTRAP: u8 = 11;
    pub(super) const INDEX: u8 = 16;
    pub(super) const TOKEN: u8 = 17;
    pub(super) const POLICY: u8 = 19;
    pub(super) const ROLE: u8 = 23;
    pub(super) const BINDING_RULE: u8 = 25;
    pub(super) const AUTH_METHOD: u8 = 27;
}

/// The name of the index record that marks ACLs as bootstrapped.
const BOOTSTRAP_INDEX: &str = "acl-token-bootstrap";

/// The reason a record is not converted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum RecordError {
    /// Consul cannot have written this, or the archive cannot be imported at all.
    #[error("{0}")]
    Fatal(String),
    /// Tribune lacks the feature.
    #[error("{0}")]
    Unsupported(&'static str),
    /// Tribune has the feature, but does not accept this value.
    #[error("{0}")]
    Rejected(String),
}

impl RecordError {
    fn rejected(reason: impl std::fmt::Display) -> Self {
        Self::Rejected(reason.to_string())
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod fuzz;
