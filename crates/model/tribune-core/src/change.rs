//! Change events produced by applying a command, for the history and for clients that follow it.
//!
//! Unlike an index bump, a change also describes the record's previous state. Changes are returned with the command's
//! outcome and are not stored here.

mod field_change;
mod setting_kind;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::acl::{Access, AclId, Person, Resource};
use crate::authority::Authority;
use crate::config_entry::ConfigKind;
use crate::ids::{CheckId, DatacenterName, InstanceId, NodeName, ServiceName};
use crate::kv::{KvKey, KvValue};
use crate::model::HealthStatus;
use crate::session::SessionId;

pub use field_change::FieldChange;
pub use setting_kind::SettingKind;

/// The name of the `agent` rule that lets a token with `acl:read` see the changes of all keys, without their values. It
/// is no host's name, so the rule grants nothing else.
pub const AUDIT_AGENT: &str = "_audit";

/// Maximum length of a value included in a change. Typical configuration values are shorter, and longer ones would
/// evict everything else from a bounded history.
pub const CHANGE_VALUE_BYTES_MAX: usize = 16 << 10;

/// Maximum length of a token's description in a change, in bytes. Every change made with the token repeats it.
pub(crate) const CHANGE_NAME_BYTES_MAX: usize = 128;

/// A user-visible change to the state.
///
/// Cascading removals are not listed: removing a node implies its instances, and removing an instance implies its
/// checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A node was added, changed or removed.
    Node {
        /// The node.
        node: NodeName,
        /// The kind of change.
        what: RecordChange,
        /// The node's address, after the change if the node still exists.
        address: SmolStr,
        /// What has changed in the node or in the definition of one of its own checks. The history stores it apart.
        #[serde(skip)]
        fields: Vec<FieldChange>,
    },
    /// A service instance was added, changed or removed.
    Instance {
        /// The node that the instance runs on.
        node: NodeName,
        /// The instance.
        instance: InstanceId,
        /// The instance's service. An instance that moves to another service is removed from the old one and added to
        /// the new one.
        service: ServiceName,
        /// The kind of change.
        what: RecordChange,
        /// The instance's own address, or empty.
        address: SmolStr,
        /// The instance's port, or 0.
        port: u16,
        /// What has changed in the instance or in the definition of one of its checks. The history stores it apart.
        #[serde(skip)]
        fields: Vec<FieldChange>,
    },
    /// A check was added or removed, or its status changed. Output-only updates are not recorded.
    Check {
        /// The check's node.
        node: NodeName,
        /// The check.
        check: CheckId,
        /// The human-readable name.
        name: SmolStr,
        /// The instance that the check belongs to, with its service.
        owner: Option<(InstanceId, ServiceName)>,
        /// The previous status, or `None` if the check is new.
        from: Option<HealthStatus>,
        /// The new status, or `None` if the check was removed.
        to: Option<HealthStatus>,
        /// The check's output after the change, or its last output. For maintenance mode, the reason.
        output: Arc<str>,
    },
    /// A key was written, removed, locked or unlocked.
    Key {
        /// The key.
        key: KvKey,
        /// The kind of change.
        what: KeyChange,
        /// The session that holds or just released the lock.
        session: Option<SessionId>,
        /// The key's flags.
        flags: u64,
        /// The new value, or `None` if the key was removed.
        value: Option<ChangedValue>,
        /// The previous value, or `None` if the key did not exist.
        previous: Option<ChangedValue>,
    },
    /// A session was created or ended.
    Session {
        /// The session.
        session: SessionId,
        /// The human-readable name.
        name: SmolStr,
        /// The node that the session belongs to.
        node: NodeName,
        /// The reason the session ended, or `None` if it was just created.
        ended: Option<SessionEnd>,
    },
    /// A server was elected.
    Leader {
        /// The server, if the recording node knew its name. The log contains only the term.
        node: Option<NodeName>,
        /// The term in which it leads.
        term: u64,
    },
    /// A remote datacenter became unreachable or reachable again.
    DatacenterLink {
        /// The datacenter.
        datacenter: DatacenterName,
        /// Whether the datacenter became unreachable.
        is_cut: bool,
    },
    /// An ACL object was added, changed or removed. It is described as text, which never contains a secret.
    Acl {
        /// The kind of object: `token`, `policy`, `role`, `auth-method`, `binding-rule`, `invitation`, `acl-sharing`,
        /// `host` or `backup-secret`.
        object: SmolStr,
        /// The object's public ID: for a token, its accessor ID.
        id: SmolStr,
        /// The object's name, or its description if it has none.
        name: SmolStr,
        /// The kind of change.
        what: RecordChange,
        /// The new definition, or `None` if the object was removed.
        value: Option<ChangedValue>,
        /// The previous definition, or `None` if the object is new.
        previous: Option<ChangedValue>,
    },
    /// A setting was added, changed or removed.
    Config {
        /// The kind of setting: that of a configuration entry, `restriction`, `drain` or a [`SettingKind`].
        object: SmolStr,
        /// The name of the entry, or the restricted pattern.
        name: SmolStr,
        /// The kind of change.
        what: RecordChange,
        /// The new definition, if there is one.
        value: Option<ChangedValue>,
        /// The previous definition, if there was one.
        previous: Option<ChangedValue>,
    },
    /// The values of these keys were removed from all earlier changes.
    Purge(KeySelection),
}

