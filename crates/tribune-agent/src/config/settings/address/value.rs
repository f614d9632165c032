//! The values of address template expressions.

use super::interface_address::InterfaceAddress;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TemplateValue {
    Text(String),
    Number(i64),
    Bool(bool),
    Address(InterfaceAddress),
    Addresses(Vec<InterfaceAddress>),
}

impl TemplateValue {
    /// Formats the value for the template's output.
    pub(super) fn to_text(&self) -> Result<String, String> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::Number(number) => Ok(number.to_string()),
            Self::Bool(it) => Ok(it.to_string()),
            Self::Address(_) | Self::Addresses(_) => {
                Err("yields interfaces instead of text: add | attr \"address\" for the first address, or | join \
                     \"address\" \" \" for all"
                    .to_owned())
            }
        }
    }

    /// The number, which may be written as a string.
    pub(super) fn to_number(&self) -> Option<i64> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Text(text) => text.parse().ok(),
            _ => None,
        }
    }

    /// Returns whether `if` and `with` treat the value as true: anything but empty, zero or false.
    pub(super) fn is_true(&self) -> bool {
        match self {
            Self::Text(text) => !text.is_empty(),
            Self::Number(number) => *number != 0,
            Self::Bool(it) => *it,
            Self::Address(_) => true,
            Self::Addresses(all) => !all.is_empty(),
        }
    }
}
