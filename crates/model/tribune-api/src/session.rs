//! Bodies of `/v1/session/…`: the create request, serialization of sessions, and their client-side form.

use std::time::Duration;

use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use tribune_core::{CheckId, NodeName, Session, SessionBehavior, Versioned};

use crate::decode::{self, DecodeError, DecodeReason, ObjectDecoder, or_default, parse_body};
use crate::duration::GoDuration;

/// Default lock delay of a session from another datacenter. A holder that is cut off needs up to the usual TTL of 15
/// seconds to notice, and then time to stop.
pub const REMOTE_LOCK_DELAY: Duration = Duration::from_secs(25);

/// Default minimum TTL (`session_ttl_min`).
pub const TTL_MIN: Duration = Duration::from_secs(10);

/// Maximum TTL.
pub const TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The query parameter with which an agent tells another datacenter that it has filled in `Node`, and not the client.
/// Consul and older versions ignore it.
pub const DEFAULT_NODE_PARAMETER: &str = "default-node";

/// Separates the datacenter from the agent in the `Node` of a session that belongs to no catalog node.
pub const LABEL_SEPARATOR: char = '/';

/// Body of `/v1/session/create`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionCreateRequest {
    /// Human-readable name.
    pub name: String,
    /// The node that the session belongs to; empty means the agent's node.
    pub node: String,
    /// How long the session's keys cannot be acquired after it ends; `None` selects the default.
    pub lock_delay: Option<Duration>,
    /// `release` or `delete`; empty means `release`.
    pub behavior: String,
    /// TTL as given in the request, or empty.
    pub ttl: String,
    /// Node checks; `None` selects the node's liveness check.
    pub node_checks: Option<Vec<String>>,
    /// Service checks.
    pub service_checks: Option<Vec<String>>,
    /// Legacy field for checks of both kinds. An empty list disables the default check.
    pub checks: Option<Vec<String>>,
}

impl SessionCreateRequest {
    /// Decodes a request body, which may be empty. Unknown keys are ignored, as Consul does on this endpoint.
    pub fn from_body(body: &[u8]) -> Result<Self, DecodeError> {
        let mut object = ObjectDecoder::new(if body.is_empty() { Value::Null } else { parse_body(body)? })?;
        let read = Self {
            name: object.take_text(&["Name"])?,
            node: object.take_text(&["Node"])?,
            lock_delay: object.take_nested(&["LockDelay"], lock_delay)?,
            behavior: object.take_text(&["Behavior"])?,
            ttl: object.take_text(&["TTL"])?,
            node_checks: object.take_nested(&["NodeChecks"], decode::decode_texts)?,
            service_checks: object.take_nested(&["ServiceChecks"], service_checks)?,
            checks: object.take_nested(&["Checks"], decode::decode_texts)?,
        };
        object.refuse_enterprise()?;
        Ok(read)
    }

    /// Returns `body` with `node` as its `Node`, or `None` if it already names a node or is invalid.
    pub fn with_default_node(body: &[u8], node: &NodeName) -> Option<Vec<u8>> {
        Self::from_body(body).ok().filter(|request| request.node.is_empty())?;
        let mut fields = match parse_body(body) {
            Ok(Value::Object(fields)) => fields,
            _ => serde_json::Map::new(),
        };
        fields.retain(|key, _| !key.eq_ignore_ascii_case("Node"));
        fields.insert("Node".to_owned(), node.as_str().into());
        serde_json::to_vec(&fields).ok()
    }
}

/// Decodes a Go duration string or a number, which is in seconds if below 1000 and in nanoseconds otherwise.
fn lock_delay(value: Value) -> Result<Duration, DecodeError> {
    let span = match &value {
        Value::String(text) => {
            text.parse().map_err(|reason| DecodeError::from_reason(DecodeReason::Duration(reason)))?
        }
        Value::Number(number) => {
            let given = number.as_i64().or_else(|| number.as_f64().map(|float| float as i64)).unwrap_or(0);
            GoDuration(if given < 1000 { given.saturating_mul(1_000_000_000) } else { given })
        }
        _ => {
            return Err(DecodeError::from_reason(DecodeReason::Invalid("LockDelay must be a duration".to_owned())));
        }
    };
    Ok(span.to_positive_duration().unwrap_or_default())
}

/// Decodes `[{"ID": …}]`.
fn service_checks(value: Value) -> Result<Vec<String>, DecodeError> {
    let Value::Array(items) = value else {
        return Err(DecodeError::from_reason(DecodeReason::Invalid("ServiceChecks must be a list".to_owned())));
    };
    let read = |item: Value| {
        let mut object = ObjectDecoder::new(item)?;
        let id = object.take_text(&["ID"])?;
        object.refuse_enterprise()?;
        Ok(id)
    };
    items.into_iter().map(read).collect()
}

/// JSON representation of a session.
#[derive(Debug, Clone, Copy)]
pub struct SessionJson<'a>(pub &'a Versioned<Session>);

