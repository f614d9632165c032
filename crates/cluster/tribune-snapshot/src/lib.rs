//! Encoding and decoding of snapshot archives. As in Consul, an archive is a gzipped tar of three files:
//!
//! ```text
//!   meta.json    log index and term of the state, and the servers at that time
//!   state.bin    magic bytes, then the length-prefixed records of the state (MessagePack)
//!   SHA256SUMS   the checksums of the other two
//! ```
//!
//! The format of `state.bin` is specific to each implementation. [`consul`] converts Consul's, in memory. Tribune's is
//! written and read one record at a time, so its size has no limit. A reader that keeps the records refuses a state
//! that takes over a third of the memory, before it decompresses it.

mod chunk_reader;
pub mod consul;
mod read;
mod write;

use serde::{Deserialize, Serialize};

pub use chunk_reader::ArchiveChunkReader;
pub use read::{
    ArchiveContents, ArchiveInspection, RecordKindSize, check_archive_start, inspect_archive, peek_archive_meta,
    read_archive, visit_archive,
};
pub use write::write_archive;

/// The archive version, which matches Consul's.
pub const ARCHIVE_VERSION: u64 = 1;

/// Magic bytes at the start of `state.bin`; the last one is the version of the format.
const STATE_MAGIC: &[u8] = b"tribune state\x02";

/// Maximum size of one record, in bytes. The largest legitimate record, a KV entry, is far smaller.
const RECORD_BYTES_MAX: usize = 16 << 20;

/// File names within the archive.
const META_FILE: &str = "meta.json";
const STATE_FILE: &str = "state.bin";
const SUMS_FILE: &str = "SHA256SUMS";

/// An error reading or writing an archive.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ArchiveError(pub String);

/// The contents of `meta.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ArchiveMeta {
    /// The version of the archive.
    pub version: u64,
    /// `term-index-milliseconds`.
    #[serde(rename = "ID")]
    pub id: String,
    /// Index of the last log entry in the state.
    pub index: u64,
    /// The Raft term in which it was taken.
    pub term: u64,
    /// Used by older Consul versions; always null.
    pub peers: Option<String>,
    /// The servers at that time.
    pub configuration: ArchiveConfiguration,
    /// The log index of that configuration; zero when it is not known.
    pub configuration_index: u64,
    /// Size of `state.bin` in bytes.
    pub size: u64,
    /// The datacenter whose state this is, if known. Consul does not write it, so a reader takes it from the nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub datacenter: Option<String>,
    /// The IDs of the cluster that saved it: that of its Raft log, and that of its CA, which outlives a rebuild.
    /// Consul and earlier releases write none.
    #[serde(rename = "ClusterIDs", skip_serializing_if = "Vec::is_empty")]
    pub cluster_ids: Vec<String>,
}

/// The servers of a datacenter as `meta.json` lists them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ArchiveConfiguration {
    /// All servers.
    pub servers: Vec<ArchiveServer>,
}

/// One server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ArchiveServer {
    /// 0 for a voter, 1 for a non-voter.
    pub suffrage: u8,
    /// Stable server ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Address at which other servers reach it.
    pub address: String,
}

impl ArchiveMeta {
    /// Creates the metadata that is known before the state is encoded. `millis` is the current time.
    pub fn new(term: u64, index: u64, millis: u64, servers: Vec<ArchiveServer>) -> Self {
        Self {
            version: ARCHIVE_VERSION,
            id: format!("{term}-{index}-{millis}"),
            index,
            term,
            configuration: ArchiveConfiguration { servers },
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod fuzz;

#[cfg(test)]
#[path = "../../../model/tribune-core/src/fuzzer.rs"]
mod fuzzer;
