//! Bodies of `/v1/kv/…`: serialization of entries, their client-side form, and parsing of write requests.

use base64::Engine as _;
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use serde::ser::SerializeStruct;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tribune_core::nacos_flags::{HAS_ATTRIBUTES, KEY_ROOT, own_flags};
use tribune_core::{
    Index, InvalidKvKey, KvChange, KvEntry, KvKey, KvPut, KvPutMode, KvValue, SessionId, Versioned, key_folder,
};

use crate::decode::or_default;
use crate::error::ApiError;
use crate::json::DisplayJson;
use crate::query_parameters::QueryParameters;

/// Default maximum size of a value, in bytes (`limits.kv_max_value_size`).
pub const VALUE_BYTES_MAX: usize = 512 * 1024;

/// An ID that no session has.
const UNUSED_SESSION_ID: &str = "00000000-0000-0000-0000-000000000000";

/// Error text for a request that lacks a required key.
pub const MISSING_KEY: &str = "Missing key name";

/// With `?recurse`, asks for a [`KvChangesBody`]. The value is the cursor of the last one, or empty.
pub const CHANGES_PARAMETER: &str = "changes";

/// Makes a blocking read of a locked key wait in line until the key is free. The value is the session that wants it.
pub const CONTENDER_PARAMETER: &str = "contender";

/// Follows the key of a Nacos configuration in the key of its attributes. No data ID contains a slash.
pub const NACOS_ATTRIBUTES_SUFFIX: &str = "/attributes";

/// The reason the path of a request cannot carry a key. Only a transaction reaches such a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidKeyName {
    /// No key can have this length.
    #[error(transparent)]
    Length(#[from] InvalidKvKey),
    /// The request would be rejected.
    #[error("it has a control character or an invisible one")]
    Unprintable,
    /// The request would be redirected to another key.
    #[error("a part of it between slashes is empty, \".\" or \"..\"")]
    NotNormalized,
}

/// JSON representation of an entry.
#[derive(Debug, Clone, Copy)]
pub struct KvEntryJson<'a>(pub &'a Versioned<KvEntry>);

impl Serialize for KvEntryJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Versioned { value: entry, created, modified } = self.0;
        let mut out = serializer.serialize_struct("DirEntry", 7)?;
        out.serialize_field("LockIndex", &entry.lock_index)?;
        out.serialize_field("Key", entry.key.as_str())?;
        out.serialize_field("Flags", &entry.flags)?;
        let value = (!entry.value.is_empty()).then_some(&entry.value);
        out.serialize_field("Value", &value.map(|value| DisplayJson(Base64Display::new(value.as_bytes(), &STANDARD))))?;
        if let Some(session) = &entry.session {
            out.serialize_field("Session", session.as_str())?;
        }
        out.serialize_field("CreateIndex", &created.0)?;
        out.serialize_field("ModifyIndex", &modified.0)?;
        out.end()
    }
}

/// What has changed under a prefix since a cursor. `E` is the form of an entry. Consul ignores [`CHANGES_PARAMETER`],
/// and responds with the list of all entries instead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct KvChangesBody<E> {
    /// The opaque position after these changes.
    pub cursor: String,
    /// Whether `entries` are all entries, and replace those that the client has.
    pub complete: bool,
    /// The current entries of the keys that were written, in the order of the keys.
    pub entries: Vec<E>,
    /// The keys that were deleted, including any that the client has never received.
    pub deleted: Vec<String>,
}

/// An entry as clients decode it. The field order matches Consul's Go client.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct KvPair {
    /// The key.
    pub key: String,
    /// Index at which the entry was created.
    pub create_index: u64,
    /// Index of the last modification.
    pub modify_index: u64,
    /// Number of times the key has been locked.
    pub lock_index: u64,
    /// An opaque number for use by the application.
    pub flags: u64,
    /// The value.
    #[serde(serialize_with = "write_value", deserialize_with = "read_value")]
    pub value: Vec<u8>,
    /// The session that holds the key, or empty.
    pub session: String,
}

impl KvPair {
    /// Returns whether this entry, stored at `key`, is a Nacos configuration that needs a second key for its
    /// attributes.
    pub fn has_nacos_attributes_at(&self, key: &str) -> bool {
        key.split('/').next() == Some(KEY_ROOT) && own_flags(self.flags) & HAS_ATTRIBUTES != 0
    }
}

/// Decodes base64; `null` is the empty value.
fn read_value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let text: Option<String> = Option::deserialize(deserializer)?;
    STANDARD.decode(text.unwrap_or_default()).map_err(serde::de::Error::custom)
}