impl Serialize for SessionJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Versioned { value: session, created, modified } = self.0;
        let mut out = serializer.serialize_struct("Session", 10)?;
        out.serialize_field("ID", session.id.as_str())?;
        out.serialize_field("Name", &session.name)?;
        out.serialize_field("Node", session.node.as_str())?;
        out.serialize_field("LockDelay", &GoDuration::from(session.lock_delay).0)?;
        out.serialize_field("Behavior", behavior_text(session.behavior))?;
        out.serialize_field("TTL", &session.ttl_text)?;

        let ids = session.node_checks.as_ref();
        out.serialize_field("NodeChecks", &ids.map(|ids| ids.iter().map(CheckId::as_str).collect::<Vec<_>>()))?;
        let ids = session.service_checks.as_ref();
        out.serialize_field("ServiceChecks", &ids.map(|ids| ids.iter().map(ServiceCheckIdJson).collect::<Vec<_>>()))?;
        out.serialize_field("CreateIndex", &created.0)?;
        out.serialize_field("ModifyIndex", &modified.0)?;
        out.end()
    }
}

struct ServiceCheckIdJson<'a>(&'a CheckId);

impl Serialize for ServiceCheckIdJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = serializer.serialize_struct("ServiceCheck", 2)?;
        out.serialize_field("ID", self.0.as_str())?;
        out.serialize_field("Namespace", "")?;
        out.end()
    }
}

fn behavior_text(behavior: SessionBehavior) -> &'static str {
    match behavior {
        SessionBehavior::Release => "release",
        SessionBehavior::Delete => "delete",
    }
}

/// The response to `/v1/session/create`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionCreateResponse {
    /// ID of the new session.
    #[serde(rename = "ID")]
    pub id: String,
}

/// A session as clients decode it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SessionEntry {
    /// Session ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Human-readable name.
    pub name: String,
    /// The node that the session belongs to.
    pub node: String,
    /// How long the session's keys cannot be acquired after it ends, in nanoseconds.
    pub lock_delay: u64,
    /// `release` or `delete`.
    pub behavior: String,
    /// Time to live, or empty.
    #[serde(rename = "TTL")]
    pub ttl: String,
    /// IDs of the node checks that the session depends on.
    #[serde(deserialize_with = "or_default")]
    pub node_checks: Vec<String>,
    /// Index at which the session was created.
    pub create_index: u64,
    /// Index of the last modification.
    pub modify_index: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(body: &str) -> SessionCreateRequest {
        SessionCreateRequest::from_body(body.as_bytes()).unwrap()
    }

    #[test]
    fn lock_delay_accepts_three_formats() {
        for (given, nanos) in [
            (r#""5s""#, 5_000_000_000),
            ("20", 20_000_000_000),
            ("999", 999_000_000_000),
            ("1000", 1000),
            ("61000000000", 61_000_000_000),
            ("0", 0),
            (r#""0s""#, 0),
            ("-5", 0),
        ] {
            let delay = read(&format!(r#"{{"lockdelay":{given}}}"#)).lock_delay;
            assert_eq!(delay, Some(Duration::from_nanos(nanos)), "{given}");
        }
        assert_eq!(read(r#"{"LockDelay":null}"#).lock_delay, None);

        let error = SessionCreateRequest::from_body(br#"{"LockDelay":"x"}"#).unwrap_err();
        assert_eq!(error.to_string(), "time: invalid duration \"x\"");
    }

    #[test]
    fn the_default_node_is_added_only_to_a_valid_body_without_one() {
        let node = NodeName::new("agent").unwrap();
        for (body, expected) in [
            ("", Some(r#"{"Node":"agent"}"#)),
            ("null", Some(r#"{"Node":"agent"}"#)),
            (r#"{"Checks":[],"node":""}"#, Some(r#"{"Checks":[],"Node":"agent"}"#)),
            (r#"{"NODE":"other"}"#, None),
            ("{", None),
        ] {
            let completed = SessionCreateRequest::with_default_node(body.as_bytes(), &node);
            assert_eq!(completed.as_deref(), expected.map(str::as_bytes), "{body}");
        }
    }

    #[test]
    fn empty_body_uses_defaults() {
        let defaults = SessionCreateRequest {
            name: String::new(),
            node: String::new(),
            lock_delay: None,
            behavior: String::new(),
            ttl: String::new(),
            node_checks: None,
            service_checks: None,
            checks: None,
        };
        assert_eq!(read(""), defaults);
        assert_eq!(read("{}"), defaults);
        assert_eq!(read(r#"{"checks":[],"later":1}"#).checks, Some(vec![]));

        let body = r#"{"ServiceChecks":[{"ID":"c"}],"NodeChecks":["n"],"TTL":"90s"}"#;
        let named = read(body);
        assert_eq!(named.service_checks, Some(vec!["c".to_owned()]));
        assert_eq!((named.node_checks, named.ttl.as_str()), (Some(vec!["n".to_owned()]), "90s"));
    }
}
