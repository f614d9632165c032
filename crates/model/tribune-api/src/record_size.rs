//! The size limit for a single record: a service, check, node, session or prepared query. Each request body is measured
//! as a whole before its fields are decoded, so that no field is unbounded.

use serde_json::Value;

use crate::decode::{DecodeError, DecodeReason};

/// Maximum bytes of text in one record, including all keys and values. Typical records have a few kilobytes; the most
/// metadata that Consul accepts for a node and its service together is 90 kilobytes.
pub const RECORD_BYTES_MAX: usize = 128 << 10;

/// Fixed overhead counted per string, list and key, which also limits the number of empty ones.
const TEXT_BYTES: usize = 24;

/// Fields with their own limits, as (parent key, key): KV values (`limits.kv_max_value_size`), the rules of a policy,
/// and check output, which is truncated.
const LIMITED_ELSEWHERE: [(&str, &str); 5] =
    [("KV", "Value"), ("", "Rules"), ("", "Output"), ("Check", "Output"), ("Checks", "Output")];

/// Maximum memory for the objects, lists and values of a parsed body, without their text: a fixed part, which fits a
/// transaction of short operations, and a multiple of the body's length, which fits any record with real content.
const PARSED_BYTES_MIN: usize = 512 << 10;
const PARSED_BYTES_PER_BYTE: usize = 16;
/// Approximate memory of a parsed object with a few fields, of a short list, and of each further field or item.
const OBJECT_BYTES: usize = 640;
const LIST_BYTES: usize = 128;
const VALUE_BYTES: usize = 64;

/// Rejects JSON that would take far more memory when parsed. `[{"":0},…]` takes a hundred times its length.
pub(crate) fn check_expansion(body: &[u8]) -> Result<(), DecodeError> {
    let bytes_max = PARSED_BYTES_MIN + PARSED_BYTES_PER_BYTE * body.len();
    if body.len() * OBJECT_BYTES <= bytes_max {
        return Ok(());
    }
    let mut parsed_bytes = 0;
    let mut is_in_string = false;
    let mut bytes = body.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            _ if is_in_string => {}
            b'{' => parsed_bytes += OBJECT_BYTES,
            b'[' => parsed_bytes += LIST_BYTES,
            b',' => parsed_bytes += VALUE_BYTES,
            _ => {}
        }
        if parsed_bytes > bytes_max {
            let text = "too many objects, lists and values: split them into several requests";
            return Err(DecodeError::from_reason(DecodeReason::Malformed(text.to_owned())));
        }
    }
    Ok(())
}

/// Rejects a body that contains a record larger than [`RECORD_BYTES_MAX`].
pub(crate) fn check_body(body: &Value) -> Result<(), DecodeError> {
    check_record("", body)
}

fn check_record(key: &str, record: &Value) -> Result<(), DecodeError> {
    let bytes = measure_text(key, record)?;
    if bytes <= RECORD_BYTES_MAX {
        return Ok(());
    }
    let fields = record.as_object().into_iter().flatten();
    let weighed = fields.filter_map(|(name, value)| Some((measure_text(name, value).ok()?, name)));
    let longest = weighed.max().map_or(String::new(), |(_, name)| format!(", most of them in {name:.64}"));
    let text =
        format!("Request contains a record with {bytes} bytes of text{longest}: the limit is {RECORD_BYTES_MAX}");
    Err(DecodeError::from_reason(DecodeReason::Invalid(text)))
}

/// Returns the size in bytes of the value under `key`. Objects in a list count as separate records.
fn measure_text(key: &str, value: &Value) -> Result<usize, DecodeError> {
    Ok(match value {
        Value::String(text) => TEXT_BYTES + text.len(),
        Value::Array(items) => items.iter().try_fold(TEXT_BYTES, |bytes, item| match item {
            Value::Object(_) => check_record(key, item).map(|()| bytes),
            _ => measure_text(key, item).map(|more| bytes + more),
        })?,
        Value::Object(fields) => fields.iter().try_fold(0, |bytes, (name, value)| {
            let more = if is_limited_elsewhere(key, name) { 0 } else { measure_text(name, value)? };
            Ok(bytes + TEXT_BYTES + name.len() + more)
        })?,
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    })
}

