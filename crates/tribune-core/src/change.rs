//! What became of what while a command was applied: for people who ask what happened, and for programs that follow it.
//!
//! A change tells more than that an answer is another one: how the record was before. Whoever applies commands gets the
//! changes along with the outcome; nothing here keeps them.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::authority::Authority;
use crate::ids::{CheckId, DatacenterName, InstanceId, NodeName, ServiceName};
use crate::kv::{KvKey, KvValue};
use crate::model::HealthStatus;
use crate::session::SessionId;

/// Longest value that a change carries. Configurations are shorter, and longer values would push all else out of a
/// history of limited size.
pub const CHANGE_VALUE_BYTES_MAX: usize = 16 << 10;

/// One change of the state that people can name.
///
/// What goes along is not mentioned: a node takes its instances with it, an instance its checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A node came, went, or has another record.
    Node {
        /// The node.
        node: NodeName,
        /// What became of it.
        what: RecordChange,
        /// Its address, after the change if it is still there.
        address: SmolStr,
    },
    /// The same of an instance of a service.
    Instance {
        /// The node it runs on.
        node: NodeName,
        /// The instance.
        instance: InstanceId,
        /// Its service. An instance that moves to another service is removed from the old one and added to the new one.
        service: ServiceName,
        /// What became of it.
        what: RecordChange,
        /// Its own address, or empty.
        address: SmolStr,
        /// Its port, or 0.
        port: u16,
    },
    /// A check came, went, or has another status. New output alone is no change.
    Check {
        /// The node it is on.
        node: NodeName,
        /// The check.
        check: CheckId,
        /// Its name for people.
        name: SmolStr,
        /// The instance it belongs to, with its service.
        owner: Option<(InstanceId, ServiceName)>,
        /// Its status before; `None` when it is new.
        from: Option<HealthStatus>,
        /// Its status now; `None` when it is gone.
        to: Option<HealthStatus>,
        /// Its output after the change, or the last one.
        output: Arc<str>,
    },
    /// A key was written, removed, locked or freed.
    Key {
        /// The key.
        key: KvKey,
        /// What became of it.
        what: KeyChange,
        /// The session that holds it now, or held it until now.
        session: Option<SessionId>,
        /// Its flags.
        flags: u64,
        /// Its value now; `None` when it was removed.
        value: Option<ChangedValue>,
        /// Its value before; `None` when it did not exist.
        previous: Option<ChangedValue>,
    },
    /// A session began or ended.
    Session {
        /// The session.
        session: SessionId,
        /// Its name for people.
        name: SmolStr,
        /// The node it belongs to.
        node: NodeName,
        /// Why it ended; `None` when it has begun.
        ended: Option<SessionEnd>,
    },
    /// A server was elected.
    Leader {
        /// The server, if its name was known to whoever noted it: the log has only the term.
        node: Option<NodeName>,
        /// The term in which it leads.
        term: u64,
    },
    /// Another datacenter was cut off, or is reached again.
    DatacenterLink {
        /// The datacenter.
        datacenter: DatacenterName,
        /// Whether it was cut off.
        is_cut: bool,
    },
}

/// What became of a record of the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordChange {
    /// It is new.
    Added,
    /// It is another one.
    Changed,
    /// It is gone.
    Removed,
}

impl RecordChange {
    /// The word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Added => "added",
            Self::Changed => "changed",
            Self::Removed => "removed",
        }
    }
}

/// What became of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyChange {
    /// It has another value or other flags.
    Written,
    /// It is gone.
    Removed,
    /// A session holds it now.
    Locked,
    /// No session holds it any more.
    Freed,
}

impl KeyChange {
    /// The word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Written => "written",
            Self::Removed => "removed",
            Self::Locked => "locked",
            Self::Freed => "freed",
        }
    }
}

/// The value of a key at one time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedValue {
    /// Its length in bytes.
    pub length: u64,
    /// The value itself, unless it is longer than [`CHANGE_VALUE_BYTES_MAX`].
    pub value: Option<KvValue>,
}

impl From<&KvValue> for ChangedValue {
    fn from(value: &KvValue) -> Self {
        let length = value.as_bytes().len();
        Self { length: length as u64, value: (length <= CHANGE_VALUE_BYTES_MAX).then(|| value.clone()) }
    }
}

/// Why a session ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionEnd {
    /// Somebody ended it.
    Destroyed,
    /// It was not renewed in time.
    Expired,
    /// Its node was removed.
    NodeRemoved,
    /// This check of its node was removed or turned critical.
    CheckFailed(SmolStr),
    /// The whole state was replaced by one without it.
    Restored,
}

impl fmt::Display for SessionEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Destroyed => f.write_str("destroyed"),
            Self::Expired => f.write_str("expired"),
            Self::NodeRemoved => f.write_str("node removed"),
            Self::CheckFailed(check) => write!(f, "check {check} failed"),
            Self::Restored => f.write_str("another state was restored"),
        }
    }
}

/// What a change is about, without its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangeKind {
    /// [`Change::Node`].
    Node,
    /// [`Change::Instance`].
    Instance,
    /// [`Change::Check`].
    Check,
    /// [`Change::Key`].
    Key,
    /// [`Change::Session`].
    Session,
    /// [`Change::Leader`].
    Leader,
    /// [`Change::DatacenterLink`].
    DatacenterLink,
}

