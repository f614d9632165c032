//! Filtering of changes by query conditions and ACLs.

use smol_str::SmolStr;
use tribune_core::{Authority, Change, ChangeKind, FoldedName, KvKey, Timestamp};

use crate::bloom_filter::{BloomFilter, MentionedName};

/// A history query. All conditions must hold.
#[derive(Debug, Clone)]
pub struct HistoryFilter {
    /// The caller, who sees only changes to records that it may read.
    pub authority: Authority,
    /// The kinds of change to include. Empty means all.
    pub kinds: Vec<ChangeKind>,
    /// Only changes on this node.
    pub node: Option<FoldedName>,
    /// Only changes to this service's instances or checks.
    pub service: Option<FoldedName>,
    /// Only changes to these keys.
    pub key: Option<KeySelection>,
    /// Only changes at or after this time.
    pub not_before: Option<Timestamp>,
}

/// A single key or a key prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySelection {
    /// This key.
    One(KvKey),
    /// All keys with this prefix.
    Below(SmolStr),
}

impl HistoryFilter {
    /// Creates a filter that matches every change visible to the caller.
    pub fn everything(authority: Authority) -> Self {
        Self { authority, kinds: Vec::new(), node: None, service: None, key: None, not_before: None }
    }

    /// Returns whether a change matches and is visible to the caller.
    pub fn matches(&self, change: &Change) -> bool {
        (self.kinds.is_empty() || self.kinds.contains(&change.kind()))
            && self.node.as_ref().is_none_or(|node| change.node().is_some_and(|on| on.folded() == *node))
            && self.service.as_ref().is_none_or(|service| change.service().is_some_and(|of| of.folded() == *service))
            && self.key.as_ref().is_none_or(|wanted| change.key().is_some_and(|key| wanted.contains(key)))
            && change.is_visible_to(&self.authority)
    }

    /// Returns whether a segment with these names may contain a match.
    pub(crate) fn may_match(&self, names: &BloomFilter) -> bool {
        let key = match &self.key {
            Some(KeySelection::One(key)) => Some(MentionedName::key(key.as_str())),
            Some(KeySelection::Below(_)) => Some(MentionedName::kind(ChangeKind::Key)),
            None => None,
        };
        let node = self.node.as_ref().map(|node| MentionedName::node(node.as_str()));
        let service = self.service.as_ref().map(|service| MentionedName::service(service.as_str()));
        let is_held = |name: MentionedName| names.may_hold(name);
        (self.kinds.is_empty() || self.kinds.iter().copied().map(MentionedName::kind).any(is_held))
            && [key, node, service].into_iter().flatten().all(is_held)
    }
}

impl KeySelection {
    fn contains(&self, key: &KvKey) -> bool {
        match self {
            Self::One(one) => one == key,
            Self::Below(prefix) => key.as_str().starts_with(prefix.as_str()),
        }
    }
}
