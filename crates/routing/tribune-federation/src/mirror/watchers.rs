//! The blocking queries that wait for the mirror, by topic. A change visits only the watchers of its topic, and a
//! waiting one has no timer.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use parking_lot::Mutex;
use tokio::sync::watch;
use tribune_core::acl::{ANONYMOUS_TOKEN, AclId};
use tribune_core::federation::RemoteWatch;
use tribune_core::{Authority, DatacenterName, Index, State, TokenSource, Topic};

use super::datacenter::MirrorReadPurpose;
use super::slice::cached_topic;

/// Number of changes that are remembered for queries between their read and their wait. After more, those read again.
const RECENT_CHANGES_MAX: usize = 1024;

/// The watchers of all datacenters.
#[derive(Default)]
pub(super) struct MirrorWatchers(Mutex<MirrorWatchTable>);

/// What may have changed the results of watchers.
pub(super) enum MirrorChange {
    Topic(DatacenterName, Topic),
    Datacenter(DatacenterName),
    /// The datacenters, or the trust in them.
    Members,
    /// Their order by distance, which only sorts a union.
    Order,
}

#[derive(Default)]
struct MirrorWatchTable {
    /// The number of changes so far.
    generation: u64,
    recent: VecDeque<MirrorChange>,
    groups: HashMap<Topic, HashMap<WatcherTerms, EqualWatchers>>,
    /// The number of prompt watchers of each datacenter.
    prompt: HashMap<DatacenterName, usize>,
    /// The index of the local ACLs up to which the tokens of all watchers have been checked.
    checked_acls: Index,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct WatcherTerms {
    datacenters: Vec<DatacenterName>,
    is_prompt: bool,
    purpose: MirrorReadPurpose,
    /// The token, and the index at which its rights last changed.
    token: Option<(AclId, Index)>,
}

#[derive(Default)]
struct EqualWatchers {
    signal: watch::Sender<()>,
    count: usize,
}

/// Removes a watcher from the table when its wait ends or is canceled.
struct RegisteredWatcher<'a> {
    watchers: &'a MirrorWatchers,
    topic: &'a Topic,
    terms: WatcherTerms,
    signal: watch::Receiver<()>,
}

impl MirrorWatchers {
    pub(super) fn generation(&self) -> u64 {
        self.0.lock().generation
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().groups.is_empty()
    }

    pub(super) fn has_prompt_watcher(&self, datacenter: &DatacenterName) -> bool {
        self.0.lock().prompt.contains_key(datacenter)
    }

    /// Returns what is being watched.
    pub(super) fn subjects(&self) -> Vec<(Vec<DatacenterName>, Topic, MirrorReadPurpose)> {
        let table = self.0.lock();
        let mut subjects = Vec::new();
        for (topic, groups) in &table.groups {
            subjects.extend(groups.keys().map(|terms| (terms.datacenters.clone(), topic.clone(), terms.purpose)));
        }
        subjects
    }

    /// Returns after the first change since the generation `seen` that concerns the watch.
    pub(super) async fn wait(&self, watch: &RemoteWatch, purpose: MirrorReadPurpose, seen: u64) {
        if let Some(mut registered) = self.register(watch, purpose, seen) {
            // The sender lives as long as the registration.
            let _ = registered.signal.changed().await;
        }
    }

    pub(super) fn wake(&self, change: MirrorChange) {
        let mut table = self.0.lock();
        let candidates: Vec<_> = match &change {
            MirrorChange::Topic(_, topic) => table.groups.get_key_value(topic).into_iter().collect(),
            _ => table.groups.iter().collect(),
        };
        for (topic, groups) in candidates {
            for (terms, group) in groups {
                if change.concerns(topic, terms) {
                    group.signal.send_replace(());
                }
            }
        }
        table.generation += 1;
        table.recent.push_front(change);
        table.recent.truncate(RECENT_CHANGES_MAX);
    }

    /// Wakes the watchers whose token has changed. The authorizer reports only changes of its local rights.
    pub(super) fn check_tokens(&self, state: &State) {
        let mut table = self.0.lock();
        let index = state.index_of(&Topic::Acl);
        if table.checked_acls == index {
            return;
        }
        table.checked_acls = index;
        for (terms, group) in table.groups.values().flatten() {
            let Some((accessor, seen)) = &terms.token else { continue };
            let changed_at = state.acl().token(accessor).and_then(|token| state.acl().changed_at(token));
            if changed_at.unwrap_or_default() != *seen {
                group.signal.send_replace(());
            }
        }
    }

    /// Returns `None` if the watch has already missed a change.
    fn register<'a>(
        &'a self,
        watch: &'a RemoteWatch,
        purpose: MirrorReadPurpose,
        seen: u64,
    ) -> Option<RegisteredWatcher<'a>> {
        let topic = cached_topic(&watch.topic);
        let mut terms =
            WatcherTerms { datacenters: watch.datacenters.clone(), is_prompt: watch.is_prompt, purpose, token: None };
        let mut table = self.0.lock();
        let missed = usize::try_from(table.generation.saturating_sub(seen)).ok()?;
        if missed > table.recent.len() || table.recent.iter().take(missed).any(|change| change.concerns(topic, &terms))
        {
            return None;
        }

        if let Authority::Token(token) = &watch.caller
            && let TokenSource::State { acl_index, changed_at, .. } = token.source
        {
            terms.token = Some((token.accessor.clone().unwrap_or(ANONYMOUS_TOKEN), changed_at));
            table.checked_acls = table.checked_acls.min(acl_index);
        }
        for datacenter in terms.confirmed_datacenters() {
            *table.prompt.entry(datacenter.clone()).or_default() += 1;
        }
        let group = table.groups.entry(topic.clone()).or_default().entry(terms.clone()).or_default();
        group.count += 1;
        Some(RegisteredWatcher { watchers: self, topic, terms, signal: group.signal.subscribe() })
    }
}

impl MirrorChange {
    fn concerns(&self, watched: &Topic, terms: &WatcherTerms) -> bool {
        match self {
            Self::Topic(datacenter, topic) => topic == watched && terms.datacenters.contains(datacenter),
            Self::Datacenter(datacenter) => terms.datacenters.contains(datacenter),
            Self::Members => true,
            Self::Order => terms.is_prompt,
        }
    }
}

impl WatcherTerms {
    /// Returns the datacenters that have to be confirmed every second.
    fn confirmed_datacenters(&self) -> &[DatacenterName] {
        if self.is_prompt { self.datacenters.as_slice() } else { &[] }
    }
}

impl Drop for RegisteredWatcher<'_> {
    fn drop(&mut self) {
        let mut table = self.watchers.0.lock();
        for datacenter in self.terms.confirmed_datacenters() {
            if let Entry::Occupied(mut count) = table.prompt.entry(datacenter.clone()) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
        let Some(groups) = table.groups.get_mut(self.topic) else { return };
        let Some(group) = groups.get_mut(&self.terms) else { return };
        group.count -= 1;
        if group.count == 0 {
            groups.remove(&self.terms);
        }
        if groups.is_empty() {
            table.groups.remove(self.topic);
        }
    }
}
