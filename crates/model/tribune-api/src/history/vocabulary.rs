//! The words for the kind and the action of a change.
//!
//! The CLI prints a change of a later version, so an unknown word is kept. `#[serde(other)]` would discard it.

use std::fmt;

use serde::{Deserialize, Serialize};
use tribune_core::{ChangeKind, KeyChange, RecordChange};

/// What a change applies to. It is displayed as in JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PastChangeKind {
    /// A node.
    Node,
    /// An instance of a service.
    Instance,
    /// A health check.
    Check,
    /// A key.
    Key,
    /// A session.
    Session,
    /// The leadership of the datacenter.
    Leader,
    /// The link to another datacenter.
    Datacenter,
    /// An ACL object.
    Acl,
    /// A configuration entry, or a setting of the federation.
    Config,
    /// The removal of values from the history.
    Purge,
    /// No change, but a marker for changes that the server has missed.
    Gap,
    /// The field was missing.
    #[default]
    #[serde(rename = "")]
    Unknown,
    /// A kind that a later version has added.
    #[serde(untagged)]
    Other(String),
}

/// What happened in a change. It is displayed as in JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeAction {
    /// A record was created.
    Added,
    /// A record was modified.
    Changed,
    /// A record or a key was deleted.
    Removed,
    /// A key's value or flags were set.
    Written,
    /// A session acquired a key's lock.
    Locked,
    /// A key's lock was released.
    Freed,
    /// A session was created.
    Began,
    /// A session ended.
    Ended,
    /// A server became the leader.
    Elected,
    /// The link to a datacenter was lost.
    Unreachable,
    /// The link to a datacenter was restored.
    Reachable,
    /// Values were removed from the history.
    Purged,
    /// The history has a gap.
    Incomplete,
    /// The field was missing.
    #[default]
    #[serde(rename = "")]
    Unknown,
    /// An action that a later version has added.
    #[serde(untagged)]
    Other(String),
}

/// The reason why a change to a key lacks values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WithheldReason {
    /// The caller may not write the key.
    Permission,
    /// The caller may not read the key, and sees the change as an auditor.
    Unreadable,
    /// They were purged.
    Purged,
    /// A reason that a later version has added.
    #[serde(untagged)]
    Other(String),
}

impl WithheldReason {
    /// Explains the reason to a user.
    pub fn describe(&self) -> &str {
        match self {
            Self::Permission => "earlier values need key:write",
            Self::Unreadable => "values need key:read",
            Self::Purged => "the values were purged",
            Self::Other(word) => word,
        }
    }
}

impl fmt::Display for PastChangeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for ChangeAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl From<ChangeKind> for PastChangeKind {
    fn from(kind: ChangeKind) -> Self {
        match kind {
            ChangeKind::Node => Self::Node,
            ChangeKind::Instance => Self::Instance,
            ChangeKind::Check => Self::Check,
            ChangeKind::Key => Self::Key,
            ChangeKind::Session => Self::Session,
            ChangeKind::Leader => Self::Leader,
            ChangeKind::DatacenterLink => Self::Datacenter,
            ChangeKind::Acl => Self::Acl,
            ChangeKind::Config => Self::Config,
            ChangeKind::Purge => Self::Purge,
        }
    }
}

impl From<RecordChange> for ChangeAction {
    fn from(change: RecordChange) -> Self {
        match change {
            RecordChange::Added => Self::Added,
            RecordChange::Changed => Self::Changed,
            RecordChange::Removed => Self::Removed,
        }
    }
}

impl From<KeyChange> for ChangeAction {
    fn from(change: KeyChange) -> Self {
        match change {
            KeyChange::Written => Self::Written,
            KeyChange::Removed => Self::Removed,
            KeyChange::Locked => Self::Locked,
            KeyChange::Freed => Self::Freed,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::json;

    use super::*;

    fn check<T: Serialize + DeserializeOwned + PartialEq + fmt::Debug + fmt::Display>(value: T, word: &str) {
        assert_eq!(json!(value), json!(word));
        assert_eq!(value.to_string(), word);
        assert_eq!(serde_json::from_value::<T>(json!(word)).unwrap(), value);
    }

    #[test]
    fn kinds_have_the_names_that_select_them() {
        for kind in ChangeKind::ALL {
            check(PastChangeKind::from(kind), kind.as_str());
        }
        check(PastChangeKind::Gap, "gap");
    }

    #[test]
    fn actions_keep_their_released_words() {
        check(ChangeAction::from(RecordChange::Added), "added");
        check(ChangeAction::from(RecordChange::Changed), "changed");
        check(ChangeAction::from(RecordChange::Removed), "removed");
        check(ChangeAction::from(KeyChange::Written), "written");
        check(ChangeAction::from(KeyChange::Locked), "locked");
        check(ChangeAction::from(KeyChange::Freed), "freed");
        check(ChangeAction::Began, "began");
        check(ChangeAction::Ended, "ended");
        check(ChangeAction::Elected, "elected");
        check(ChangeAction::Unreachable, "unreachable");
        check(ChangeAction::Reachable, "reachable");
        check(ChangeAction::Incomplete, "incomplete");
    }

    #[test]
    fn unknown_and_missing_words_are_kept() {
        check(PastChangeKind::Other("lease".to_owned()), "lease");
        check(ChangeAction::Other("Renewed".to_owned()), "Renewed");
        check(PastChangeKind::Unknown, "");
        check(ChangeAction::Unknown, "");
    }
}
