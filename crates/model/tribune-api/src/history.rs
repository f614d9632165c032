//! Bodies of `/v1/tribune/history` and `/v1/tribune/since`: past changes, and the time at which each check entered its
//! status. These are separate routes so that Consul's bodies stay unchanged.

mod since;
mod vocabulary;

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use tribune_core::{
    Change, ChangeAuthor, ChangeKind, ChangedValue, Check, FieldChange, HealthStatus, Index, KeySelection, Timestamp,
};

use crate::acl::PersonBody;
use crate::error::ApiError;
use crate::query_parameters::QueryParameters;
use crate::timestamp::format_rfc3339_millis;

pub use since::HistoryStart;
pub use vocabulary::{ChangeAction, PastChangeKind, WithheldReason};

/// Default number of changes per response.
const LIMIT_DEFAULT: u64 = 100;

/// Maximum number of changes per response: more than a person reads at once, yet cheap for a server.
const LIMIT_MAX: u64 = 1000;

/// A page of the history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HistoryBody {
    /// Cursor from which to read newer changes.
    pub cursor: String,
    /// Cursor for older changes, if there may be any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub older: Option<String>,
    /// With `?reverse`, a time before which changes may have been removed by the retention limits, in RFC 3339 format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retained_since: Option<String>,
    /// The changes.
    pub changes: Vec<PastChangeBody>,
}

/// The response to a request for history that is no longer retained.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HistoryGoneBody {
    /// Human-readable error message.
    pub error: String,
    /// Cursor from which the history is complete.
    pub oldest: String,
}

/// The response to a purge.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HistoryPurgeBody {
    /// The datacenters with which some of the keys are replicated. Each has its own history, which was not purged.
    pub other_datacenters: Vec<String>,
}

/// One change. Fields that do not apply are left out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PastChangeBody {
    /// Cursor just after this change.
    pub cursor: String,
    /// Index of the write, as in the record's `ModifyIndex`; zero for a gap.
    pub index: u64,
    /// Time at which the responding server learned of the change, in RFC 3339 format.
    pub time: String,
    /// The kind of object.
    pub kind: PastChangeKind,
    /// The action.
    pub what: ChangeAction,
    /// The node on which it happened, or the server that was elected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The address of the node or instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The port of the instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// What has changed in a node, an instance, or the definition of one of their checks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<FieldChangeBody>,
    /// The service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The instance.
    #[serde(rename = "ServiceID", skip_serializing_if = "Option::is_none")]
    pub service_id: Option<String>,
    /// The check.
    #[serde(rename = "CheckID", skip_serializing_if = "Option::is_none")]
    pub check_id: Option<String>,
    /// The check's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_name: Option<String>,
    /// The check's previous status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The check's new status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The start of the check's output.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output: Option<String>,
    /// The key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key's flags.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flags: Option<u64>,
    /// The key's value, or the ACL object's definition as text, in base64; omitted if long.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// Length of the value in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_bytes: Option<u64>,
    /// The previous value in base64; omitted if long.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
    /// Length of the previous value in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_bytes: Option<u64>,
    /// The reason why the values of a key and their lengths are omitted. Its current value is not withheld from readers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub withheld: Option<WithheldReason>,
    /// The session that began, ended, or holds or held the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// The session's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_name: Option<String>,
    /// The reason the session ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The Raft term of the elected leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub term: Option<u64>,
    /// The remote datacenter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub datacenter: Option<String>,
    /// The kind of ACL object or setting, such as `token` or `sameness-group`. For a purge, `key` or `prefix`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object: Option<String>,
    /// The ACL object's ID: for a token, its accessor ID.
    #[serde(rename = "ObjectID", skip_serializing_if = "Option::is_none")]
    pub object_id: Option<String>,
    /// The object's name or description.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object_name: Option<String>,
    /// The client that requested the change. Requires `acl:read`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub author: Option<AuthorBody>,
}

/// A field with its old and its new value, each of which is empty if the field was not set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FieldChangeBody {
    /// The name of the field.
    pub field: String,
    /// The previous value.
    pub from: String,
    /// The new value.
    pub to: String,
}

impl From<&FieldChange> for FieldChangeBody {
    fn from(FieldChange { field, from, to }: &FieldChange) -> Self {
        Self { field: field.to_string(), from: from.to_string(), to: to.to_string() }
    }
}

