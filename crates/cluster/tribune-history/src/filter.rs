//! Filtering of changes by query conditions and ACLs.

use tribune_core::acl::{Access, AclId, Person, Resource};
use tribune_core::{Authority, Change, ChangeAuthor, ChangeKind, FoldedName, KeySelection, Timestamp};

use crate::bloom_filter::{BloomFilter, MentionedName};

/// A history query. All conditions must hold.
#[derive(Debug, Clone)]
pub struct HistoryFilter {
    /// The caller, who sees only changes to records that it may read.
    pub authority: Authority,
    /// The kinds of change to include. Empty means all.
    pub kinds: Vec<ChangeKind>,
    /// Only changes on one of these nodes. Empty means any change.
    pub nodes: Vec<FoldedName>,
    /// Whether to omit the changes of instances and of their checks.
    pub omits_services: bool,
    /// Only changes to this service's instances, checks or traffic rule.
    pub service: Option<FoldedName>,
    /// Only changes to these keys.
    pub key: Option<KeySelection>,
    /// Only changes at or after this time.
    pub not_before: Option<Timestamp>,
    /// Only changes by these authors. Matches nothing if the caller may not see authors.
    pub author: Option<AuthorSelection>,
}

/// The authors whose changes to include.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthorSelection {
    /// Any client, as opposed to health checks and the servers themselves.
    Any,
    /// Clients with this token.
    Token(AclId),
    /// The logins of a person, and the tokens that descend from them: by `NAME`, `METHOD:NAME` or `METHOD:SUBJECT`.
    Person(String),
}

impl HistoryFilter {
    /// Creates a filter that matches every change visible to the caller.
    pub fn everything(authority: Authority) -> Self {
        Self {
            authority,
            kinds: Vec::new(),
            nodes: Vec::new(),
            omits_services: false,
            service: None,
            key: None,
            not_before: None,
            author: None,
        }
    }

    /// Returns whether a change matches and is visible to the caller.
    pub fn matches(&self, change: &Change) -> bool {
        (self.kinds.is_empty() || self.kinds.contains(&change.kind()))
            && (self.nodes.is_empty() || change.node().is_some_and(|on| self.nodes.contains(&on.folded())))
            && !(self.omits_services && change.service().is_some())
            && self.service.as_ref().is_none_or(|service| change.service().is_some_and(|of| of.folded() == *service))
            && self.key.as_ref().is_none_or(|expected| change.key().is_some_and(|key| expected.contains(key)))
            && change.is_visible_to(&self.authority)
    }

    /// Returns whether the caller may see who made a change, which reveals tokens and client addresses.
    pub(crate) fn shows_authors(&self) -> bool {
        self.authority.allows(Resource::Acl, "", Access::Read)
    }

    /// Returns whether the author of a change matches.
    pub(crate) fn matches_author(&self, author: Option<&ChangeAuthor>) -> bool {
        let Some(expected) = &self.author else { return true };
        self.shows_authors()
            && author.is_some_and(|author| match expected {
                AuthorSelection::Any => true,
                AuthorSelection::Token(accessor) => author.accessor.as_ref() == Some(accessor),
                AuthorSelection::Person(text) => author.person.as_ref().is_some_and(|it| is_named(&it.person, text)),
            })
    }

    /// Returns whether a segment with these names may contain a match.
    pub(crate) fn may_match(&self, names: &BloomFilter) -> bool {
        let key = self.key.as_ref().map(MentionedName::keys);
        let service = self.service.as_ref().map(|service| MentionedName::service(service.as_str()));
        let is_held = |name: MentionedName| names.may_hold(name);
        (self.kinds.is_empty() || self.kinds.iter().copied().map(MentionedName::kind).any(is_held))
            && (self.nodes.is_empty() || self.nodes.iter().any(|node| is_held(MentionedName::node(node.as_str()))))
            && [key, service].into_iter().flatten().all(is_held)
    }
}

fn is_named(person: &Person, text: &str) -> bool {
    let is_qualified = |(method, rest): (&str, &str)| {
        person.method.eq_ignore_ascii_case(method) && (person.subject == rest || person.name.eq_ignore_ascii_case(rest))
    };
    person.name.eq_ignore_ascii_case(text) || text.split_once(':').is_some_and(is_qualified)
}