fn write_value<S: Serializer>(value: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    (!value.is_empty()).then(|| STANDARD.encode(value)).serialize(serializer)
}

/// A key in the format of `kv export` and `kv import`. Also accepts the HTTP API's field names.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedKey {
    /// The name of the key.
    #[serde(alias = "Key")]
    pub key: String,
    /// An opaque number for applications.
    #[serde(default, alias = "Flags")]
    pub flags: u64,
    /// Base64-encoded.
    #[serde(default, alias = "Value", deserialize_with = "or_default")]
    pub value: String,
}

impl From<KvPair> for ExportedKey {
    fn from(pair: KvPair) -> Self {
        Self { key: pair.key, flags: pair.flags, value: STANDARD.encode(pair.value) }
    }
}

/// Returns key names as `?keys` lists them: each is truncated after the first separator that follows the prefix, and
/// duplicates are removed. The input is sorted, so duplicates are adjacent.
pub fn list_key_names<'a>(
    names: impl Iterator<Item = &'a str>,
    prefix: &'a str,
    separator: &'a str,
) -> impl Iterator<Item = &'a str> {
    let mut last: Option<&str> = None;
    names.filter_map(move |name| {
        let cut = key_folder(name, prefix, separator).unwrap_or(name);
        (last.replace(cut) != Some(cut)).then_some(cut)
    })
}

/// Fails for a key that the path of a request cannot carry.
pub fn check_key_name(key: &str) -> Result<(), InvalidKeyName> {
    KvKey::new(key)?;
    if key.contains(is_unprintable) {
        return Err(InvalidKeyName::Unprintable);
    }
    let mut segments = key.strip_suffix('/').unwrap_or(key).split('/');
    if segments.any(|segment| matches!(segment, "" | "." | "..")) {
        return Err(InvalidKeyName::NotNormalized);
    }
    Ok(())
}

/// Returns whether Go considers a character unprintable, for the characters that can occur in a path.
pub fn is_unprintable(c: char) -> bool {
    c.is_control() || matches!(c, '\u{ad}' | '\u{2028}' | '\u{2029}' | '\u{feff}') || (c.is_whitespace() && c != ' ')
}

/// Parses the key in a URL path. An empty key is an error.
pub fn parse_key(text: &str) -> Result<KvKey, ApiError> {
    if text.is_empty() {
        return Err(ApiError::bad_request(MISSING_KEY));
    }
    KvKey::new(text).map_err(|reason| ApiError::bad_request(format!("Invalid key: {reason}")))
}

/// Parses a PUT request.
pub fn parse_put(path: &str, query: &QueryParameters, body: &[u8]) -> Result<KvPut, ApiError> {
    let key = parse_key(path)?;
    let conditions = ["cas", "acquire", "release"].into_iter().filter(|name| query.get(name).is_some());
    if conditions.count() > 1 {
        return Err(conflict_error(query));
    }
    let flags = query.parse_number("flags")?.unwrap_or(0);
    let mode = if let Some(index) = query.parse_number("cas")? {
        KvPutMode::OnlyAt(Index(index))
    } else if let Some(id) = query.get("acquire") {
        KvPutMode::Acquire(parse_session_id(id)?)
    } else if let Some(id) = query.get("release") {
        KvPutMode::Release(parse_session_or_unused(id)?)
    } else {
        KvPutMode::Always
    };
    Ok(KvPut { key, value: KvValue::from(body), flags, mode })
}

/// Parses a DELETE request.
pub fn parse_delete(path: &str, query: &QueryParameters) -> Result<KvChange, ApiError> {
    if query.has_flag("recurse") {
        if query.get("cas").is_some() {
            return Err(conflict_error(query));
        }
        return Ok(KvChange::DeleteTree(path.into()));
    }
    let key = parse_key(path)?;
    Ok(KvChange::Delete { key, only_at: query.parse_number("cas")?.map(Index) })
}

/// Returns the error for parameters that exclude each other.
fn conflict_error(query: &QueryParameters) -> ApiError {
    ApiError::bad_request(format!("Conflicting flags: {}\n", query.encode_sorted()))
}

/// Parses the ID of a session that need not exist. A malformed ID is not an error, but an unknown session.
pub fn parse_session_or_unused(id: &str) -> Result<SessionId, ApiError> {
    parse_session_id(if id.is_empty() || SessionId::new(id).is_ok() { id } else { UNUSED_SESSION_ID })
}