/// A single key or a key prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeySelection {
    /// This key.
    One(KvKey),
    /// All keys with this prefix.
    Below(SmolStr),
}

impl KeySelection {
    /// Returns whether the key is selected.
    pub fn contains(&self, key: &KvKey) -> bool {
        match self {
            Self::One(one) => one == key,
            Self::Below(prefix) => key.as_str().starts_with(prefix.as_str()),
        }
    }

    /// Returns whether a key with this prefix can be selected.
    pub fn overlaps(&self, prefix: &KvKey) -> bool {
        self.as_str().starts_with(prefix.as_str()) || self.contains(prefix)
    }

    /// Returns the key or the prefix.
    pub fn as_str(&self) -> &str {
        match self {
            Self::One(key) => key.as_str(),
            Self::Below(prefix) => prefix,
        }
    }
}

/// The client that requested a change. It travels next to the command and has no effect on the state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangeAuthor {
    /// The accessor ID of the client's token, or `None` if it presented none.
    pub accessor: Option<AclId>,
    /// The token's description at the time of the change. Each server looks it up, so it is empty in the log.
    pub description: SmolStr,
    /// The address from which a server of this datacenter received the request, if over TCP.
    pub address: Option<IpAddr>,
    /// The agent that received the request, and its datacenter.
    pub agent: Option<(NodeName, DatacenterName)>,
    /// Whether a client agent or another datacenter forwarded the request. The agent's name is then only its claim.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_reported: bool,
    /// The client's address according to the node that forwarded the request. Requires `is_reported`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reported_address: Option<IpAddr>,
    /// The person behind the token, if it has one. The history stores it apart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub person: Option<Box<AuthoringPerson>>,
}

/// The person who answers for a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthoringPerson {
    /// The person.
    pub person: Person,
    /// Whether the token only descends from their login, so that a program or somebody else may hold it.
    pub is_descendant: bool,
}

/// The kind of change to a catalog record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordChange {
    /// The record was added.
    Added,
    /// The record was modified.
    Changed,
    /// The record was removed.
    Removed,
}

impl RecordChange {
    /// Returns the change between two different versions of a record.
    pub(crate) fn between<T>(old: Option<&T>, new: Option<&T>) -> Self {
        match (old, new) {
            (None, _) => Self::Added,
            (_, None) => Self::Removed,
            _ => Self::Changed,
        }
    }
}

/// The kind of change to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyChange {
    /// The value or flags changed.
    Written,
    /// The key was deleted.
    Removed,
    /// A session acquired the lock.
    Locked,
    /// The lock was released.
    Freed,
}

/// The value of a key, or the definition of an ACL object, before or after a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedValue {
    /// Length of the value in bytes.
    pub length: u64,
    /// The value itself, unless it is longer than [`CHANGE_VALUE_BYTES_MAX`].
    pub value: Option<KvValue>,
}

impl ChangedValue {
    /// Replaces a purged value. No other change looks like this, because an empty value is never too long to keep.
    pub const PURGED: Self = Self { length: 0, value: None };
}

impl From<&KvValue> for ChangedValue {
    fn from(value: &KvValue) -> Self {
        let length = value.as_bytes().len();
        Self { length: length as u64, value: (length <= CHANGE_VALUE_BYTES_MAX).then(|| value.clone()) }
    }
}

