//! The text by which the history describes an ACL object or a setting. It has one line per field, so that two versions
//! can be compared line by line.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use crate::change::ChangedValue;
use crate::kv::KvValue;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DefinitionText(pub(super) String);

impl DefinitionText {
    /// Adds a line, unless the value is empty. A line break in either part could pass for another field.
    pub(super) fn add(&mut self, field: &str, value: &str) -> &mut Self {
        if !value.is_empty() {
            // Writing to a `String` cannot fail.
            let _ = writeln!(self.0, "{}", format!("{field}: {value}").replace(char::is_control, " "));
        }
        self
    }

    pub(super) fn add_value(&mut self, field: &str, value: impl Display) -> &mut Self {
        self.add(field, &value.to_string())
    }

    /// Adds a line if the flag is set.
    pub(super) fn add_flag(&mut self, field: &str, is_set: bool) -> &mut Self {
        self.add(field, if is_set { "yes" } else { "" })
    }

    pub(super) fn add_duration(&mut self, field: &str, duration: Option<Duration>) -> &mut Self {
        self.add(field, &duration.map(|it| format!("{} s", it.as_secs())).unwrap_or_default())
    }

    /// Adds a line for a secret, which says only whether it differs from the one of the previous version.
    pub(super) fn add_secret<T: PartialEq>(&mut self, field: &str, secret: &T, previous: Option<&T>) -> &mut Self {
        let is_changed = previous.is_some_and(|previous| previous != secret);
        self.add(field, if is_changed { "(hidden, changed)" } else { "(hidden)" })
    }
}

impl From<DefinitionText> for ChangedValue {
    fn from(text: DefinitionText) -> Self {
        Self::from(&KvValue::from(text.0.into_bytes()))
    }
}
