//! Makes the copy belong to the site: a server that gets nothing from the source takes a sibling's, with its age.
//!
//! A response has the sibling's list if that is newer, and one page of the wanted slices. Both come from one moment, so
//! no slice is newer than the ACL lag that it is read with.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tribune_core::state::AclStamp;
use tribune_core::{Index, Topic};
use tribune_rpc::FollowedSlice;

use super::{DatacenterMirror, FeedState, MirrorAction};
use crate::feed::{FeedCursor, PAGE_BYTES_MAX, WANTED_SLICES_MAX};
use crate::mirror::catalog_copy::ServiceListUpdate;

/// Interval between searches, and the time that the source has to deliver a first copy.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The search for a newer copy among the siblings.
#[derive(Debug, Clone, Copy)]
pub(super) enum SiblingSearch {
    NotStarted {
        since: Instant,
    },
    /// Readers wait for the first search, and for one that brings the first copy.
    Awaited {
        since: Instant,
    },
    Background,
    Idle {
        since: Instant,
    },
}

/// What a server has, from which a sibling can tell what it lacks.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::mirror) struct HeldCopy {
    cursor: Option<FeedCursor>,
    /// The time since the source last decided what the server holds.
    age: Option<Duration>,
    stamp: Option<AclStamp>,
    /// Each slice with the index that it must be current for, or `None` if any version is of use.
    wanted: Vec<(Topic, Option<Index>)>,
}

/// A part of a sibling's copy, with slices of type `T`.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::mirror) struct SiblingCopy<T> {
    cursor: FeedCursor,
    age: Duration,
    /// For how long the source has been silent there.
    #[serde(default)]
    silence: Duration,
    list: Option<ServiceListUpdate>,
    slices: Vec<SiblingSlice<T>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct SiblingSlice<T> {
    topic: Topic,
    content: T,
    /// Its index in the sibling's list, unless it is outdated.
    current_for: Option<Index>,
    age: Duration,
}

impl<T> SiblingCopy<T> {
    /// Encodes or decodes the slices, and leaves out those for which that fails.
    pub(in crate::mirror) fn convert<U>(self, convert: impl Fn(&Topic, T) -> Option<U>) -> SiblingCopy<U> {
        let mut slices = Vec::new();
        for SiblingSlice { topic, content, current_for, age } in self.slices {
            if let Some(content) = convert(&topic, content) {
                slices.push(SiblingSlice { topic, content, current_for, age });
            }
        }
        SiblingCopy { cursor: self.cursor, age: self.age, silence: self.silence, list: self.list, slices }
    }
}

impl DatacenterMirror {
    /// Returns the request to a sibling, or `None` if this server gets its copy from the source.
    pub(in crate::mirror) fn held_copy(&self, now: Instant) -> Option<HeldCopy> {
        if !self.takes_sibling_copies() {
            return None;
        }
        let mut wanted = Vec::new();
        for topic in self.due().into_iter().chain(self.unread()).take(WANTED_SLICES_MAX) {
            if let Some(index) = self.copy.index_of(topic) {
                wanted.push((topic.clone(), self.copy.content(topic).map(|_| index)));
            }
        }
        let age = self.last_decision().map(|at| now - at);
        Some(HeldCopy { cursor: self.copy.cursor().cloned(), age, stamp: self.acls.stamp.clone(), wanted })
    }

    /// Returns what a sibling lacks of this copy, or `None` if it is of no use there.
    pub(in crate::mirror) fn offer_copy(&self, held: &HeldCopy, now: Instant) -> Option<SiblingCopy<FollowedSlice>> {
        let header = self.copy.header()?;
        if self.copy.has_diverged() {
            return None;
        }
        // The lag leaves out the revocations that this server has, so the sibling must have them too.
        if let Some(own) = &self.acls.stamp
            && !held.stamp.as_ref().is_some_and(|theirs| theirs.covers(own))
        {
            return None;
        }
        let age = now - self.confirmed_at;
        let is_newer = match &held.cursor {
            Some(theirs) if header.cursor.is_comparable_to(theirs) => header.cursor.is_ahead_of(theirs),
            _ if held.age.is_none_or(|theirs| age < theirs) => true,
            _ => return None,
        };

        let silence = self.contact(now).silence;
        let mut offer = SiblingCopy { cursor: header.cursor.clone(), age, silence, list: None, slices: Vec::new() };
        if is_newer {
            let entries = self.copy.entries().clone().into_iter().collect();
            offer.list = Some(ServiceListUpdate { header: header.clone(), is_full: true, entries });
        }
        let mut bytes = 0;
        for (topic, needed) in held.wanted.iter().take(WANTED_SLICES_MAX) {
            let Some(content) = self.copy.content(topic) else { continue };
            let outdated_at = self.copy.slice(topic).and_then(|slice| slice.outdated_at);
            let current_for = if outdated_at.is_none() { self.copy.index_of(topic) } else { None };
            if current_for < *needed {
                continue;
            }
            let age = now - outdated_at.unwrap_or(self.confirmed_at);
            offer.slices.push(SiblingSlice { topic: topic.clone(), content: content.clone(), current_for, age });
            bytes += content.bytes();
            if bytes >= PAGE_BYTES_MAX {
                break;
            }
        }
        Some(offer)
    }