/// The reason a session ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionEnd {
    /// The session was destroyed explicitly.
    Destroyed,
    /// The session was not renewed in time.
    Expired,
    /// The session's node was removed.
    NodeRemoved,
    /// This check on the session's node was removed or turned critical.
    CheckFailed(SmolStr),
    /// The state was replaced by a snapshot that does not contain it.
    Restored,
}

impl fmt::Display for SessionEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Destroyed => f.write_str("destroyed"),
            Self::Expired => f.write_str("expired"),
            Self::NodeRemoved => f.write_str("node removed"),
            Self::CheckFailed(check) => write!(f, "check {check} failed"),
            Self::Restored => f.write_str("state restored from a snapshot"),
        }
    }
}

/// The variant of a change, without its payload.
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
    /// [`Change::Acl`].
    Acl,
    /// [`Change::Config`].
    Config,
    /// [`Change::Purge`].
    Purge,
}

impl ChangeKind {
    /// All kinds.
    pub const ALL: [Self; 10] = [
        Self::Node,
        Self::Instance,
        Self::Check,
        Self::Key,
        Self::Session,
        Self::Leader,
        Self::DatacenterLink,
        Self::Acl,
        Self::Config,
        Self::Purge,
    ];

    /// Returns the name used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Instance => "instance",
            Self::Check => "check",
            Self::Key => "key",
            Self::Session => "session",
            Self::Leader => "leader",
            Self::DatacenterLink => "datacenter",
            Self::Acl => "acl",
            Self::Config => "config",
            Self::Purge => "purge",
        }
    }
}

impl Change {
    /// Returns the kind of change.
    pub fn kind(&self) -> ChangeKind {
        match self {
            Self::Node { .. } => ChangeKind::Node,
            Self::Instance { .. } => ChangeKind::Instance,
            Self::Check { .. } => ChangeKind::Check,
            Self::Key { .. } => ChangeKind::Key,
            Self::Session { .. } => ChangeKind::Session,
            Self::Leader { .. } => ChangeKind::Leader,
            Self::DatacenterLink { .. } => ChangeKind::DatacenterLink,
            Self::Acl { .. } => ChangeKind::Acl,
            Self::Config { .. } => ChangeKind::Config,
            Self::Purge(_) => ChangeKind::Purge,
        }
    }

    /// Returns the affected node, if any.
    pub fn node(&self) -> Option<&NodeName> {
        match self {
            Self::Node { node, .. }
            | Self::Instance { node, .. }
            | Self::Check { node, .. }
            | Self::Session { node, .. } => Some(node),
            Self::Leader { node, .. } => node.as_ref(),
            Self::Key { .. }
            | Self::DatacenterLink { .. }
            | Self::Acl { .. }
            | Self::Config { .. }
            | Self::Purge(_) => None,
        }
    }

    /// Returns the affected service, if any.
    pub fn service(&self) -> Option<ServiceName> {
        match self {
            Self::Instance { service, .. } => Some(service.clone()),
            Self::Check { owner, .. } => owner.as_ref().map(|(_, service)| service.clone()),
            Self::Config { object, name, .. } if object == ConfigKind::ServiceTraffic.as_str() => {
                ServiceName::new(name.as_str()).ok()
            }
            Self::Node { .. }
            | Self::Key { .. }
            | Self::Session { .. }
            | Self::Leader { .. }
            | Self::DatacenterLink { .. }
            | Self::Acl { .. }
            | Self::Config { .. }
            | Self::Purge(_) => None,
        }
    }

    /// Returns the affected key, if any.
    pub fn key(&self) -> Option<&KvKey> {
        match self {
            Self::Key { key, .. } => Some(key),
            Self::Node { .. }
            | Self::Instance { .. }
            | Self::Check { .. }
            | Self::Session { .. }
            | Self::Leader { .. }
            | Self::DatacenterLink { .. }
            | Self::Acl { .. }
            | Self::Config { .. }
            | Self::Purge(_) => None,
        }
    }

    /// Returns the changed fields of a node or an instance, and none for other changes.
    pub fn fields(&self) -> &[FieldChange] {
        if let Self::Node { fields, .. } | Self::Instance { fields, .. } = self { fields } else { &[] }
    }

    /// Returns as much of a [visible](Self::is_visible_to) change as the caller may see. An auditor learns nothing of
    /// what a key has held: no value, length, flags or session.
    #[must_use]
    pub fn redacted_for(&self, authority: &Authority) -> Self {
        match self {
            Self::Key { key, what, .. } if !authority.may_read_key(key) => {
                Self::Key { key: key.clone(), what: *what, session: None, flags: 0, value: None, previous: None }
            }
            _ => self.clone(),
        }
    }