impl fmt::Display for FieldChangeBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The values are secret, or differ only beyond what was kept of them.
        if self.from == self.to {
            return write!(f, "{} changed", self.field);
        }
        let [from, to] = [&self.from, &self.to].map(|value| if value.is_empty() { "(none)" } else { value });
        write!(f, "{} {from} → {to}", self.field)
    }
}

/// The client that requested a change. Unknown fields are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuthorBody {
    /// The accessor ID of its token.
    #[serde(rename = "AccessorID")]
    pub accessor_id: String,
    /// The token's description at the time of the change.
    pub description: String,
    /// The person who signed in with the token, or from whose login it descends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub person: Option<PersonBody>,
    /// Whether the token only descends from that person's login, so that somebody else may hold it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub descendant: bool,
    /// The address from which a server received the request: that of the client, or of the node that forwarded it.
    pub address: String,
    /// The server of this datacenter that received the request, if the client sent it there.
    pub agent: String,
    /// The datacenter in which the request entered.
    pub datacenter: String,
    /// The client's address according to the node that forwarded the request.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reported_address: String,
    /// The agent that received the request according to the node that forwarded it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reported_agent: String,
}

impl AuthorBody {
    /// Names the token by its description, or else by its accessor. Anyone who makes a token chooses its description,
    /// so that stays within quotes, where it cannot pass for a person.
    pub fn token_label(&self) -> String {
        if self.description.is_empty() {
            return format!("token {}", self.accessor_id.get(..8).unwrap_or(&self.accessor_id));
        }
        format!("\"{}\"", self.description.replace(['"', '“', '”', '„', '″', '＂'], "'"))
    }

    /// Describes the origin of a forwarded request, as a continuation of its address.
    pub fn describe_forwarding(&self) -> Option<String> {
        let Self { datacenter, reported_address, reported_agent, .. } = self;
        let client = if reported_address.is_empty() { String::new() } else { format!("from {reported_address} ") };
        (!reported_agent.is_empty()).then(|| format!("in {datacenter} (reported: {client}via {reported_agent})"))
    }
}

impl From<&ChangeAuthor> for AuthorBody {
    fn from(author: &ChangeAuthor) -> Self {
        let agent = author.agent.as_ref().map(|(node, datacenter)| (node.to_string(), datacenter.to_string()));
        let (agent, datacenter) = agent.unwrap_or_default();
        let (agent, reported_agent) = if author.is_reported { (String::new(), agent) } else { (agent, String::new()) };
        Self {
            accessor_id: author.accessor.as_ref().map(ToString::to_string).unwrap_or_default(),
            description: author.description.to_string(),
            person: author.person.as_ref().map(|it| (&it.person).into()),
            descendant: author.person.as_ref().is_some_and(|it| it.is_descendant),
            address: author.address.map(|address| address.to_string()).unwrap_or_default(),
            agent,
            datacenter,
            reported_address: author.reported_address.map(|address| address.to_string()).unwrap_or_default(),
            reported_agent,
        }
    }
}

impl PastChangeBody {
    /// Builds the API representation of a change.
    pub fn new(cursor: String, index: Index, time: Timestamp, change: &Change) -> Self {
        let node = change.node().map(ToString::to_string);
        let service = change.service().as_ref().map(ToString::to_string);
        let key = change.key().map(ToString::to_string);
        let base = Self {
            cursor,
            index: index.0,
            time: format_rfc3339_millis(time),
            kind: change.kind().into(),
            node,
            service,
            key,
            fields: change.fields().iter().map(Into::into).collect(),
            ..Self::default()
        };
        match change {
            Change::Node { what, address, .. } => Self { what: (*what).into(), address: non_empty(address), ..base },
            Change::Instance { instance, what, address, port, .. } => Self {
                what: (*what).into(),
                service_id: Some(instance.to_string()),
                address: non_empty(address),
                port: Some(*port).filter(|port| *port != 0),
                ..base
            },
            Change::Check { check, name, owner, from, to, output, .. } => Self {
                what: check_action(*from, *to),
                service_id: owner.as_ref().map(|(instance, _)| instance.to_string()),
                check_id: Some(check.to_string()),
                check_name: non_empty(name),
                from: from.map(|status| status.to_string()),
                to: to.map(|status| status.to_string()),
                output: non_empty(output),
                ..base
            },
            Change::Key { what, session, flags, value, previous, .. } => Self {
                what: (*what).into(),
                session: session.as_ref().map(ToString::to_string),
                flags: Some(*flags),
                ..base.with_values(value.as_ref(), previous.as_ref())
            },
            Change::Acl { object, id, name, what, value, previous } => Self {
                what: (*what).into(),
                object: Some(object.to_string()),
                object_id: non_empty(id),
                object_name: non_empty(name),
                ..base.with_values(value.as_ref(), previous.as_ref())
            },
            Change::Config { object, name, what, value, previous } => Self {
                what: (*what).into(),
                object: Some(object.to_string()),
                object_name: non_empty(name),
                ..base.with_values(value.as_ref(), previous.as_ref())
            },
            Change::Purge(keys) => Self {
                what: ChangeAction::Purged,
                object: Some(if matches!(keys, KeySelection::One(_)) { "key" } else { "prefix" }.to_owned()),
                object_name: non_empty(keys.as_str()),
                ..base
            },
            Change::Session { session, name, ended, .. } => Self {
                what: if ended.is_some() { ChangeAction::Ended } else { ChangeAction::Began },
                session: Some(session.to_string()),
                session_name: non_empty(name),
                reason: ended.as_ref().map(ToString::to_string),
                ..base
            },
            Change::Leader { term, .. } => Self { what: ChangeAction::Elected, term: Some(*term), ..base },
            Change::DatacenterLink { datacenter, is_cut } => Self {
                what: if *is_cut { ChangeAction::Unreachable } else { ChangeAction::Reachable },
                datacenter: Some(datacenter.to_string()),
                ..base
            },
        }
    }

