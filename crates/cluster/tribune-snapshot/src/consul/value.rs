//! A dynamically typed value of a Consul record, and typed access to its fields.

use std::borrow::Cow;
use std::time::Duration;

use serde_json::Value;
use smol_str::SmolStr;
use tribune_api::timestamp::parse_rfc3339;
use tribune_core::{Index, SmallMap, Timestamp, Versioned};

use super::RecordError;

/// Seconds from the start of year 1, where Go's times begin, to the Unix epoch.
const UNIX_EPOCH_SECONDS: u64 = 62_135_596_800;

/// A value. Consul does not distinguish strings from bytes.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ConsulValue<'a> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Negative(i64),
    Float(f64),
    Bytes(Cow<'a, [u8]>),
    List(Vec<Self>),
    Map(Vec<(Self, Self)>),
}

/// The fields of a record. An absent field, `nil` and zero are equivalent. A value of another type is an error.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordFields<'a>(&'a [(ConsulValue<'a>, ConsulValue<'a>)]);

/// Builds a record from field names and values, omitting those that are zero.
macro_rules! record {
    ($($name:literal: $value:expr),* $(,)?) => {
        ConsulValue::from_fields([$(($name, ConsulValue::from($value))),*])
    };
}
pub(super) use record;

impl<'a> ConsulValue<'a> {
    pub(super) fn from_fields(fields: impl IntoIterator<Item = (&'static str, Self)>) -> Self {
        let set = fields.into_iter().filter(|(_, value)| !value.is_empty());
        Self::Map(set.map(|(name, value)| (name.into(), value)).collect())
    }

    pub(super) fn from_list<T: Into<Self>>(items: impl IntoIterator<Item = T>) -> Self {
        Self::List(items.into_iter().map(Into::into).collect())
    }

    /// Adds the fields of another record.
    pub(super) fn with(self, other: Self) -> Self {
        match (self, other) {
            (Self::Map(own), Self::Map(more)) => Self::Map(own.into_iter().chain(more).collect()),
            (own, _) => own,
        }
    }

    pub(super) fn with_indexes<T>(self, stored: &Versioned<T>) -> Self {
        self.with(record! {"CreateIndex": stored.created.0, "ModifyIndex": stored.modified.0})
    }

    fn is_empty(&self) -> bool {
        match self {
            Self::Nil | Self::Bool(false) | Self::Unsigned(0) => true,
            Self::Bytes(bytes) => bytes.is_empty(),
            Self::List(items) => items.is_empty(),
            Self::Map(entries) => entries.is_empty(),
            Self::Bool(true) | Self::Unsigned(_) | Self::Negative(_) | Self::Float(_) => false,
        }
    }

    /// Returns whether the value is empty or a record of such values.
    pub(super) fn is_zero(&self) -> bool {
        self.is_empty() || matches!(self, Self::Map(entries) if entries.iter().all(|(_, value)| value.is_zero()))
    }

    /// Returns the fields of a record. `name` is for the error.
    pub(super) fn fields(&'a self, name: &str) -> Result<RecordFields<'a>, RecordError> {
        match self {
            Self::Map(entries) => Ok(RecordFields(entries)),
            Self::Nil => Ok(RecordFields(&[])),
            _ => Err(wrong_type(name, "a map")),
        }
    }

    pub(super) fn items(&'a self, name: &str) -> Result<&'a [Self], RecordError> {
        match self {
            Self::List(items) => Ok(items),
            Self::Nil => Ok(&[]),
            _ => Err(wrong_type(name, "a list")),
        }
    }

    fn bytes(&'a self, name: &str) -> Result<&'a [u8], RecordError> {
        match self {
            Self::Bytes(bytes) => Ok(bytes),
            Self::Nil => Ok(&[]),
            _ => Err(wrong_type(name, "a string")),
        }
    }

    /// Returns a string. Invalid UTF-8, as in a truncated check output, is replaced as Consul's API does.
    fn text(&'a self, name: &str) -> Result<Cow<'a, str>, RecordError> {
        self.bytes(name).map(String::from_utf8_lossy)
    }

    pub(super) fn float(&self, name: &str) -> Result<f64, RecordError> {
        match self {
            Self::Float(number) => Ok(*number),
            Self::Unsigned(number) => Ok(*number as f64),
            Self::Negative(number) => Ok(*number as f64),
            Self::Nil => Ok(0.0),
            _ => Err(wrong_type(name, "a number")),
        }
    }

    /// Converts the value to JSON. Consul stores all numbers of free-form settings as floats.
    pub(super) fn to_json(&self) -> Value {
        match self {
            Self::Nil => Value::Null,
            Self::Bool(flag) => (*flag).into(),
            Self::Unsigned(number) => (*number).into(),
            Self::Negative(number) => (*number).into(),
            Self::Float(number) if number.fract() == 0.0 && number.abs() < 9e15 => (*number as i64).into(),
            Self::Float(number) => (*number).into(),
            Self::Bytes(bytes) => String::from_utf8_lossy(bytes).into(),
            Self::List(items) => items.iter().map(Self::to_json).collect(),
            Self::Map(entries) => {
                let entry = |(key, value): &(Self, Self)| Some((key.text("").ok()?.into_owned(), value.to_json()));
                Value::Object(entries.iter().filter_map(entry).collect())
            }
        }
    }
}

impl<'a> RecordFields<'a> {
    pub(super) fn get(self, name: &str) -> &'a ConsulValue<'a> {
        let is_named = |key: &ConsulValue<'_>| matches!(key, ConsulValue::Bytes(key) if **key == *name.as_bytes());
        self.0.iter().find(|(key, _)| is_named(key)).map_or(&ConsulValue::Nil, |(_, value)| value)
    }

    pub(super) fn bytes(self, name: &str) -> Result<&'a [u8], RecordError> {
        self.get(name).bytes(name)
    }

    pub(super) fn text(self, name: &str) -> Result<Cow<'a, str>, RecordError> {
        self.get(name).text(name)
    }

    pub(super) fn string<T: From<Cow<'a, str>>>(self, name: &str) -> Result<T, RecordError> {
        self.text(name).map(T::from)
    }

    /// Returns a string that `parse` must accept.
    pub(super) fn parsed<T, E: std::fmt::Display>(
        self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<T, RecordError> {
        parse(&self.text(name)?).map_err(|reason| RecordError::Rejected(format!("{name}: {reason}")))
    }

    pub(super) fn flag(self, name: &str) -> Result<bool, RecordError> {
        match self.get(name) {
            ConsulValue::Bool(flag) => Ok(*flag),
            ConsulValue::Nil => Ok(false),
            _ => Err(wrong_type(name, "a boolean")),
        }
    }

    pub(super) fn number<T: TryFrom<u64>>(self, name: &str) -> Result<T, RecordError> {
        let number = match self.get(name) {
            ConsulValue::Unsigned(number) => Some(*number),
            ConsulValue::Nil => Some(0),
            ConsulValue::Negative(_) => None,
            _ => return Err(wrong_type(name, "an integer")),
        };
        number
            .and_then(|it| T::try_from(it).ok())
            .ok_or_else(|| RecordError::Rejected(format!("{name} is out of range")))
    }

    /// Returns a duration. A negative one is zero.
    pub(super) fn duration(self, name: &str) -> Result<Duration, RecordError> {
        match self.get(name) {
            ConsulValue::Negative(_) => Ok(Duration::ZERO),
            _ => self.number(name).map(Duration::from_nanos),
        }
    }

    /// Returns a time in Go's binary or JSON format, or `None` if it is unset. Binary times before 1970 saturate.
    pub(super) fn time(self, name: &str) -> Result<Option<Timestamp>, RecordError> {
        let [1 | 2, rest @ ..] = self.bytes(name)? else {
            let text = self.text(name)?;
            if text.is_empty() || text.starts_with("0001-01-01T") {
                return Ok(None);
            }
            return parse_rfc3339(&text).map(Some).ok_or_else(|| wrong_type(name, "a time"));
        };
        let parts = rest.split_first_chunk().and_then(|(seconds, rest)| Some((*seconds, *rest.first_chunk()?)));
        let (seconds, nanos) = parts.ok_or_else(|| wrong_type(name, "a time"))?;
        let seconds = u64::from_be_bytes(seconds);
        let nanos = u32::from_be_bytes(nanos);
        let millis = seconds.saturating_sub(UNIX_EPOCH_SECONDS).saturating_mul(1000);
        Ok(((seconds, nanos) != (0, 0)).then(|| Timestamp(millis.saturating_add(u64::from(nanos / 1_000_000)))))
    }

    pub(super) fn nested(self, name: &str) -> Result<Self, RecordError> {
        self.get(name).fields(name)
    }

    /// Converts each record of a list.
    pub(super) fn each<T, C: FromIterator<T>>(
        self,
        name: &str,
        convert: impl Fn(Self) -> Result<T, RecordError>,
    ) -> Result<C, RecordError> {
        self.get(name).items(name)?.iter().map(|item| convert(item.fields(name)?)).collect()
    }

    pub(super) fn strings<T: From<Cow<'a, str>>>(self, name: &str) -> Result<Vec<T>, RecordError> {
        self.get(name).items(name)?.iter().map(|item| item.text(name).map(T::from)).collect()
    }

    /// Converts each value of a map.
    pub(super) fn map<V>(
        self,
        name: &str,
        convert: impl Fn(&'a ConsulValue<'a>) -> Result<V, RecordError>,
    ) -> Result<SmallMap<V>, RecordError> {
        self.nested(name)?.0.iter().map(|(key, value)| Ok((key.text(name)?.into(), convert(value)?))).collect()
    }

    pub(super) fn string_map(self, name: &str) -> Result<SmallMap, RecordError> {
        self.map(name, |value| value.text(name).map(SmolStr::from))
    }

    /// Pairs a converted record with its indexes.
    pub(super) fn versioned<T>(self, value: T) -> Result<Versioned<T>, RecordError> {
        let created = Index(self.number("CreateIndex")?);
        let modified = Index(self.number("ModifyIndex")?);
        Ok(Versioned { value, created, modified })
    }

    /// Fails for a record of a namespace or partition other than the default, whose names could collide.
    pub(super) fn require_default_tenancy(self) -> Result<Self, RecordError> {
        for fields in [self, self.nested("EnterpriseMeta")?] {
            for name in ["Namespace", "Partition"] {
                let value = fields.text(name)?;
                if !["", "default"].contains(&&*value) {
                    return Err(RecordError::Fatal(format!("{name} {value:?} of Consul Enterprise is not supported")));
                }
            }
        }
        Ok(self)
    }
}

fn wrong_type(name: &str, expected: &str) -> RecordError {
    RecordError::Fatal(format!("{name} is not {expected}"))
}

impl From<bool> for ConsulValue<'_> {
    fn from(flag: bool) -> Self {
        Self::Bool(flag)
    }
}

impl From<u64> for ConsulValue<'_> {
    fn from(number: u64) -> Self {
        Self::Unsigned(number)
    }
}