    /// Returns whether the caller may see the change, which requires read access to the record. An
    /// [auditor](Authority::audits_keys) also sees those of other keys, [in part](Self::redacted_for).
    pub fn is_visible_to(&self, authority: &Authority) -> bool {
        match self {
            Self::Key { key, .. } => authority.may_read_key(key) || authority.audits_keys(),
            Self::Session { node, .. } => authority.may_read_sessions_of(node),
            Self::Leader { node, .. } => node.as_ref().is_none_or(|node| authority.may_read_node(node)),
            // `/v1/catalog/datacenters` lists the datacenters to every caller.
            Self::DatacenterLink { .. } => true,
            Self::Acl { .. } => authority.allows(Resource::Acl, "", Access::Read),
            // It belongs to the audit trail, and names a key.
            Self::Purge(keys) => {
                authority.allows(Resource::Acl, "", Access::Read)
                    && (authority.allows(Resource::Key, keys.as_str(), Access::Read) || authority.audits_keys())
            }
            Self::Config { object, name, .. } if let Some(kind) = SettingKind::parse(object) => {
                kind.is_visible_to(name, authority)
            }
            Self::Config { .. } => match self.service() {
                Some(service) => authority.may_read_service(&service),
                None => {
                    [Resource::Operator, Resource::Mesh].into_iter().all(|it| authority.allows(it, "", Access::Read))
                }
            },
            Self::Node { node, .. } | Self::Instance { node, .. } | Self::Check { node, .. } => {
                authority.may_read_node(node)
                    && self.service().is_none_or(|service| authority.may_read_service(&service))
            }
        }
    }
}

impl Authority {
    /// Returns whether the caller may see who has changed any key. That takes `acl:read` and a rule for exactly
    /// [`AUDIT_AGENT`]. The names of keys can be sensitive, so neither a prefix nor the default policy grants it.
    pub fn audits_keys(&self) -> bool {
        let Self::Token(token) = self else { return true };
        token.rights.allows(Resource::Acl, "", Access::Read)
            && token
                .rights
                .deciding_rule(Resource::Agent, AUDIT_AGENT)
                .is_some_and(|rule| !rule.is_prefix && rule.level.includes(Access::Read))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{AccessLevel, DefaultPolicy, Rights, Rule, TokenSecret};
    use crate::authority::TokenAuthority;

    #[test]
    fn long_values_are_recorded_as_length_only() {
        let short = ChangedValue::from(&KvValue::from(vec![7; CHANGE_VALUE_BYTES_MAX]));
        assert!(short.value.is_some_and(|value| value.as_bytes().len() == CHANGE_VALUE_BYTES_MAX));
        let long = ChangedValue::from(&KvValue::from(vec![7; CHANGE_VALUE_BYTES_MAX + 1]));
        assert_eq!((long.length, long.value), (CHANGE_VALUE_BYTES_MAX as u64 + 1, None));
    }

    #[test]
    fn change_visibility_requires_read_access_to_the_record() {
        let may_read = |rules: &[(Resource, &str)]| {
            let rules: Vec<Rule> =
                rules.iter().map(|(resource, name)| Rule::exact(*resource, *name, AccessLevel::Read)).collect();
            let rights = Arc::new(Rights::new(DefaultPolicy::Deny, &rules));
            Authority::Token(Arc::new(TokenAuthority::configured(TokenSecret::new("s"), rights)))
        };

        let node = NodeName::new("n").unwrap();
        let service = ServiceName::new("web").unwrap();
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

        let what = RecordChange::Added;
        let rule =
            Change::Config { object: "service-traffic".into(), name: "web".into(), what, value: None, previous: None };
        assert!(rule.is_visible_to(&may_read(&[(Resource::Service, "web")])));
        assert!(!rule.is_visible_to(&may_read(&[(Resource::Operator, ""), (Resource::Mesh, "")])));

        let id = SessionId::new("c0477fcc-d9d7-9872-067c-d1cbf7cf237c").unwrap();
        let session = Change::Session { session: id, name: "".into(), node, ended: None };
        assert!(!session.is_visible_to(&may_read(&[(Resource::Node, "n")])));
        assert!(session.is_visible_to(&may_read(&[(Resource::Session, "n")])));
    }
}