    fn with_values(self, value: Option<&ChangedValue>, previous: Option<&ChangedValue>) -> Self {
        if [value, previous].contains(&Some(&ChangedValue::PURGED)) {
            return Self { withheld: Some(WithheldReason::Purged), ..self };
        }
        Self {
            value: encode_value(value),
            value_bytes: value.map(|value| value.length),
            previous: encode_value(previous),
            previous_bytes: previous.map(|value| value.length),
            ..self
        }
    }

    /// Removes the previous value of a key, and also the new one unless it `is_current`.
    pub fn withhold_earlier_values(&mut self, is_current: bool) {
        let has_earlier_value = self.previous_bytes.is_some() || !is_current;
        if self.withheld.is_some() || !has_earlier_value {
            return;
        }
        self.withheld = Some(WithheldReason::Permission);
        self.previous = None;
        self.previous_bytes = None;
        if !is_current {
            self.value = None;
            self.value_bytes = None;
        }
    }

    /// Builds the marker for a gap in the history.
    pub fn gap(cursor: String, time: Timestamp) -> Self {
        let kind = PastChangeKind::Gap;
        let what = ChangeAction::Incomplete;
        Self { cursor, time: format_rfc3339_millis(time), kind, what, ..Self::default() }
    }
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn check_action(from: Option<HealthStatus>, to: Option<HealthStatus>) -> ChangeAction {
    match (from, to) {
        (None, _) => ChangeAction::Added,
        (_, None) => ChangeAction::Removed,
        _ => ChangeAction::Changed,
    }
}

fn encode_value(value: Option<&ChangedValue>) -> Option<String> {
    Some(STANDARD.encode(value?.value.as_ref()?.as_bytes()))
}

/// The time at which a check entered its current status.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StatusSinceBody {
    /// Name of the check's node.
    pub node: String,
    /// Name of the service that the check belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// ID of the instance that the check belongs to.
    #[serde(rename = "ServiceID", skip_serializing_if = "Option::is_none")]
    pub service_id: Option<String>,
    /// The check.
    #[serde(rename = "CheckID")]
    pub check_id: String,
    /// The check's name.
    pub check_name: String,
    /// The check's status.
    pub status: String,
    /// Time of the status change, in RFC 3339 format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
    /// Replaces `since` if the exact time is unknown: the check already had the status at this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
}

impl StatusSinceBody {
    /// Builds the entry for a check. `since` is the time of the status change if `is_exact`, otherwise an upper bound.
    pub fn new(node: &str, service: Option<&str>, check: &Check, since: Timestamp, is_exact: bool) -> Self {
        let time = Some(format_rfc3339_millis(since));
        let (since, before) = if is_exact { (time, None) } else { (None, time) };
        Self {
            node: node.to_owned(),
            service: service.map(str::to_owned),
            service_id: check.service_id.as_ref().map(ToString::to_string),
            check_id: check.id.to_string(),
            check_name: check.name.to_string(),
            status: check.status.to_string(),
            since,
            before,
        }
    }
}

