//! Validated newtypes for names and identifiers, checked once on construction.
//!
//! Consul allows nearly any name (dots, underscores, any case), so only empty names, names longer than
//! [`NAME_BYTES_MAX`] and control characters are rejected. Names are case-preserving and case-insensitive: maps are
//! keyed by [`FoldedName`].

use std::fmt;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// Maximum length of a node, service, instance or check name, in bytes. Twice the DNS limit of 255, which leaves room
/// for generated check IDs (`service:<id>:<n>`) and still bounds the size of an entry.
pub const NAME_BYTES_MAX: usize = 512;

/// A name validation error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidName {
    /// The name is the empty string.
    #[error("a name must not be empty")]
    Empty,
    /// The name is longer than [`NAME_BYTES_MAX`] bytes.
    #[error("name is {0} bytes long, but the limit is {NAME_BYTES_MAX} bytes")]
    TooLong(usize),
    /// The name contains an ASCII control character.
    #[error("a name must not contain control characters")]
    ControlCharacter,
}

/// A case-folded name, used as a map key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FoldedName(SmolStr);

impl FoldedName {
    /// Folds a string. Cheap if it is already lowercase and at most 23 bytes long.
    pub fn new(text: &str) -> Self {
        if Self::is_plain(text) { Self(SmolStr::new(text)) } else { Self(SmolStr::from(text.to_lowercase())) }
    }

    /// Returns whether `text` is ASCII without uppercase letters, which folding leaves unchanged.
    pub(crate) fn is_plain(text: &str) -> bool {
        text.bytes().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase())
    }

    /// The folded text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl std::borrow::Borrow<str> for FoldedName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for FoldedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

macro_rules! name_types {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "SmolStr")]
        pub struct $name(SmolStr);

        impl $name {
            /// Validates a name.
            pub fn new(text: impl Into<SmolStr>) -> Result<Self, InvalidName> {
                let text = text.into();
                validate(&text)?;
                Ok(Self(text))
            }

            /// Returns the name as it was written.
            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// Returns the case-folded name, sharing memory if it is already lowercase.
            pub fn folded(&self) -> FoldedName {
                let lower = |byte: u8| byte.is_ascii() && !byte.is_ascii_uppercase();
                if self.0.bytes().all(lower) { FoldedName(self.0.clone()) } else { FoldedName::new(&self.0) }
            }
        }

        impl TryFrom<SmolStr> for $name {
            type Error = InvalidName;
            fn try_from(text: SmolStr) -> Result<Self, InvalidName> {
                Self::new(text)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    )*};
}

name_types! {
    /// The name of a node: unique in its datacenter, without regard to case.
    NodeName;
    /// The name that clients look a service up by.
    ServiceName;
    /// One instance of a service; unique on its node.
    InstanceId;
    /// One check; unique on its node, whether it belongs to the node or to one of its instances.
    CheckId;
    /// The name of a datacenter, always lower case.
    DatacenterName;
}

fn validate(text: &str) -> Result<(), InvalidName> {
    if text.is_empty() {
        return Err(InvalidName::Empty);
    }
    if text.len() > NAME_BYTES_MAX {
        return Err(InvalidName::TooLong(text.len()));
    }
    if text.bytes().any(|byte| byte.is_ascii_control()) {
        return Err(InvalidName::ControlCharacter);
    }
    Ok(())
}

/// A position in the datacenter's log; the value of `X-Consul-Index`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Index(pub u64);

impl Index {
    /// The largest index in a response. Clients that store numbers as doubles are exact only up to here.
    pub const MAX: Self = Self((1 << 53) - 1);
    /// The largest index that a restore or a shift can reach. No log is long enough to get from here to [`Self::MAX`],
    /// even in a read of another datacenter, whose index can be twice the sum of two.
    pub const JUMP_TARGET_MAX: Self = Self(1 << 50);
    /// How far a restore or an export moves past the index of its state, because the source has kept running and
    /// clients hold its later indexes. Covers two days at 100 writes per second, and fits 127 times into 31 bits.
    pub const RESTORE_MARGIN: u64 = 1 << 24;
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_keep_their_case_and_fold_for_lookup() {
        let name = ServiceName::new("Web-API").unwrap();
        assert_eq!(name.as_str(), "Web-API");
        assert_eq!(name.folded(), FoldedName::new("wEB-api"));
        assert_eq!(FoldedName::new("ÄPFEL").as_str(), "äpfel");
    }

    /// Tables are ordered by `FoldedName` and searched by `str`.
    #[test]
    fn folded_names_sort_like_strings() {
        let stems = (0..=26).map(|length| &"abcdefghijklmnopqrstuvwxyz"[..length]);
        let texts: Vec<_> =
            stems.flat_map(|stem| ["", "\0", "az", "za", "ä"].map(|end| [stem, end].concat())).collect();
        for (one, other) in texts.iter().flat_map(|one| texts.iter().map(move |other| (one, other))) {
            assert_eq!(FoldedName::new(one).cmp(&FoldedName::new(other)), one.cmp(other), "{one:?}, {other:?}");
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        assert_eq!(NodeName::new(""), Err(InvalidName::Empty));
        assert_eq!(NodeName::new("a\nb"), Err(InvalidName::ControlCharacter));
        assert_eq!(NodeName::new("x".repeat(513)), Err(InvalidName::TooLong(513)));
        assert!(NodeName::new("x".repeat(512)).is_ok());
    }
}
