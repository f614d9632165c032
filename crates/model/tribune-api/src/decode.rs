//! JSON decoding with the semantics of Go's struct decoding: keys are case-insensitive, `null` equals absent, the last
//! of duplicate keys wins, and unknown keys are rejected by name.
//!
//! An [`ObjectDecoder`] is consumed field by field, and any field left over is unknown. Request bodies and
//! configuration values share the decoder, so both accept the same spellings. An error gives its location in
//! [`DecodeError::path`], and the caller adds the context.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

use crate::duration::{GoDuration, InvalidDuration};
use crate::error::ApiError;
use crate::record_size;

/// Initial capacity of the key list, enough for most objects to avoid reallocation.
const USUAL_KEYS: usize = 32;

/// An error decoding a request body or a configuration value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodeError {
    /// Location as dot-separated keys; empty at the top level.
    pub path: String,
    /// The cause.
    pub reason: DecodeReason,
}

/// The reason a value failed to decode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DecodeReason {
    /// The input is empty.
    Empty,
    /// The input ends in the middle of a value.
    Truncated,
    /// The input is not valid JSON.
    Malformed(String),
    /// An unknown key, which is the last element of the path.
    UnknownField {
        /// The key as spelled in the input.
        name: String,
        /// The keys that are valid here.
        known: Vec<&'static str>,
    },
    /// A key appears more than once with different capitalization.
    Ambiguous {
        /// The field.
        name: &'static str,
    },
    /// A value has the wrong type.
    WrongType {
        /// The actual type (`number`, `string`, …).
        found: &'static str,
        /// The expected type, by its Go name.
        expected: &'static str,
    },
    /// A number is out of range.
    OutOfRange {
        /// The number.
        value: String,
        /// Inclusive minimum.
        min: i64,
        /// Inclusive maximum.
        max: i64,
    },
    /// A string is not a valid duration.
    Duration(InvalidDuration),
    /// A Consul feature that Tribune does not support, with advice on what to do instead.
    Unsupported(&'static str),
    /// A validation failure, with the message for the caller.
    Invalid(String),
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = if self.path.is_empty() { "the top level" } else { &self.path };
        match &self.reason {
            DecodeReason::Empty => f.write_str("EOF"),
            DecodeReason::Truncated => f.write_str("unexpected EOF"),
            DecodeReason::Malformed(cause) => write!(f, "json: {cause}"),
            DecodeReason::UnknownField { name, .. } => write!(f, "json: unknown field {name:?}"),
            DecodeReason::Ambiguous { name } => {
                write!(f, "json: {name} is specified more than once with different capitalization")
            }
            DecodeReason::WrongType { found, expected } => {
                write!(f, "json: cannot unmarshal {found} into {path} of type {expected}")
            }
            DecodeReason::OutOfRange { value, min, max } => {
                write!(f, "json: {value} is out of range for {path}: it must be between {min} and {max}")
            }
            DecodeReason::Duration(reason) => reason.fmt(f),
            DecodeReason::Unsupported(subject) => write!(f, "{path} cannot be used: {subject}"),
            DecodeReason::Invalid(rule) => f.write_str(rule),
        }
    }
}

impl std::error::Error for DecodeError {}

impl From<DecodeError> for ApiError {
    fn from(error: DecodeError) -> Self {
        match error.reason {
            DecodeReason::Unsupported(_) | DecodeReason::Invalid(_) => Self::bad_request(error.to_string()),
            _ => Self::bad_request(format!("Request decode failed: {error}")),
        }
    }
}

impl DecodeError {
    /// Creates an error at the value being decoded.
    pub fn from_reason(reason: DecodeReason) -> Self {
        Self { path: String::new(), reason }
    }

    fn with_parent_key(mut self, key: &str) -> Self {
        self.path = if self.path.is_empty() { key.to_owned() } else { format!("{key}.{}", self.path) };
        self
    }

    fn wrong_type(found: &Value, expected: &'static str) -> Self {
        let found = match found {
            Value::Null => "null",
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        Self::from_reason(DecodeReason::WrongType { found, expected })
    }
}

/// Parses the first JSON value of a body and ignores the rest, as Go's decoder does. Rejects nesting deeper than 128
/// levels (in the parser), records larger than [`record_size::RECORD_BYTES_MAX`], and bodies that consist of little but
/// brackets and commas.
pub fn parse_body(body: &[u8]) -> Result<Value, DecodeError> {
    if body.iter().all(u8::is_ascii_whitespace) {
        return Err(DecodeError::from_reason(DecodeReason::Empty));
    }
    record_size::check_expansion(body)?;
    let mut reader = serde_json::Deserializer::from_slice(body);
    let value = Value::deserialize(&mut reader).map_err(|error| {
        DecodeError::from_reason(if error.is_eof() {
            DecodeReason::Truncated
        } else {
            DecodeReason::Malformed(error.to_string())
        })
    })?;
    record_size::check_body(&value)?;
    Ok(value)
}

/// A JSON object that is consumed field by field. Each field is identified by a list of case-insensitive keys: the
/// first is the name used in errors, the others are alternative spellings.
#[derive(Debug)]
pub struct ObjectDecoder {
    left: Vec<(String, Value)>,
    known: Vec<&'static str>,
    requires_units: bool,
}

impl ObjectDecoder {
    /// Accepts an object, or `null` as an empty one.
    pub fn new(value: Value) -> Result<Self, DecodeError> {
        match value {
            Value::Object(map) => Ok(Self {
                left: map.into_iter().collect(),
                known: Vec::with_capacity(USUAL_KEYS),
                requires_units: false,
            }),
            Value::Null => Ok(Self { left: Vec::new(), known: Vec::new(), requires_units: false }),
            other => Err(DecodeError::wrong_type(&other, "object")),
        }
    }