impl QueryParameters {
    /// Parses `?kind=check,key`, the kinds of changes to return. Empty means all.
    pub fn parse_change_kinds(&self) -> Result<Vec<ChangeKind>, ApiError> {
        let names = self.get_all("kind").flat_map(|list| list.split(',')).filter(|name| !name.is_empty());
        let find = |name: &str| {
            ChangeKind::ALL.into_iter().find(|kind| kind.as_str() == name).ok_or_else(|| {
                let known = ChangeKind::ALL.map(ChangeKind::as_str).join(", ");
                ApiError::bad_request(format!("Invalid kind {name:?}: must be one of {known}"))
            })
        };
        names.map(find).collect()
    }

    /// Parses `?limit`, the maximum number of changes in a response.
    pub fn parse_change_limit(&self) -> Result<usize, ApiError> {
        let text = self.get_non_empty("limit");
        let limit = text.map_or(Ok(LIMIT_DEFAULT), str::parse).ok().filter(|limit| *limit > 0);
        let limit = limit.ok_or_else(|| ApiError::bad_request("Invalid limit: must be a positive integer"))?;
        Ok(limit.min(LIMIT_MAX) as usize)
    }

    /// Parses `?since`: a duration before now, or a date or time, which is in UTC unless it has an offset.
    pub fn parse_since(&self, now: Timestamp) -> Result<Option<Timestamp>, ApiError> {
        let Some(text) = self.get_non_empty("since") else { return Ok(None) };
        let start = HistoryStart::parse(text, TimeZone::UTC)
            .ok_or_else(|| ApiError::bad_request(format!("Invalid since: must be {}", HistoryStart::FORMS)))?;
        Ok(Some(start.resolve(now)))
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::{CheckId, InstanceId, KeyChange, KvKey, KvValue, NodeName, ServiceName};

    use super::*;

    fn shown(change: &Change) -> String {
        let body = PastChangeBody::new("8.0".to_owned(), Index(7), Timestamp(1_795_618_884_120), change);
        serde_json::to_string(&body).unwrap()
    }

    #[test]
    fn changes_omit_inapplicable_fields() {
        let check = Change::Check {
            node: NodeName::new("n1").unwrap(),
            check: CheckId::new("service:web-7").unwrap(),
            name: "HTTP".into(),
            owner: Some((InstanceId::new("web-7").unwrap(), ServiceName::new("web").unwrap())),
            from: Some(HealthStatus::Passing),
            to: Some(HealthStatus::Critical),
            output: "503".into(),
        };
        assert_eq!(
            shown(&check),
            r#"{"Cursor":"8.0","Index":7,"Time":"2026-11-25T15:01:24.12Z","Kind":"check","What":"changed","Node":"n1","#
                .to_owned()
                + r#""Service":"web","ServiceID":"web-7","CheckID":"service:web-7","CheckName":"HTTP","From":"passing","#
                + r#""To":"critical","Output":"503"}"#
        );

        let key = Change::Key {
            key: KvKey::new("a/b").unwrap(),
            what: KeyChange::Removed,
            session: None,
            flags: 0,
            value: None,
            previous: Some((&KvValue::from(vec![7; 20_000])).into()),
        };
        assert_eq!(
            shown(&key),
            r#"{"Cursor":"8.0","Index":7,"Time":"2026-11-25T15:01:24.12Z","Kind":"key","What":"removed","Key":"a/b","#
                .to_owned()
                + r#""Flags":0,"PreviousBytes":20000}"#
        );
    }

    #[test]
    fn history_parameters_are_validated() {
        let query = |raw: &str| QueryParameters::parse(raw).unwrap();
        let kinds = query("kind=check,key&kind=leader").parse_change_kinds().unwrap();
        assert_eq!(kinds, [ChangeKind::Check, ChangeKind::Key, ChangeKind::Leader]);
        assert!(query("kind=checks").parse_change_kinds().unwrap_err().message.contains("one of node, instance"));
        assert_eq!(query("limit=5000").parse_change_limit(), Ok(1000));
        assert_eq!(query("").parse_change_limit(), Ok(100));
        assert!(query("limit=0").parse_change_limit().is_err() && query("limit=x").parse_change_limit().is_err());
        let now = Timestamp(10_000_000);
        assert_eq!(query("since=1h").parse_since(now), Ok(Some(Timestamp(6_400_000))));
        assert_eq!(query("since=1970-01-01T00:00:01Z").parse_since(now), Ok(Some(Timestamp(1000))));
        assert!(query("since=yesterday").parse_since(now).is_err());
    }
}
