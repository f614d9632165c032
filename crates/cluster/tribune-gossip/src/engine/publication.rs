//! Publishes the members for the pool handles to read.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use super::GossipEngine;
use crate::member::MemberKey;

/// Minimum time for which changes are coalesced, so that a burst of joins does not wake the watchers once per member.
const PUBLISH_PAUSE_MIN: Duration = Duration::from_millis(10);

/// The pause grows with the pool, to 250 ms at 5,000 members. Listing the suspects and most of the watchers' work take
/// time in proportion to the members, so their share of a core stays the same.
const PUBLISH_PAUSE_PER_MEMBER: Duration = Duration::from_micros(50);

impl GossipEngine {
    /// Schedules the publication of a member whose entry in the member list has not changed.
    pub(super) fn mark_changed(&mut self, key: MemberKey) {
        self.member_list.mark_changed(key);
        self.dirty = true;
    }

    /// Returns the earliest time at which changes are published.
    pub(super) fn next_publication(&self) -> Instant {
        let pause = PUBLISH_PAUSE_PER_MEMBER * self.member_list.active_count() as u32;
        self.published + pause.max(PUBLISH_PAUSE_MIN)
    }

    /// Publishes the current member list and wakes watchers.
    pub(super) fn publish_members(&mut self, now: Instant) {
        self.published = now;
        self.dirty = false;
        self.store_visible_members();
        self.publish_suspicions();
        self.shared.changes.send_modify(|count| *count += 1);
        for conflict in self.view.conflicts.values() {
            if let Some(more) = self.conflict_throttle.admit((), now) {
                let name = &conflict.shown.name;
                let shown = conflict.shown.address;
                let hidden = conflict.hidden.address;
                warn!(%name, %shown, %hidden, more, "Node name conflicts: two live agents have this name; change node_name on one of them");
            }
        }

        if let Some(foreign) = self.view.other_clusters.values().next()
            && let Some(more) = self.other_cluster_throttle.admit((), now)
        {
            let name = &foreign.name;
            let address = foreign.address;
            let count = self.view.other_clusters.len();
            warn!(%name, %address, count, more, "ignoring a server of another cluster in this pool: an agent has joined both clusters; correct its \
                 retry_join, or stop the server");
        }
    }

    /// Stores the list for the handles to read, without waking watchers, so that round-trip updates alone cause no
    /// wakeups.
    pub(super) fn store_visible_members(&mut self) {
        self.view.update(&mut self.member_list, &self.broadcasts.lock());
        self.shared.members.store(Arc::new(self.view.snapshot.clone()));
    }
}
