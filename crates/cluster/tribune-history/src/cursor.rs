//! Positions in the history.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tribune_core::Index;

/// A position in the history, just before change `ordinal` of the log entry at `index`.
///
/// Cursors derive from the log alone, so they are valid on every server. The position after an entry's last change is
/// the start of the next entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HistoryCursor {
    /// The index of the entry.
    pub index: Index,
    /// The number of that entry's changes before this position.
    pub ordinal: u32,
}

/// The string is not a valid cursor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cursor must be two numbers separated by a dot, as returned by an earlier response")]
pub struct InvalidCursor;

impl HistoryCursor {
    /// Returns the position after all changes of the entry at `index`.
    pub fn behind(index: Index) -> Self {
        Self { index: Index(index.0.saturating_add(1)), ordinal: 0 }
    }
}

impl fmt::Display for HistoryCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.ordinal)
    }
}

impl FromStr for HistoryCursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        let (index, ordinal) = text.split_once('.').ok_or(InvalidCursor)?;
        let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        if !is_number(index) || !is_number(ordinal) {
            return Err(InvalidCursor);
        }
        let index = index.parse().map_err(|_| InvalidCursor)?;
        let ordinal = ordinal.parse().map_err(|_| InvalidCursor)?;
        Ok(Self { index: Index(index), ordinal })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_round_trip() {
        let cursor = HistoryCursor { index: Index(1234), ordinal: 7 };
        assert_eq!(cursor.to_string().parse(), Ok(cursor));
        for text in ["", "1", ".", "1.", ".1", "-1.0", "+1.0", "1.0.0", "1.99999999999", "a.b"] {
            assert_eq!(text.parse::<HistoryCursor>(), Err(InvalidCursor), "{text}");
        }
    }
}
