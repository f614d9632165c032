//! What one call that watches all names of a token has reported, and which slices it therefore keeps current.
//!
//! A slice is fetched apart from that call, possibly from another server. It may rely on the watch only if it has every
//! change of its name that the watch has already reported.

use std::collections::BTreeMap;

use tribune_core::state::{CatalogPosition, ChangedNames};
use tribune_core::{FoldedName, Index, Topic};

/// Maximum number of remembered changes. They matter only to the fetches that are in flight.
const REMEMBERED_CHANGES_MAX: usize = 4096;

/// The progress of one watch.
#[derive(Debug)]
pub(super) struct ReportedChanges {
    position: CatalogPosition,
    /// The index at which each topic was last reported, for all that have changed after `floor`.
    recent: BTreeMap<Topic, Index>,
    floor: Index,
}

impl ReportedChanges {
    pub(super) fn starting_at(position: CatalogPosition) -> Self {
        Self { position, recent: BTreeMap::new(), floor: position.index() }
    }

    pub(super) fn position(&self) -> CatalogPosition {
        self.position
    }

    /// Notes that `topics` have changed on the way to `position`.
    pub(super) fn advance(&mut self, position: CatalogPosition, topics: &[Topic]) {
        if self.recent.len() + topics.len() > REMEMBERED_CHANGES_MAX {
            *self = Self::starting_at(position);
            return;
        }
        self.position = position;
        self.recent.extend(topics.iter().map(|topic| (topic.clone(), position.index())));
    }

    /// Returns whether the watch will report every change that a slice from `fetched` lacks.
    pub(super) fn covers(&self, topic: &Topic, fetched: &CatalogPosition) -> bool {
        let changed_at = self.recent.get(topic).copied().unwrap_or(self.floor);
        fetched.is_comparable_with(&self.position) && fetched.index() >= changed_at
    }
}

/// Returns the topics whose slices may differ after these changes.
pub(super) fn changed_topics(ChangedNames { services, nodes }: ChangedNames) -> Vec<Topic> {
    let mut topics: Vec<Topic> = services.into_iter().map(Topic::Service).collect();
    for node in nodes {
        // A name without a node of its own exists once there is a node below it.
        let parents = node.as_str().match_indices('.').map(|(dot, _)| FoldedName::new(&node.as_str()[dot + 1..]));
        topics.extend(parents.map(Topic::Node));
        topics.push(Topic::Node(node));
    }
    topics
}

/// Returns whether a name could be the start of a node's ID, which is a UUID. No report names the IDs.
pub(super) fn may_be_id_prefix(name: &FoldedName) -> bool {
    name.as_str().bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
}