fn is_limited_elsewhere(object: &str, key: &str) -> bool {
    LIMITED_ELSEWHERE.iter().any(|(within, name)| within.eq_ignore_ascii_case(object) && name.eq_ignore_ascii_case(key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::{AgentCheckDefinition, CheckUpdate, ServiceDefinition};
    use crate::catalog::{DeregistrationBody, RegistrationBody};
    use crate::coordinate::CoordinateUpdate;
    use crate::prepared_query::decode_prepared_query;
    use crate::session::SessionCreateRequest;

    /// Fills known and unknown fields of every body with oversized values of every type.
    #[test]
    fn record_size_limit_covers_every_field() {
        let long = "x".repeat(RECORD_BYTES_MAX);
        let many = serde_json::to_string(&vec!["tag"; 10_000]).unwrap();
        let pairs: serde_json::Map<_, _> = (0..10_000).map(|at| (at.to_string(), "x".into())).collect();
        let pairs = serde_json::to_string(&pairs).unwrap();
        let forms = [
            format!("\"{long}\""),
            format!("[\"{long}\"]"),
            many,
            format!("{{\"key\":\"{long}\"}}"),
            format!("{{\"{long}\":\"value\"}}"),
            pairs,
        ];

        let fields = "Name Address Tags Meta Notes AnyOther";
        for field in fields.split_ascii_whitespace() {
            for form in &forms {
                for body in [
                    format!("{{\"{field}\":{form}}}"),
                    format!("{{\"Service\":{{\"{field}\":{form}}}}}"),
                    format!("{{\"Checks\":[{{\"{field}\":{form}}}]}}"),
                ] {
                    let body = body.as_bytes();
                    let refusals = [
                        ServiceDefinition::from_body(body).err(),
                        AgentCheckDefinition::from_body(body).err(),
                        CheckUpdate::from_body(body).err(),
                        RegistrationBody::from_body(body).err(),
                        DeregistrationBody::from_body(body).err(),
                        SessionCreateRequest::from_body(body).err(),
                        CoordinateUpdate::from_body(body).err(),
                    ];
                    let refusals = refusals.into_iter().map(|refusal| refusal.map(crate::ApiError::from));
                    for refusal in refusals.chain([decode_prepared_query(body).err()]) {
                        let refusal = refusal.expect(field);
                        assert_eq!(refusal.status, 400);
                        assert!(refusal.message.contains("the limit is 131072"), "{}", refusal.message);
                        assert!(refusal.message.len() < 300);
                    }
                }
            }
        }
    }

    #[test]
    fn a_body_cannot_expand_far_beyond_its_length() {
        let list_of = |item: &str, count| format!("{{\"Checks\":[{}]}}", vec![item; count].join(","));
        for item in ["{}", r#"{"":0}"#, "[[[[0]]]]", "0"] {
            let refusal = crate::decode::parse_body(list_of(item, 100_000).as_bytes()).unwrap_err();
            assert!(refusal.to_string().contains("too many objects"), "{item}: {refusal}");
        }
        assert!(check_expansion(list_of(r#"{"KV":{"Verb":"get","Key":"a"}}"#, 128).as_bytes()).is_ok());
        assert!(check_expansion(list_of(r#"{"Name":"port","TCP":"db:1","Interval":"9s"}"#, 2000).as_bytes()).is_ok());
        assert!(check_expansion(format!(r#""\"{}""#, "{[,".repeat(100_000)).as_bytes()).is_ok(), "text is not counted");
    }

    #[test]
    fn largest_consul_metadata_fits_the_limit() {
        let pair = |at: usize| (format!("{at:0>128}"), "x".repeat(512).into());
        let meta: serde_json::Map<_, _> = (0..64).map(pair).collect();
        let body = serde_json::json!({
            "Node": "n", "Address": "10.0.0.1", "NodeMeta": meta, "Service": {"Service": "web", "Meta": meta}
        });
        assert!(RegistrationBody::from_body(body.to_string().as_bytes()).is_ok());
    }

    #[test]
    fn size_limit_applies_per_record() {
        let notes = "x".repeat(120_000);
        let check = format!("{{\"Name\":\"c\",\"TTL\":\"9s\",\"Notes\":\"{notes}\"}}");
        let body = format!("{{\"Name\":\"web\",\"Checks\":[{check},{check}]}}");
        assert_eq!(ServiceDefinition::from_body(body.as_bytes()).unwrap().checks.len(), 2);
        let output = format!("{{\"Status\":\"passing\",\"Output\":\"{}\"}}", "x".repeat(900_000));
        assert!(CheckUpdate::from_body(output.as_bytes()).is_ok(), "the beginning is kept");
        let value = "eHh4".repeat(100_000);
        let op = format!("[{{\"KV\":{{\"Verb\":\"set\",\"Key\":\"a\",\"Value\":\"{value}\"}}}}]");
        assert!(crate::convert::decode_transaction(op.as_bytes(), 512 << 10).unwrap().is_ok());
        let node = format!("[{{\"Node\":{{\"Verb\":\"set\",\"Node\":{{\"Address\":\"{value}\"}}}}}}]");
        assert_eq!(crate::convert::decode_transaction(node.as_bytes(), 512 << 10).unwrap_err().status, 400);
    }
}
