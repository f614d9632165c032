//! Lets replicated prefixes follow their sources again after `undo` and another `run`, on either side.
//!
//! `run` restores a state, and a copy freezes if its source was restored, because the source may have lost keys. It has
//! not if Consul was in charge there. The leader of the copy therefore watches the source's marker, and records in the
//! copy's position that the keys may be replaced. If it misses that time, the copy freezes, which `status` reports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use tokio::time::sleep;
use tracing::debug;
use tribune_api::takeover::FindingSeverity::Warning;
use tribune_api::takeover::{TakeoverFinding, TakeoverRisk};
use tribune_core::kv_replication::{KvCopy, KvCopyPosition, KvReplicationChange};
use tribune_core::state::SnapshotRecord;
use tribune_core::{Authority, Command, DatacenterName, KvEntry, KvKey, State};
use tribune_raft::LeaderTerm;

use super::TakeoverCoordinator;
use super::findings::about;
use crate::marker::TakeoverMarker;

/// Interval between looks at the markers of the sources.
const SOURCE_INTERVAL: Duration = Duration::from_millis(500);

impl TakeoverCoordinator {
    /// Repeats [`Self::note_sources_on_consul`]. Never returns.
    pub(super) async fn watch_key_sources(&self, term: &LeaderTerm) {
        loop {
            self.note_sources_on_consul(term).await;
            sleep(SOURCE_INTERVAL).await;
        }
    }

    /// Lets each copy take the keys that its source will have, if Consul is in charge there now.
    pub(super) async fn note_sources_on_consul(&self, term: &LeaderTerm) {
        let Some(config) = &self.config else { return };
        if self.replica.takeover().is_finished {
            return;
        }
        let undecided = || -> Vec<KvCopy> {
            self.replica.state().kv_copies().filter(|copy| !is_decision(&copy.position)).cloned().collect()
        };
        let sources: BTreeSet<DatacenterName> = undecided().into_iter().map(|copy| copy.subscription.source).collect();
        let note = async |source: DatacenterName| {
            if config.consul.read_marker_of(source.as_str()).await != Ok(TakeoverMarker::Absent) {
                return;
            }
            for copy in undecided().iter().filter(|copy| copy.subscription.source == source) {
                debug!(prefix = %copy.subscription.prefix, %source, "the copy will take the keys that Consul has there");
                move_copy(term, copy, KvCopyPosition::REPLACEABLE).await;
            }
        };
        join_all(sources.into_iter().map(note)).await;
    }

    /// Repeats the decisions about the copies of `replaced`, because its restore has erased their positions.
    pub(super) async fn repeat_copy_decisions(&self, term: &LeaderTerm, replaced: &State) {
        for old in replaced.kv_copies().filter(|copy| is_decision(&copy.position)) {
            let restored = self.replica.state().kv_copy(&old.subscription.prefix).cloned();
            if let Some(copy) = restored {
                move_copy(term, &copy, old.position.clone()).await;
            }
        }
    }
}

/// Warns of the keys in replicated prefixes that differ between `own`, which `undo` has exported, and Consul's records.
pub(super) fn of_written_copies(own: &State, in_consul: &[SnapshotRecord]) -> Option<TakeoverFinding> {
    let everything = Authority::unrestricted();
    let mut changed = Vec::new();
    for prefix in own.kv_copies().map(|copy| copy.subscription.prefix.as_str()) {
        let exported = own.view(&everything).keys_under(prefix).map(|stored| (&stored.value.key, &stored.value));
        let mut exported: BTreeMap<&KvKey, &KvEntry> = exported.collect();
        for record in in_consul {
            let SnapshotRecord::Kv(stored) = record else { continue };
            let entry = &stored.value;
            let is_same = |old: &KvEntry| old.value == entry.value && old.flags == entry.flags;
            if !entry.key.as_str().starts_with(prefix) {
                continue;
            }
            let is_unchanged = exported.remove(&entry.key).is_some_and(is_same);
            if entry.session.is_some() {
                changed.push(format!("{} (locked)", entry.key));
            } else if !is_unchanged {
                changed.push(entry.key.to_string());
            }
        }
        changed.extend(exported.keys().map(|key| format!("{key} (deleted)")));
    }
    about(
        Warning(TakeoverRisk::RejectedRecords),
        "Keys of replicated prefixes that were changed in Consul",
        &changed,
        "They would lose their locks, and get the values of their source. Write those that you need there first.",
    )
}

/// Returns whether a position records a decision about the keys instead of a place in the source's history.
fn is_decision(position: &KvCopyPosition) -> bool {
    [KvCopyPosition::REPLACEABLE, KvCopyPosition::DIVERGED].contains(position)
}

/// After a failure, the copy freezes if its keys differ from those of a restored source.
async fn move_copy(term: &LeaderTerm, copy: &KvCopy, position: KvCopyPosition) {
    let prefix = copy.subscription.prefix.clone();
    let page = copy.page_moving_to(position);
    let change = KvReplicationChange::Copy { prefix, revision: copy.revision, page, at: SystemTime::now().into() };
    let outcome = term.propose(Command::KvReplication(Box::new(change))).await;
    debug!(prefix = %copy.subscription.prefix, ?outcome, "proposed the position of a copy");
}
