//! Value types of configuration keys, each with its syntax and merge behavior. As in Consul, a single-item list is
//! equivalent to that item.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use tribune_api::GoDuration;
use tribune_api::hcl::{ConfigValue, whole};

/// The type of a key.
pub(crate) trait ConfigType: Default + 'static {
    /// Merges a value from one source: lists and blocks accumulate, and everything else is replaced. The error
    /// describes the expected value and is appended to the key's name.
    fn accept(&mut self, written: &ConfigValue) -> Result<(), String>;

    /// Returns whether the value counts as unset, as when a template renders an empty variable.
    fn is_unset(_written: &ConfigValue) -> bool {
        false
    }

    /// An unquoted example value, shown in errors.
    const EXAMPLE: &'static str = "value";

    /// Formats a default in configuration syntax. Empty if there is none.
    fn show(&self) -> String {
        String::new()
    }
}

/// A map of names to string values.
pub(crate) type TextMap = BTreeMap<String, String>;

/// A string that is never displayed, not even in errors. Whitespace around it is an accident of pasting, and is removed.
#[derive(Clone, Default)]
pub(crate) struct SecretText(pub(crate) String);

/// Whether a value has the type `T`.
pub(super) fn check_type<T: ConfigType>(written: &ConfigValue) -> Result<(), String> {
    T::default().accept(written)
}

/// Checks that a value is a number, integer or not.
pub(super) fn check_number(written: &ConfigValue) -> Result<(), String> {
    if matches!(written, ConfigValue::Number(_)) { Ok(()) } else { mismatch("a number", written) }
}

/// Parses an integer within `bounds`.
pub(super) fn whole_number(written: &ConfigValue, bounds: &RangeInclusive<i64>) -> Result<i64, String> {
    let expected = match (bounds.start(), bounds.end()) {
        (min, &i64::MAX) => format!("an integer of at least {min}"),
        (min, max) => format!("an integer from {min} to {max}"),
    };
    let ConfigValue::Number(number) = written.unwrap_single_item() else { return mismatch(&expected, written) };
    whole(number).filter(|it| bounds.contains(it)).ok_or_else(|| format!("must be {expected}, not {number}"))
}

fn mismatch<T>(expected: &str, written: &ConfigValue) -> Result<T, String> {
    Err(format!("must be {expected}, not {}", describe(written)))
}

fn describe(value: &ConfigValue) -> String {
    match value {
        ConfigValue::Text(text) => format!("the string {text:?}"),
        ConfigValue::Number(number) => format!("the number {number}"),
        ConfigValue::Bool(it) => it.to_string(),
        other => other.kind_name().to_owned(),
    }
}

impl ConfigType for String {
    fn accept(&mut self, written: &ConfigValue) -> Result<(), String> {
        let ConfigValue::Text(text) = written.unwrap_single_item() else {
            return mismatch("a string in quotes", written);
        };
        self.clone_from(text);
        Ok(())
    }

    fn is_unset(written: &ConfigValue) -> bool {
        matches!(written, ConfigValue::Text(text) if text.is_empty())
    }

    fn show(&self) -> String {
        self.clone()
    }
}

impl ConfigType for SecretText {
    fn accept(&mut self, written: &ConfigValue) -> Result<(), String> {
        let ConfigValue::Text(text) = written.unwrap_single_item() else {
            return Err(format!("must be a string, not {}", written.kind_name()));
        };
        text.trim().clone_into(&mut self.0);
        Ok(())
    }
}

impl ConfigType for bool {
    fn accept(&mut self, written: &ConfigValue) -> Result<(), String> {
        let ConfigValue::Bool(it) = written.unwrap_single_item() else {
            return mismatch("true or false, without quotes", written);
        };
        *self = *it;
        Ok(())
    }

    fn show(&self) -> String {
        self.to_string()
    }
}

impl ConfigType for u64 {
    fn accept(&mut self, written: &ConfigValue) -> Result<(), String> {
        *self = whole_number(written, &(0..=i64::MAX))?.unsigned_abs();
        Ok(())
    }

    fn show(&self) -> String {
        self.to_string()
    }
}

impl ConfigType for usize {
    fn accept(&mut self, written: &ConfigValue) -> Result<(), String> {
        *self = Self::try_from(whole_number(written, &(0..=i64::MAX))?).unwrap_or(Self::MAX);
        Ok(())
    }

    fn show(&self) -> String {
        self.to_string()
    }
}

impl ConfigType for f64 {
    fn accept(&mut self, written: &ConfigValue) -> Result<(), String> {
        let ConfigValue::Number(number) = written.unwrap_single_item() else { return mismatch("a number", written) };
        *self = number.as_f64().ok_or("is out of range")?;
        Ok(())
    }

    fn show(&self) -> String {
        self.to_string()
    }
}

impl ConfigType for Duration {
    const EXAMPLE: &'static str = "30s";

    fn accept(&mut self, written: &ConfigValue) -> Result<(), String> {
        const EXPECTED: &str = "a duration in quotes, such as \"30s\" or \"1h30m\"";
        let ConfigValue::Text(text) = written.unwrap_single_item() else { return mismatch(EXPECTED, written) };
        let span = text.parse().ok().filter(|span: &GoDuration| span.0 >= 0);
        let span = span.ok_or_else(|| format!("must be {EXPECTED}, not {text:?}"))?;
        *self = span.to_positive_duration().unwrap_or_default();
        Ok(())
    }

    fn show(&self) -> String {
        GoDuration::from(*self).to_string()
    }
}

impl ConfigType for Vec<String> {
    fn accept(&mut self, written: &ConfigValue) -> Result<(), String> {
        let ConfigValue::List(items) = written else {
            return mismatch("a list of strings, such as [\"a\", \"b\"]", written);
        };
        for item in items {
            let ConfigValue::Text(text) = &item.value else {
                let found = describe(&item.value);
                return Err(format!("must be a list of strings; one of its items is {found}"));
            };
            self.push(text.clone());
        }
        Ok(())
    }
}

impl<T: ConfigType> ConfigType for BTreeMap<String, T> {
    fn accept(&mut self, written: &ConfigValue) -> Result<(), String> {
        let ConfigValue::Map(entries) = written.unwrap_single_item() else {
            return mismatch(&format!("a block, such as {{ name = {:?} }}", T::EXAMPLE), written);
        };
        for (name, node) in entries {
            let value = self.entry(name.clone()).or_default();
            value.accept(&node.value).map_err(|expected| format!("of {name:?} {expected}"))?;
        }
        Ok(())
    }
}

/// `None` means that the key is not set.
impl<T: ConfigType> ConfigType for Option<T> {
    fn accept(&mut self, written: &ConfigValue) -> Result<(), String> {
        self.get_or_insert_default().accept(written)
    }

    fn is_unset(written: &ConfigValue) -> bool {
        T::is_unset(written)
    }

    fn show(&self) -> String {
        self.as_ref().map_or_else(String::new, T::show)
    }
}