    /// Takes what is newer in a sibling's copy. Its ages count from `sent`, so passing it on never makes it younger.
    pub(super) fn adopt(&mut self, offer: SiblingCopy<FollowedSlice>, sent: Instant, now: Instant) {
        let Some(confirmed_at) = sent.checked_sub(offer.age) else { return };
        // The source or another sibling may have responded since the request.
        if !self.takes_sibling_copies() {
            return;
        }
        if let Some(list) = offer.list {
            self.adopt_list(list, confirmed_at, now);
        }
        let Some(own) = self.copy.cursor() else { return };
        if !offer.cursor.is_comparable_to(own) || offer.cursor.is_ahead_of(own) {
            return;
        }

        // This list has all that the sibling's has, so it is at least as current.
        self.confirmed_at = self.confirmed_at.max(confirmed_at);
        self.inherit_silence(offer.silence, now);
        for slice in offer.slices {
            self.adopt_slice(slice, sent, now);
        }
        self.actions.push(MirrorAction::WakeReaders { ends_round: false });
    }

    pub(super) fn search_if_due(&mut self, now: Instant) {
        let awaits_source = matches!(self.state, FeedState::Starting) && self.copy.header().is_none();
        let is_needed = self.takes_sibling_copies();
        match self.search {
            SiblingSearch::NotStarted { since } if !is_needed => self.search = SiblingSearch::Idle { since },
            SiblingSearch::NotStarted { since } if !awaits_source || now - since >= SEARCH_INTERVAL => {
                self.search = SiblingSearch::Awaited { since: now };
                self.actions.push(MirrorAction::SearchSiblings);
            }
            SiblingSearch::Idle { since } if is_needed && now - since >= SEARCH_INTERVAL => {
                self.search = SiblingSearch::Background;
                self.actions.push(MirrorAction::SearchSiblings);
            }
            _ => {}
        }
    }

    pub(super) fn end_search(&mut self, now: Instant) {
        self.search = SiblingSearch::Idle { since: now };
        self.actions.push(MirrorAction::WakeReaders { ends_round: false });
    }

    /// Returns since when readers have had a reason to wait for the siblings, if they have one.
    pub(super) fn awaits_siblings_since(&self) -> Option<Instant> {
        match self.search {
            SiblingSearch::NotStarted { since } | SiblingSearch::Awaited { since } if self.takes_sibling_copies() => {
                Some(since)
            }
            _ => None,
        }
    }

    fn takes_sibling_copies(&self) -> bool {
        let lacks_source =
            matches!(self.state, FeedState::Starting | FeedState::Failing { .. } | FeedState::Denied { .. });
        lacks_source && !self.limits.max_stale.is_zero()
    }

    fn last_decision(&self) -> Option<Instant> {
        self.decided_at.max(self.copy.header().map(|_| self.confirmed_at))
    }

    fn adopt_list(&mut self, list: ServiceListUpdate, confirmed_at: Instant, now: Instant) {
        let theirs = &list.header.cursor;
        if let Some(own) = self.copy.cursor()
            && theirs.is_comparable_to(own)
        {
            if theirs.is_ahead_of(own) {
                let update = if self.copy.has_diverged() { list } else { self.copy.difference(list) };
                self.apply_list(update, now);
            }
            return;
        }
        // Only time orders two histories, or two sets of exports.
        if Some(confirmed_at) <= self.last_decision() {
            return;
        }
        if self.copy.header().is_none() {
            self.search = SiblingSearch::Awaited { since: now };
        }
        self.apply_list(list, now);
        self.confirmed_at = confirmed_at;
        if self.is_denied() {
            // The waiting call does not name this copy, so the source could not have it discarded.
            self.state = FeedState::Starting;
            self.request_call(now);
        }
    }

    fn adopt_slice(&mut self, slice: SiblingSlice<FollowedSlice>, sent: Instant, now: Instant) {
        let SiblingSlice { topic, content, current_for, age } = slice;
        let Some(listed) = self.copy.index_of(&topic) else { return };
        let Some(current_at) = sent.checked_sub(age) else { return };
        let is_current = current_for >= Some(listed);
        let is_own_outdated = self.copy.slice(&topic).is_some_and(|own| own.outdated_at.is_some());
        if self.copy.content(&topic).is_none() || (is_current && is_own_outdated) {
            let was_behind_list = self.copy.is_behind_list(&topic);
            self.copy.store_whole(&topic, content, if is_current { None } else { Some(current_at) });
            self.note_delivery(&topic, now);
            self.note_new_slice(topic, was_behind_list);
        }
    }
}
