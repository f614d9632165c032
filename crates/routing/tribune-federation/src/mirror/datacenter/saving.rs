//! Tracks what the saved copy of a mirror lacks. The format and the writes are in [`store`](crate::mirror::store).

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use tribune_core::{Index, Topic};

use super::reads::ReaderDemand;
use super::{DatacenterMirror, MirrorLimits};
use crate::mirror::catalog_copy::{CatalogCopy, ListedService, ServiceListUpdate};
use crate::mirror::slice::CachedSlice;

/// What the saved copy of a datacenter lacks.
#[derive(Debug, Default)]
pub(super) struct SaveProgress {
    /// The last activity in the copy. `None` if more than that has changed since.
    activity: Option<Instant>,
    /// The topics whose summary or slice has changed.
    topics: BTreeSet<Topic>,
    /// The bytes that may still be appended. With zero, the copy is replaced.
    room: usize,
    has_failed: bool,
}

/// When a mirror was last confirmed and used, and for how long its source has been silent.
#[derive(Clone, Copy)]
pub(in crate::mirror) struct MirrorTimes {
    pub(in crate::mirror) confirmed_at: Instant,
    pub(in crate::mirror) last_use: Instant,
    pub(in crate::mirror) silence: Duration,
}

/// The content of the next frame. With a full list, it replaces the saved copy.
pub(in crate::mirror) struct UnsavedChanges {
    pub(in crate::mirror) times: MirrorTimes,
    pub(in crate::mirror) is_followed_whole: bool,
    pub(in crate::mirror) list: ServiceListUpdate,
    pub(in crate::mirror) slices: Vec<(Topic, CachedSlice)>,
}

impl SaveProgress {
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Notes a change of a topic, or with `None` of anything else.
    pub(super) fn note_change(&mut self, topic: Option<&Topic>) {
        self.activity = None;
        if self.room > 0 {
            self.topics.extend(topic.cloned());
        }
    }

    pub(super) fn note_write(&mut self, is_first: bool, bytes: Option<usize>) {
        self.has_failed = bytes.is_none();
        match bytes {
            Some(bytes) if is_first => self.room = self.room.min(bytes),
            Some(bytes) => self.room = self.room.saturating_sub(bytes),
            None => self.start_over(),
        }
    }

    /// Makes the next save replace the copy.
    pub(super) fn start_over(&mut self) {
        *self = Self { has_failed: self.has_failed, ..Self::default() };
    }
}

impl DatacenterMirror {
    /// Creates a mirror from its saved copy. The next save replaces that, so nothing is appended to a torn frame.
    pub(in crate::mirror) fn restored(
        limits: MirrorLimits,
        copy: CatalogCopy,
        times: MirrorTimes,
        is_followed_whole: bool,
        now: Instant,
    ) -> Self {
        let MirrorTimes { confirmed_at, last_use, silence } = times;
        let demand = ReaderDemand::restored(is_followed_whole && !limits.caches_only_used, last_use, now);
        let saved = SaveProgress { activity: Some(confirmed_at.max(last_use)), ..SaveProgress::default() };
        let mut mirror = Self { copy, confirmed_at, demand, saved, ..Self::new(limits, 0, now) };
        mirror.inherit_silence(silence, now);
        mirror.announced = mirror.freshness(now);
        mirror
    }

    /// Returns what the saved copy lacks, and counts it as saved. Its times alone may be behind by `lag_max`.
    pub(in crate::mirror) fn take_unsaved(&mut self, lag_max: Duration, now: Instant) -> Option<UnsavedChanges> {
        let silence = self.contact(now).silence;
        let times = MirrorTimes { confirmed_at: self.confirmed_at, last_use: self.last_use(), silence };
        let activity = times.confirmed_at.max(times.last_use);
        // The last save before a stop keeps the silence, which grows without any activity.
        let has_new_silence = lag_max.is_zero() && !silence.is_zero();
        if !has_new_silence && self.saved.activity.is_some_and(|saved| activity - saved <= lag_max) {
            return None;
        }
        let header = self.copy.header()?.clone();

        let is_full = self.saved.room == 0;
        let mut topics = std::mem::take(&mut self.saved.topics);
        if is_full {
            topics.extend(self.copy.entries().keys().cloned().map(Topic::Service).chain([Topic::Nodes]));
            // The size of the frame lowers this.
            self.saved.room = usize::MAX;
        } else if let Some(saved) = self.saved.activity {
            let used = self.copy.slices().filter(|(_, slice)| slice.usage.last_use > Some(saved));
            topics.extend(used.map(|(topic, _)| topic.clone()));
        }
        self.saved.activity = Some(activity);

        let mut list = ServiceListUpdate { header, is_full, entries: Vec::new() };
        let mut slices = Vec::new();
        for topic in topics {
            if let Topic::Service(name) = &topic {
                let entry = self.copy.entries().get(name).cloned().unwrap_or(ListedService::Removed(Index(0)));
                list.entries.push((name.clone(), entry));
            }
            let slice = self.copy.take_for_saving(&topic);
            slices.push((topic, slice));
        }
        Some(UnsavedChanges { times, is_followed_whole: self.is_followed_whole(), list, slices })
    }
}