impl ChangeKind {
    /// All kinds.
    pub const ALL: [Self; 7] =
        [Self::Node, Self::Instance, Self::Check, Self::Key, Self::Session, Self::Leader, Self::DatacenterLink];

    /// The word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Instance => "instance",
            Self::Check => "check",
            Self::Key => "key",
            Self::Session => "session",
            Self::Leader => "leader",
            Self::DatacenterLink => "datacenter",
        }
    }
}

impl Change {
    /// What it is about.
    pub fn kind(&self) -> ChangeKind {
        match self {
            Self::Node { .. } => ChangeKind::Node,
            Self::Instance { .. } => ChangeKind::Instance,
            Self::Check { .. } => ChangeKind::Check,
            Self::Key { .. } => ChangeKind::Key,
            Self::Session { .. } => ChangeKind::Session,
            Self::Leader { .. } => ChangeKind::Leader,
            Self::DatacenterLink { .. } => ChangeKind::DatacenterLink,
        }
    }

    /// The node on which it happened.
    pub fn node(&self) -> Option<&NodeName> {
        match self {
            Self::Node { node, .. }
            | Self::Instance { node, .. }
            | Self::Check { node, .. }
            | Self::Session { node, .. } => Some(node),
            Self::Leader { node, .. } => node.as_ref(),
            Self::Key { .. } | Self::DatacenterLink { .. } => None,
        }
    }

    /// The service to which it happened.
    pub fn service(&self) -> Option<&ServiceName> {
        match self {
            Self::Instance { service, .. } => Some(service),
            Self::Check { owner, .. } => owner.as_ref().map(|(_, service)| service),
            Self::Node { .. }
            | Self::Key { .. }
            | Self::Session { .. }
            | Self::Leader { .. }
            | Self::DatacenterLink { .. } => None,
        }
    }

    /// The key to which it happened.
    pub fn key(&self) -> Option<&KvKey> {
        match self {
            Self::Key { key, .. } => Some(key),
            Self::Node { .. }
            | Self::Instance { .. }
            | Self::Check { .. }
            | Self::Session { .. }
            | Self::Leader { .. }
            | Self::DatacenterLink { .. } => None,
        }
    }

    /// Whether the caller may know of it: whoever may see the record may see what became of it.
    pub fn is_visible_to(&self, authority: &Authority) -> bool {
        match self {
            Self::Key { key, .. } => authority.may_read_key(key),
            Self::Session { node, .. } => authority.may_read_sessions_of(node),
            Self::Leader { node, .. } => node.as_ref().is_none_or(|node| authority.may_read_node(node)),
            // Everybody is told which there are by /v1/catalog/datacenters.
            Self::DatacenterLink { .. } => true,
            Self::Node { node, .. } | Self::Instance { node, .. } | Self::Check { node, .. } => {
                authority.may_read_node(node)
                    && self.service().is_none_or(|service| authority.may_read_service(service))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{AccessLevel, DefaultPolicy, Resource, Rights, Rule, TokenSecret};
    use crate::authority::TokenAuthority;

    #[test]
    fn long_values_are_told_by_their_length() {
        let short = ChangedValue::from(&KvValue::from(vec![7; CHANGE_VALUE_BYTES_MAX]));
        assert!(short.value.is_some_and(|value| value.as_bytes().len() == CHANGE_VALUE_BYTES_MAX));
        let long = ChangedValue::from(&KvValue::from(vec![7; CHANGE_VALUE_BYTES_MAX + 1]));
        assert_eq!((long.length, long.value), (CHANGE_VALUE_BYTES_MAX as u64 + 1, None));
    }

    #[test]
    fn whoever_may_not_see_a_record_is_not_told_what_became_of_it() {
        let may_read = |rules: &[(Resource, &str)]| {
            let rules: Vec<Rule> =
                rules.iter().map(|(resource, name)| Rule::exact(*resource, *name, AccessLevel::Read)).collect();
            let rights = Arc::new(Rights::new(DefaultPolicy::Deny, &rules));
            Authority::Token(Arc::new(TokenAuthority::configured(TokenSecret::new("s"), rights)))
        };
        let (node, service) = (NodeName::new("n").unwrap(), ServiceName::new("web").unwrap());
        let check = Change::Check {
            node: node.clone(),
            check: CheckId::new("c").unwrap(),
            name: "".into(),
            owner: Some((InstanceId::new("web-1").unwrap(), service)),
            from: None,
            to: Some(HealthStatus::Passing),
            output: Arc::default(),
        };
        assert!(check.is_visible_to(&may_read(&[(Resource::Node, "n"), (Resource::Service, "web")])));
        assert!(!check.is_visible_to(&may_read(&[(Resource::Node, "n"), (Resource::Service, "api")])));
        assert!(!check.is_visible_to(&may_read(&[(Resource::Service, "web")])));
        let id = SessionId::new("c0477fcc-d9d7-9872-067c-d1cbf7cf237c").unwrap();
        let session = Change::Session { session: id, name: "".into(), node, ended: None };
        assert!(!session.is_visible_to(&may_read(&[(Resource::Node, "n")])));
        assert!(session.is_visible_to(&may_read(&[(Resource::Session, "n")])));
    }
}
