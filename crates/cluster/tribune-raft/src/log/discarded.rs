//! The log ids of the commands that the last truncation removed.
//!
//! openraft notifies a proposer that its entry was discarded, but omits the entry's log id. The proposer needs that id
//! to determine later whether another leader committed the entry after all.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use openraft::EntryPayload;
use tribune_core::Command;

use crate::types::{Entry, LogId, LogProposal};

/// A command is identified by its allocation, which the proposer shares with the log. The weak reference keeps the
/// address from being reused. The size is bounded by the part of the log that is held in memory.
#[derive(Debug, Default)]
pub(super) struct DiscardedCommands(HashMap<usize, (Weak<Command>, LogId)>);

impl DiscardedCommands {
    pub(super) fn of<'a>(entries: impl Iterator<Item = &'a Entry>) -> Self {
        let commands = entries.filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(LogProposal::Command(command, _)) => {
                Some((Arc::as_ptr(command).addr(), (Arc::downgrade(command), entry.log_id)))
            }
            _ => None,
        });
        Self(commands.collect())
    }

    /// Returns the log id of a command once, because the same command may be proposed again.
    pub(super) fn take(&mut self, command: &Arc<Command>) -> Option<LogId> {
        self.0.remove(&Arc::as_ptr(command).addr()).map(|(_, log_id)| log_id)
    }
}