impl From<u16> for ConsulValue<'_> {
    fn from(number: u16) -> Self {
        Self::Unsigned(number.into())
    }
}

impl From<f64> for ConsulValue<'_> {
    fn from(number: f64) -> Self {
        Self::Float(number)
    }
}

impl From<Duration> for ConsulValue<'_> {
    fn from(duration: Duration) -> Self {
        Self::Unsigned(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX).unsigned_abs())
    }
}

impl From<Timestamp> for ConsulValue<'_> {
    fn from(Timestamp(millis): Timestamp) -> Self {
        let seconds = millis / 1000 + UNIX_EPOCH_SECONDS;
        let nanos = (millis % 1000) as u32 * 1_000_000;
        // The version, and an offset that stands for UTC.
        Self::Bytes([&[1][..], &seconds.to_be_bytes(), &nanos.to_be_bytes(), &[0xff; 2]].concat().into())
    }
}

impl<'a> From<&'a str> for ConsulValue<'a> {
    fn from(text: &'a str) -> Self {
        Self::Bytes(text.as_bytes().into())
    }
}

impl<'a> From<&'a SmolStr> for ConsulValue<'a> {
    fn from(text: &'a SmolStr) -> Self {
        text.as_str().into()
    }
}

impl<'a> From<&'a String> for ConsulValue<'a> {
    fn from(text: &'a String) -> Self {
        text.as_str().into()
    }
}

impl<'a> From<&'a SmallMap> for ConsulValue<'a> {
    fn from(map: &'a SmallMap) -> Self {
        Self::Map(map.iter().map(|(key, value)| (key.into(), value.into())).collect())
    }
}

impl<T: Into<Self>> From<Option<T>> for ConsulValue<'_> {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Nil, Into::into)
    }
}

impl From<Value> for ConsulValue<'_> {
    fn from(json: Value) -> Self {
        let text = |text: String| Self::Bytes(text.into_bytes().into());
        match json {
            Value::Null => Self::Nil,
            Value::Bool(flag) => Self::Bool(flag),
            Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(number), _) => Self::Unsigned(number),
                (None, Some(number)) => Self::Negative(number),
                (None, None) => Self::Float(number.as_f64().unwrap_or_default()),
            },
            Value::String(string) => text(string),
            Value::Array(items) => Self::from_list(items),
            Value::Object(map) => Self::Map(map.into_iter().map(|(key, value)| (text(key), value.into())).collect()),
        }
    }
}
