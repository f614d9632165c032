//! Domain names in wire format: length-prefixed labels and a terminating zero, compared case-insensitively.

use std::fmt;

/// Maximum name length in wire format, including the terminating zero (RFC 1035, 2.3.4).
pub const NAME_WIRE_BYTES_MAX: usize = 255;
/// Maximum label length (RFC 1035, 2.3.4).
const LABEL_BYTES_MAX: usize = 63;

/// A case-preserving, fully qualified domain name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DomainName(Box<[u8]>);

impl DomainName {
    /// Builds a name from labels. Returns `None` if a label is empty or longer than 63 bytes, or the name is too long.
    pub fn from_labels<'a>(labels: impl IntoIterator<Item = &'a [u8]>) -> Option<Self> {
        let mut wire = Vec::with_capacity(64);
        for label in labels {
            if label.is_empty() || label.len() > LABEL_BYTES_MAX {
                return None;
            }
            wire.push(label.len() as u8);
            wire.extend_from_slice(label);
        }
        wire.push(0);
        (wire.len() <= NAME_WIRE_BYTES_MAX).then(|| Self(wire.into_boxed_slice()))
    }

    /// Parses `a.b.c` with an optional trailing dot. A lone dot is the root.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.strip_suffix('.').unwrap_or(text);
        if text.is_empty() {
            return Self::from_labels([]);
        }
        Self::from_labels(text.split('.').map(str::as_bytes))
    }

    /// Parses a name that resolvers accept as that of a host. A name of digits alone is a malformed IP address.
    pub(super) fn parse_host(text: &str) -> Option<Self> {
        let is_numeric = text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        Self::parse(text).filter(|name| !is_numeric && name.labels().all(is_host_label))
    }

    /// The name in wire form.
    pub fn as_wire(&self) -> &[u8] {
        &self.0
    }

    /// The labels from left to right, without the root.
    pub fn labels(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let length = usize::from(*rest.first()?);
            if length == 0 {
                return None;
            }
            let label = rest.get(1..=length)?;
            rest = &rest[length + 1..];
            Some(label)
        })
    }

    /// The name in lower case.
    pub fn to_lowercase(&self) -> Self {
        // Length bytes are at most 63, so they are never mistaken for letters.
        Self(self.0.to_ascii_lowercase().into_boxed_slice())
    }

    /// Compares two names case-insensitively.
    pub fn eq_ignore_case(&self, other: &DomainName) -> bool {
        self.0.eq_ignore_ascii_case(&other.0)
    }

    /// The labels to the left of `zone` when this name is inside it or equal to it.
    pub fn labels_within(&self, zone: &DomainName) -> Option<Vec<&[u8]>> {
        let labels: Vec<&[u8]> = self.labels().collect();
        let suffix: Vec<&[u8]> = zone.labels().collect();
        let cut = labels.len().checked_sub(suffix.len())?;
        let inside = labels[cut..].iter().zip(&suffix).all(|(a, b)| a.eq_ignore_ascii_case(b));
        inside.then(|| labels[..cut].to_vec())
    }

    /// The name with `labels` in front of this one.
    pub fn subdomain<'a>(&'a self, labels: impl IntoIterator<Item = &'a [u8]>) -> Option<Self> {
        Self::from_labels(labels.into_iter().chain(self.labels()))
    }
}

impl fmt::Display for DomainName {
    /// Formats the name with a trailing dot, escaping special characters as in zone files.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.len() == 1 {
            return f.write_str(".");
        }

        for label in self.labels() {
            for &byte in label {
                match byte {
                    b'.' | b'\\' | b'"' | b';' | b'(' | b')' | b'@' | b'$' => {
                        write!(f, "\\{}", char::from(byte))?;
                    }
                    b'!'..=b'~' => write!(f, "{}", char::from(byte))?,
                    _ => write!(f, "\\{byte:03}")?,
                }
            }
            f.write_str(".")?;
        }
        Ok(())
    }
}

/// Returns whether a label consists of letters, digits, underscores and inner hyphens.
pub(super) fn is_host_label(label: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    label.iter().all(is_allowed) && !label.starts_with(b"-") && !label.ends_with(b"-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        let name = DomainName::parse("Web.service.consul").unwrap();
        assert_eq!(name.to_string(), "Web.service.consul.");
        assert!(name.eq_ignore_case(&DomainName::parse("wEB.SERVICE.consul.").unwrap()));
        assert_eq!(DomainName::parse(".").unwrap().to_string(), ".");
    }

    #[test]
    fn malformed_names_are_rejected() {
        assert_eq!(DomainName::parse("a..b"), None);
        assert_eq!(DomainName::parse(&"x".repeat(64)), None);
        assert_eq!(DomainName::parse(&vec!["x".repeat(60); 5].join(".")), None);
    }

    #[test]
    fn labels_within_a_zone() {
        let zone = DomainName::parse("consul").unwrap();
        let name = DomainName::parse("web.service.CONSUL").unwrap();
        assert_eq!(name.labels_within(&zone), Some(vec![&b"web"[..], b"service"]));
        assert_eq!(zone.labels_within(&zone), Some(vec![]));
        assert_eq!(DomainName::parse("notconsul").unwrap().labels_within(&zone), None);
    }
}
