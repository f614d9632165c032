//! The syntax tree of a configuration: values with their source locations. It has no knowledge of valid keys.

use std::fmt;
use std::sync::Arc;

use tribune_core::hide_invitations;

/// A position in a source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceLocation {
    /// File name, or the name of another source (`-hcl`, `-http-port`).
    pub source: Arc<str>,
    /// 1-based line; 0 for sources without lines, such as flags.
    pub line: u32,
    /// 1-based column, in characters.
    pub column: u32,
}

impl SourceLocation {
    /// Returns the location of a command-line flag.
    pub fn of_flag(name: &str) -> Self {
        Self { source: format!("-{name}").into(), line: 0, column: 0 }
    }

    /// Creates a diagnostic at this location.
    pub fn diagnostic(self, text: impl Into<String>) -> Diagnostic {
        Diagnostic { location: self, text: text.into() }
    }
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => f.write_str(&self.source),
            line => write!(f, "{}:{line}:{}", self.source, self.column),
        }
    }
}

/// An error or warning about a configuration. It can quote the source, so it is displayed without invitations.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{location}: {}", hide_invitations(.text))]
pub struct Diagnostic {
    /// The source location that the diagnostic refers to.
    pub location: SourceLocation,
    /// The problem and how to fix it.
    pub text: String,
}

/// A value and its source location.
#[derive(Debug, Clone, PartialEq)]
pub struct ConfigNode {
    /// Start of the value or, for the value of a key, of the key.
    pub location: SourceLocation,
    /// The value.
    pub value: ConfigValue,
}

/// A configuration value.
#[derive(Debug, Clone, PartialEq)]
pub enum ConfigValue {
    /// `null`, equivalent to omitting the key.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// Any number.
    Number(serde_json::Number),
    /// A string, escapes resolved.
    Text(String),
    /// `[…]`, or a repeated block.
    List(Vec<ConfigNode>),
    /// `{…}`.
    Map(Entries),
}

/// The entries of a block in source order. Keys may repeat.
pub type Entries = Vec<(String, ConfigNode)>;

impl ConfigValue {
    /// Returns the type's name with its article, for error messages.
    pub fn kind_name(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "a boolean",
            Self::Number(_) => "a number",
            Self::Text(_) => "a string",
            Self::List(_) => "a list",
            Self::Map(_) => "a block",
        }
    }

    /// Unwraps a single-element list, which is how JSON generated from HCL represents a value.
    pub fn unwrap_single_item(&self) -> &Self {
        match self {
            Self::List(items) if items.len() == 1 => &items[0].value,
            other => other,
        }
    }

    /// Returns the entries of a block or of a list of blocks, or `None` for any other value.
    pub fn block_entries(&self) -> Option<Vec<&(String, ConfigNode)>> {
        let mut entries = match self {
            Self::Map(entries) => entries.iter().collect(),
            Self::List(items) => {
                let blocks = items.iter().map(|item| item.value.block_entries());
                blocks.collect::<Option<Vec<_>>>()?.concat()
            }
            _ => return None,
        };
        entries.retain(|(_, node)| node.value != Self::Null);
        Some(entries)
    }
}

impl ConfigNode {
    /// Returns all values in this block at a case-insensitive path such as `dns_config.soa.min_ttl`.
    pub fn find(&self, path: &str) -> Vec<&Self> {
        let entries = self.value.block_entries().unwrap_or_default().into_iter();
        // A key may itself contain a dot, as in `disable_compat_1.9`.
        let found = entries.flat_map(|(name, node)| match path.split_at_checked(name.len()) {
            Some((start, "")) if start.eq_ignore_ascii_case(name) => vec![node],
            Some((start, rest)) if start.eq_ignore_ascii_case(name) => {
                rest.strip_prefix('.').map(|rest| node.find(rest)).unwrap_or_default()
            }
            _ => Vec::new(),
        });
        found.collect()
    }

    /// Wraps this value in a single-element list.
    pub fn into_list(self) -> Self {
        Self { location: self.location.clone(), value: ConfigValue::List(vec![self]) }
    }

    /// Creates a diagnostic about this value.
    pub fn diagnostic(&self, text: String) -> Diagnostic {
        Diagnostic { location: self.location.clone(), text }
    }

    /// Converts the value to JSON, dropping locations. The last of duplicate keys wins.
    pub fn to_json(&self) -> serde_json::Value {
        match &self.value {
            ConfigValue::Null => serde_json::Value::Null,
            ConfigValue::Bool(it) => (*it).into(),
            ConfigValue::Number(it) => whole(it).map_or_else(|| it.clone().into(), Into::into),
            ConfigValue::Text(it) => it.clone().into(),
            ConfigValue::List(items) => items.iter().map(ConfigNode::to_json).collect(),
            ConfigValue::Map(entries) => entries.iter().map(|(key, node)| (key.clone(), node.to_json())).collect(),
        }
    }
}

/// Returns the number if it is an integer. JSON encoders may print 8500 as 8500.0.
pub fn whole(number: &serde_json::Number) -> Option<i64> {
    let as_integer = |float: f64| (float.fract() == 0.0 && float.abs() < 9e15).then_some(float as i64);
    number.as_i64().or_else(|| number.as_f64().and_then(as_integer))
}