/// Parses the ID of the session that acquires or holds a lock.
pub(crate) fn parse_session_id(id: &str) -> Result<SessionId, ApiError> {
    if id.is_empty() {
        return Err(ApiError::server_error("missing session"));
    }
    SessionId::new(id).map_err(|_| ApiError::server_error(format!("invalid session \"{id}\"")))
}

/// Returns the error for a body that exceeds the limit configured by `setting`.
pub fn body_too_large(bytes: u64, bytes_max: usize, setting: &str) -> ApiError {
    ApiError::new(413, format!("Request body({bytes} bytes) too large, max size: {bytes_max} bytes. See {setting}."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::{Layout, to_vec};

    fn entry(value: &[u8], session: Option<&str>) -> Versioned<KvEntry> {
        let session = session.map(|id| SessionId::new(id).unwrap());
        let key = KvKey::new("a/<b>").unwrap();
        let value = KvEntry { key, value: value.into(), flags: 7, lock_index: 1, session };
        Versioned { value, created: Index(3), modified: Index(4) }
    }

    fn json(entry: &Versioned<KvEntry>) -> String {
        String::from_utf8(to_vec(&KvEntryJson(entry), Layout::Compact).unwrap()).unwrap()
    }

    #[test]
    fn entry_json_matches_consul() {
        assert_eq!(
            json(&entry(b"hello<", None)),
            r#"{"LockIndex":1,"Key":"a/\u003cb\u003e","Flags":7,"Value":"aGVsbG88","CreateIndex":3,"ModifyIndex":4}"#
        );
        let held = json(&entry(b"", Some("C0477FCC-d9d7-9872-067c-d1cbf7cf237c")));
        assert!(held.contains(r#""Value":null,"Session":"c0477fcc-d9d7-9872-067c-d1cbf7cf237c","CreateIndex""#));
        let read: KvPair = serde_json::from_str(&held).unwrap();
        assert_eq!((read.value.len(), read.lock_index, read.flags), (0, 1, 7));
        let read: KvPair = serde_json::from_str(&json(&entry(&[0, 255], None))).unwrap();
        assert_eq!((read.value, read.session), (vec![0, 255], String::new()));
    }

    #[test]
    fn key_names_are_truncated_at_the_separator_and_deduplicated() {
        let all = ["a", "a/", "a/b", "a/b/c", "a/b/d", "a/e", "ab/c"];
        let cut = |prefix: &'static str, separator: &'static str| -> Vec<&str> {
            let under = all.into_iter().filter(|name| name.starts_with(prefix));
            list_key_names(under, prefix, separator).collect()
        };
        assert_eq!(cut("", ""), all);
        assert_eq!(cut("", "/"), ["a", "a/", "ab/"]);
        assert_eq!(cut("a/", "/"), ["a/", "a/b", "a/b/", "a/e"]);
        assert_eq!(cut("a", "b/"), ["a", "a/", "a/b", "a/b/", "a/e", "ab/"]);
    }

    #[test]
    fn a_name_must_survive_the_path_of_a_request() {
        for name in ["a", "a/", " a b ", "50%?#", "a..b/.c", "é"] {
            assert_eq!(check_key_name(name), Ok(()), "{name}");
        }
        for name in ["", "/", "/a", "a//b", "a//", ".", "a/../b", "a\n", "a\u{a0}b"] {
            assert!(check_key_name(name).is_err(), "{name}");
        }
    }

    #[test]
    fn conflicting_or_invalid_parameters_are_rejected() {
        let query = |raw| QueryParameters::parse(raw).unwrap();
        let refused = |raw| parse_put("k", &query(raw), b"").unwrap_err();
        assert_eq!(refused("release=a b&cas=1").message, "Conflicting flags: cas=1&release=a+b\n");
        assert_eq!(refused("flags=-1").message, "strconv.ParseUint: parsing \"-1\": invalid syntax");
        assert_eq!(
            refused("cas=18446744073709551616").message,
            "strconv.ParseUint: parsing \"18446744073709551616\": value out of range"
        );
        assert_eq!(refused("acquire=").message, "missing session");
        assert_eq!(refused("acquire=x").message, "invalid session \"x\"");
        assert_eq!(parse_put("", &query(""), b"").unwrap_err().message, MISSING_KEY);
        assert_eq!(parse_delete("", &query("")).unwrap_err().message, MISSING_KEY);
        assert_eq!(parse_delete("k", &query("recurse&cas=1")).unwrap_err().status, 400);
        assert_eq!(parse_delete("", &query("recurse")).unwrap(), KvChange::DeleteTree("".into()));
    }
}