    /// Rejects durations without a unit from now on. A program that writes `30` means nanoseconds, but no person does.
    pub fn require_units(&mut self) {
        self.requires_units = true;
    }

    /// Takes a field's value, or `None` if it is absent or `null`. If several spellings are present, the first in
    /// `keys` wins. Two capitalizations of one spelling are an error.
    pub fn take_value(&mut self, keys: &[&'static str]) -> Result<Option<Value>, DecodeError> {
        self.known.extend(keys);
        let mut found = None;
        for key in keys {
            // Most fields are absent.
            if !self.left.iter().any(|(name, _)| name.len() == key.len()) {
                continue;
            }

            let mut matching = None;
            let mut is_ambiguous = false;
            self.left.retain_mut(|(name, value)| {
                let matches = name.eq_ignore_ascii_case(key);
                if matches && !value.is_null() {
                    is_ambiguous |= matching.replace(value.take()).is_some();
                }
                !matches
            });

            if is_ambiguous {
                return Err(
                    DecodeError::from_reason(DecodeReason::Ambiguous { name: keys[0] }).with_parent_key(keys[0])
                );
            }
            found = found.or(matching);
        }
        Ok(found)
    }

    /// Takes a string; absent is empty.
    pub fn take_text(&mut self, keys: &[&'static str]) -> Result<String, DecodeError> {
        Ok(self.take_nested(keys, decode_text)?.unwrap_or_default())
    }

    /// Takes an optional boolean.
    pub fn take_bool(&mut self, keys: &[&'static str]) -> Result<Option<bool>, DecodeError> {
        self.take_nested(keys, |value| value.as_bool().ok_or_else(|| DecodeError::wrong_type(&value, "bool")))
    }

    /// Takes an optional integer within `range`.
    pub fn take_integer(
        &mut self,
        keys: &[&'static str],
        range: RangeInclusive<i64>,
    ) -> Result<Option<i64>, DecodeError> {
        self.take_nested(keys, |value| {
            let Value::Number(number) = &value else { return Err(DecodeError::wrong_type(&value, "int")) };
            match number.as_i64() {
                Some(integer) if range.contains(&integer) => Ok(integer),
                None if number.as_f64().is_some_and(|float| float.fract() != 0.0) => {
                    Err(DecodeError::wrong_type(&value, "int"))
                }
                _ => Err(DecodeError::from_reason(DecodeReason::OutOfRange {
                    value: number.to_string(),
                    min: *range.start(),
                    max: *range.end(),
                })),
            }
        })
    }

    /// Takes an integer from zero to `max`; absent is zero.
    pub fn take_count<T>(&mut self, keys: &[&'static str], max: T) -> Result<T, DecodeError>
    where
        T: Default + TryFrom<i64> + TryInto<i64>,
    {
        let number = self.take_integer(keys, 0..=max.try_into().unwrap_or(i64::MAX))?;
        Ok(number.and_then(|number| T::try_from(number).ok()).unwrap_or_default())
    }

    /// Takes a Go duration string or a number of nanoseconds. Returns `None` if it is absent or not positive.
    pub fn take_duration(&mut self, keys: &[&'static str]) -> Result<Option<Duration>, DecodeError> {
        Ok(self.take_go_duration(keys)?.and_then(GoDuration::to_positive_duration))
    }

    /// Like [`ObjectDecoder::take_duration`], but maps a negative value to zero so that the caller can reject it.
    pub fn take_duration_if_set(&mut self, keys: &[&'static str]) -> Result<Option<Duration>, DecodeError> {
        let set = self.take_go_duration(keys)?.filter(|span| span.0 != 0);
        Ok(set.map(|span| span.to_positive_duration().unwrap_or_default()))
    }

    /// Takes a duration as given, which may be negative.
    pub fn take_go_duration(&mut self, keys: &[&'static str]) -> Result<Option<GoDuration>, DecodeError> {
        let requires_units = self.requires_units;
        self.take_nested(keys, |value| match &value {
            Value::Number(number) if requires_units && number.as_f64() != Some(0.0) => {
                let rule = format!("{} needs a unit and quotes, such as \"{number}s\"", keys[0]);
                Err(DecodeError::from_reason(DecodeReason::Invalid(rule)))
            }
            Value::String(text) if text.is_empty() => Ok(GoDuration(0)),
            Value::String(text) => {
                text.parse().map_err(|reason| DecodeError::from_reason(DecodeReason::Duration(reason)))
            }
            Value::Number(number) => {
                // Go reads such a number as a float and drops the fraction.
                let nanos = number.as_i64().or_else(|| number.as_f64().map(|float| float as i64));
                Ok(GoDuration(nanos.unwrap_or_default()))
            }
            other => Err(DecodeError::wrong_type(other, "duration")),
        })
    }

    /// Takes a list of strings.
    pub fn take_texts(&mut self, keys: &[&'static str]) -> Result<Vec<String>, DecodeError> {
        Ok(self.take_nested(keys, decode_texts)?.unwrap_or_default())
    }

    /// Takes an object whose values are all strings.
    pub fn take_text_map(&mut self, keys: &[&'static str]) -> Result<BTreeMap<String, String>, DecodeError> {
        self.take_map(keys, decode_text)
    }

    /// Takes a list; absent is empty.
    pub fn take_list<T>(
        &mut self,
        keys: &[&'static str],
        mut read: impl FnMut(Value) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let list = self.take_nested(keys, |value| match value {
            Value::Array(items) => items.into_iter().map(&mut read).collect(),
            other => Err(DecodeError::wrong_type(&other, "list")),
        })?;
        Ok(list.unwrap_or_default())
    }

    /// Takes an object with arbitrary keys; absent is empty.
    pub fn take_map<T>(
        &mut self,
        keys: &[&'static str],
        mut read: impl FnMut(Value) -> Result<T, DecodeError>,
    ) -> Result<BTreeMap<String, T>, DecodeError> {
        let map = self.take_nested(keys, |value| match value {
            Value::Object(map) => map
                .into_iter()
                .map(|(key, value)| read(value).map(|value| (key, value)))
                .collect::<Result<BTreeMap<_, _>, _>>(),
            other => Err(DecodeError::wrong_type(&other, "map")),
        })?;
        Ok(map.unwrap_or_default())
    }

    /// Takes one object or, if `repeatable`, a list of objects; absent is empty.
    pub fn take_blocks<T>(
        &mut self,
        keys: &[&'static str],
        repeatable: bool,
        mut read: impl FnMut(Value) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let blocks = self.take_nested(keys, |value| match value {
            Value::Array(items) if repeatable => items.into_iter().map(read).collect(),
            one => Ok(vec![read(one)?]),
        })?;
        Ok(blocks.unwrap_or_default())
    }

    /// Takes an optional field and decodes it with `read`.
    pub fn take_nested<T>(
        &mut self,
        keys: &[&'static str],
        read: impl FnOnce(Value) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        let value = self.take_value(keys)?;
        value.map(read).transpose().map_err(|error| error.with_parent_key(keys[0]))
    }

    /// Ignores the given fields.
    pub fn skip_fields(&mut self, keys: &[&'static str]) -> Result<(), DecodeError> {
        keys.iter().try_for_each(|key| self.take_value(&[*key]).map(drop))
    }

    /// Rejects a field of a Consul feature that Tribune does not support. Empty and zero values are accepted.
    pub fn refuse_unsupported(&mut self, keys: &[&'static str], hint: &'static str) -> Result<(), DecodeError> {
        match self.take_value(keys)? {
            Some(value) if !is_zero(&value) => {
                Err(DecodeError::from_reason(DecodeReason::Unsupported(hint)).with_parent_key(keys[0]))
            }
            _ => Ok(()),
        }
    }

    /// Rejects any `Namespace` or `Partition` other than the default.
    pub fn refuse_enterprise(&mut self) -> Result<(), DecodeError> {
        for (key, hint) in [
            ("Namespace", "unknown field \"Namespace\" - Namespaces are a Consul Enterprise feature"),
            ("Partition", "unknown field \"Partition\" - Partitions are a Consul Enterprise feature"),
        ] {
            let value = self.take_value(&[key])?;
            if value.is_some_and(|value| !is_zero(&value) && value != "default") {
                return Err(DecodeError::from_reason(DecodeReason::Malformed(hint.to_owned())));
            }
        }
        Ok(())
    }

    /// Returns `read`, or an error if an unknown field remains.
    pub fn finish<T>(self, read: T) -> Result<T, DecodeError> {
        match self.left.into_iter().next() {
            None => Ok(read),
            Some((name, _)) => {
                Err(DecodeError { path: name.clone(), reason: DecodeReason::UnknownField { name, known: self.known } })
            }
        }
    }
}

/// Decodes a string. As in Go, `null` is the empty string.
pub fn decode_text(value: Value) -> Result<String, DecodeError> {
    match value {
        Value::String(text) => Ok(text),
        Value::Null => Ok(String::new()),
        other => Err(DecodeError::wrong_type(&other, "string")),
    }
}

/// Decodes a list of strings.
pub fn decode_texts(value: Value) -> Result<Vec<String>, DecodeError> {
    match value {
        Value::Array(items) => items.into_iter().map(decode_text).collect(),
        other => Err(DecodeError::wrong_type(&other, "list")),
    }
}

/// Returns whether a value is a Go zero value: `null`, `false`, `0`, `""`, or composed only of such values.
fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.values().all(is_zero),
    }
}

/// Deserializes `null` as the type's default, for nullable response fields.
pub fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod fuzz;
