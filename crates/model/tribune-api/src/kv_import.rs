//! Parses the keys that `kv import` and the web UI import. [`KvImport`] then checks and writes them for both.

mod writer;

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use tribune_core::KvKey;

use crate::decode::{DecodeError, DecodeReason, ObjectDecoder};
use crate::kv::KvPair;

pub use writer::{FailedRequestOutcome, KvImport, KvImportError, KvImportTarget};

/// The fields of `GET /v1/kv/?recurse` that an import cannot set.
const RESPONSE_FIELDS: [&str; 4] = ["LockIndex", "Session", "CreateIndex", "ModifyIndex"];

/// The reason an import cannot be used, with the position of the entry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidKvImport(String);

/// Parses a list in the format of `kv export` or of `GET /v1/kv/?recurse`.
pub fn parse_import(text: &str) -> Result<Vec<KvPair>, InvalidKvImport> {
    let entries: Vec<Value> = serde_json::from_str(text).map_err(|error| InvalidKvImport(error.to_string()))?;
    let mut pairs: Vec<KvPair> = Vec::with_capacity(entries.len());
    let mut positions = BTreeMap::new();
    for (position, entry) in entries.into_iter().enumerate() {
        let refuse = |reason: String| InvalidKvImport(format!("entry {}: {reason}", position + 1));
        let pair = decode_entry(entry).map_err(|error| refuse(error.to_string()))?;
        if let Some(earlier) = positions.insert(pair.key.clone(), position)
            && pairs[earlier] != pair
        {
            return Err(refuse(format!("entry {} gives the key {:?} another value; keep one", earlier + 1, pair.key)));
        }
        pairs.push(pair);
    }
    Ok(pairs)
}

/// Decodes base64. Ignores whitespace, because the program `base64` wraps its output.
pub fn decode_wrapped_base64(text: &str) -> Result<Vec<u8>, base64::DecodeError> {
    STANDARD.decode(text.split_ascii_whitespace().collect::<String>())
}

fn decode_entry(entry: Value) -> Result<KvPair, DecodeError> {
    let invalid = |reason: String| DecodeError::from_reason(DecodeReason::Invalid(reason));
    let mut object = ObjectDecoder::new(entry)?;
    let key = object.take_text(&["key"])?;
    let encoded = object.take_text(&["value"])?;
    let flags = object.take_nested(&["flags"], |flags| {
        flags.as_u64().ok_or_else(|| invalid(format!("flags must be an unsigned integer, not {flags}")))
    })?;
    object.skip_fields(&RESPONSE_FIELDS)?;
    object.refuse_enterprise()?;
    object.finish(())?;

    KvKey::new(key.as_str()).map_err(|error| invalid(error.to_string()))?;
    let value = decode_wrapped_base64(&encoded)
        .map_err(|error| invalid(format!("the value of {key:?} must be encoded in base64: {error}")))?;
    Ok(KvPair { key, value, flags: flags.unwrap_or(0), ..KvPair::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exports_and_api_responses_are_accepted() {
        let text = r#"[{"key": "a", "flags": 18446744073709551615, "value": "MT\r\nAw\n"},
            {"LockIndex": 1, "Key": "b", "Flags": 0, "Value": null, "Session": "s", "CreateIndex": 2, "ModifyIndex": 3}]"#;
        let pairs = parse_import(text).unwrap();
        let found: Vec<_> = pairs.iter().map(|pair| (pair.key.as_str(), pair.flags, pair.value.as_slice())).collect();
        assert_eq!(found, [("a", u64::MAX, &b"100"[..]), ("b", 0, b"")]);
    }

    #[test]
    fn an_invalid_entry_is_named() {
        for (entry, reason) in [
            (r#"{"key": "b", "vaule": "MQ=="}"#, "unknown field \"vaule\""),
            (r#"{"key": "b", "value": "plain text"}"#, "must be encoded in base64"),
            (r#"{"key": "b", "flags": -1}"#, "unsigned integer"),
            (r#"{"key": "b", "namespace": "shop"}"#, "Namespace"),
            (r#"{"value": "MQ=="}"#, "must not be empty"),
            (r#"{"key": "a", "value": "Mg=="}"#, "entry 1 gives the key \"a\" another value"),
        ] {
            let error =
                parse_import(&format!(r#"[{{"key": "a", "value": "MQ=="}}, {entry}]"#)).unwrap_err().to_string();
            assert!(error.starts_with("entry 2: ") && error.contains(reason), "{entry}: {error}");
        }
    }
}
