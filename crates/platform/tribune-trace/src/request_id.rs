//! The ID of a request and its text forms.

use std::fmt;

/// Length of an ID in hexadecimal digits.
const DIGITS: usize = 32;

/// The ID of a request, which is a trace ID of W3C Trace Context: 32 lowercase hexadecimal digits, not all zero.
///
/// A client may choose it, so it is neither unique nor secret, and nothing but logging may depend on it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct RequestId([u8; DIGITS / 2]);

impl RequestId {
    /// Returns a random ID.
    pub fn generate() -> Self {
        Self(rand::random::<u128>().max(1).to_be_bytes())
    }

    /// Parses the text form. Returns `None` for any other input.
    pub fn from_hex(text: &[u8]) -> Option<Self> {
        match parse_hex(text, DIGITS)? {
            0 => None,
            value => Some(Self(value.to_be_bytes())),
        }
    }

    /// Returns the trace ID in a `traceparent` header, `version-traceid-parentid-flags`, or `None` if any part of the
    /// header is invalid (W3C Trace Context, section 3.2).
    pub fn from_traceparent(header: &[u8]) -> Option<Self> {
        let mut fields = header.splitn(5, |byte| *byte == b'-');
        let version = parse_hex(fields.next()?, 2)?;
        let id = Self::from_hex(fields.next()?)?;
        let parent = parse_hex(fields.next()?, 16)?;
        let _flags = parse_hex(fields.next()?, 2)?;
        if version == 0xff || parent == 0 {
            return None;
        }
        // Only later versions may append fields.
        if version == 0 && fields.next().is_some() {
            return None;
        }
        Some(id)
    }

    /// Returns the text form without allocating.
    pub fn to_hex(self) -> [u8; DIGITS] {
        const ALPHABET: &[u8; 16] = b"0123456789abcdef";
        let mut text = [0; DIGITS];
        for (at, byte) in self.0.into_iter().enumerate() {
            text[2 * at] = ALPHABET[usize::from(byte >> 4)];
            text[2 * at + 1] = ALPHABET[usize::from(byte & 0xf)];
        }
        text
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Parses exactly `digits` lowercase digits. `from_str_radix` alone would also accept a sign and uppercase letters.
fn parse_hex(text: &[u8], digits: usize) -> Option<u128> {
    if text.len() != digits || !text.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    u128::from_str_radix(str::from_utf8(text).ok()?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzzer::fuzz_target;

    const ID: &str = "00c1d2e3f405162738495a6b7c8d9eaf";
    const PARENT: &str = "1122334455667788";

    fn parse(header: &str) -> Option<String> {
        RequestId::from_traceparent(header.as_bytes()).map(|id| id.to_string())
    }

    #[test]
    fn a_valid_traceparent_gives_its_trace_id() {
        for header in [format!("00-{ID}-{PARENT}-01"), format!("00-{ID}-{PARENT}-00"), format!("01-{ID}-{PARENT}-01-x")]
        {
            assert_eq!(parse(&header).as_deref(), Some(ID), "{header}");
        }
    }

    #[test]
    fn an_invalid_traceparent_gives_no_id() {
        let headers = [
            String::new(),
            ID.to_owned(),
            format!("00-{ID}-{PARENT}"),
            format!("00-{ID}-{PARENT}-01-x"),
            format!("00-{ID}-{PARENT}-1"),
            format!("ff-{ID}-{PARENT}-01"),
            format!("00-{ID}0-{PARENT}-01"),
            format!("00-+{}-{PARENT}-01", &ID[1..]),
            format!("00-{}-{PARENT}-01", ID.to_uppercase()),
            format!("00-{:032}-{PARENT}-01", 0),
            format!("00-{ID}-{:016}-01", 0),
        ];
        for header in headers {
            assert_eq!(parse(&header), None, "{header}");
        }
    }

    #[test]
    fn fuzz_traceparent() {
        let seeds = [format!("00-{ID}-{PARENT}-01"), format!("01-{ID}-{PARENT}-01-{ID}-{ID}")];
        fuzz_target!(seeds, "- 0 f F +", |header| {
            let Some(id) = RequestId::from_traceparent(header) else { return false };
            assert_eq!(id.to_hex(), header[3..35]);
            assert_eq!(id.to_string().as_bytes(), id.to_hex());
            true
        });
    }
}
