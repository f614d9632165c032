//! The log status, which records whether a server's log contains every entry that the server has acknowledged.
//!
//! The status is stored with the log. [`crate::replica`] updates it while recovering a lost log.

use serde::{Deserialize, Serialize};

use crate::codec::VoteRecord;

/// The durable status of a log. Only a server whose log is [`LogStatus::Complete`] votes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LogStatus {
    /// No entries are known to be missing.
    #[default]
    Complete,
    /// The server may have acknowledged entries or granted votes that it no longer has.
    Lost,
    /// The leader with this vote has sent its whole log, but may itself have been replaced.
    Refilled(VoteRecord),
}
