//! Bounded regular expressions for names in events and prepared query templates. Patterns are untrusted and are
//! recompiled on every use (by each agent per event, by a DNS server per query), so compiling must take microseconds
//! and matching a few milliseconds at most. As in Go, classes such as `\w` are ASCII-only.

use regex_lite::{Captures, Error, Regex, RegexBuilder};

/// Maximum compiled size in bytes: enough for several DNS labels of up to 63 characters.
const MEMORY_MAX: usize = 32 << 10;

/// Maximum length of a matched name in bytes: four times the DNS limit.
pub(crate) const MATCHED_NAME_BYTES_MAX: usize = 1024;

/// A compiled expression.
#[derive(Debug, Clone)]
pub struct NamePattern(Regex);

impl NamePattern {
    pub(crate) fn new(text: &str) -> Result<Self, Error> {
        RegexBuilder::new(text).size_limit(MEMORY_MAX).build().map(Self)
    }

    /// Returns whether `name` matches. Names longer than 1,024 bytes never match.
    pub fn is_match(&self, name: &str) -> bool {
        name.len() <= MATCHED_NAME_BYTES_MAX && self.0.is_match(name)
    }

    /// Returns the capture groups for `name`.
    pub(crate) fn captures<'n>(&self, name: &'n str) -> Option<Captures<'n>> {
        if name.len() <= MATCHED_NAME_BYTES_MAX { self.0.captures(name) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_and_name_sizes_are_limited() {
        assert!(NamePattern::new("^([a-z0-9-]{1,63})[.]([a-z0-9-]{1,63})[.]([a-z0-9-]{1,63})$").is_ok());
        let usual = NamePattern::new(r"(?i)^web-[0-9]+\.\w+$").unwrap();
        assert!(usual.is_match("WEB-7.x") && !usual.is_match("web-7.ä"));
        assert!(!NamePattern::new("x").unwrap().is_match(&"x".repeat(MATCHED_NAME_BYTES_MAX + 1)));
        for bomb in ["(a{1000}){1000}", &r"(?i)\w".repeat(5000), "("] {
            assert!(NamePattern::new(bomb).is_err(), "{bomb}");
        }
    }
}
