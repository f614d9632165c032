//! Decides which names, addresses and ports a search finds, and which of them come first.

use std::borrow::Cow;

use tribune_core::state::{InstanceView, NodeView, ServiceView};

/// The text that is searched for, in lowercase.
#[derive(Debug)]
pub(super) struct SearchTerm(String);

/// How closely something matches a search, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SearchMatch {
    None,
    Partial,
    Exact,
}

impl SearchTerm {
    pub(super) fn new(text: &str) -> Self {
        Self(text.to_lowercase())
    }

    /// Matches any part of a name, an ID or a tag.
    pub(super) fn match_name(&self, name: &str) -> SearchMatch {
        let name = lowercase(name);
        if name == self.0 {
            SearchMatch::Exact
        } else if name.contains(&self.0) {
            SearchMatch::Partial
        } else {
            SearchMatch::None
        }
    }

    /// Matches the start of an address.
    pub(super) fn match_address(&self, address: &str) -> SearchMatch {
        match lowercase(address).strip_prefix(&self.0) {
            Some("") => SearchMatch::Exact,
            Some(_) => SearchMatch::Partial,
            None => SearchMatch::None,
        }
    }

    /// Matches a service's name or one of its tags.
    pub(super) fn match_service(&self, service: &ServiceView<'_>) -> SearchMatch {
        let tags = service.tags().map(|tag| self.match_name(tag));
        tags.fold(self.match_name(service.name().as_str()), Ord::max)
    }

    /// Matches a node's name or address.
    pub(super) fn match_node(&self, node: &NodeView<'_>) -> SearchMatch {
        self.match_name(node.name().as_str()).max(self.match_host(&node.node().value.address))
    }

    /// Matches an instance's ID, address or port.
    pub(super) fn match_instance(&self, instance: &InstanceView<'_>) -> SearchMatch {
        let service = &instance.service.value;
        self.match_name(service.id.as_str()).max(self.match_endpoint(instance.address(), service.port))
    }

    /// Matches the start of an address, or the whole of it with any port.
    fn match_host(&self, address: &str) -> SearchMatch {
        match self.0.rsplit_once(':') {
            Some((host, _)) if host.trim_matches(['[', ']']).eq_ignore_ascii_case(address) => SearchMatch::Partial,
            _ => self.match_address(address),
        }
    }

    /// Matches the start of `address:port`, in which an IPv6 address may have brackets, or the whole port.
    fn match_endpoint(&self, address: &str, port: u16) -> SearchMatch {
        if port != 0 && self.0.strip_prefix(':').unwrap_or(&self.0).parse() == Ok(port) {
            return SearchMatch::Exact;
        }
        // A term without a bracket or a colon can match only the address.
        if !self.0.starts_with('[') && !self.0.contains(':') {
            return self.match_address(address);
        }
        let endpoint =
            if self.0.starts_with('[') { format!("[{address}]:{port}") } else { format!("{address}:{port}") };
        self.match_address(address).max(self.match_address(&endpoint))
    }
}

/// Copies only a text that changes, because a search converts every name in the state.
fn lowercase(text: &str) -> Cow<'_, str> {
    if text.is_ascii() && !text.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(text.to_lowercase())
}

/// Returns up to `limit` candidates that match, the exact ones first. Otherwise `web-10` to `web-199` could use up the
/// limit of a search for `web-1`.
pub(super) fn best_matches<T>(
    candidates: impl Iterator<Item = T>,
    limit: usize,
    matching: impl Fn(&T) -> SearchMatch,
) -> impl Iterator<Item = T> {
    let mut exact = Vec::new();
    let mut partial = Vec::new();
    for candidate in candidates {
        match matching(&candidate) {
            SearchMatch::Exact => exact.push(candidate),
            SearchMatch::Partial if partial.len() < limit => partial.push(candidate),
            SearchMatch::Partial | SearchMatch::None => {}
        }
        if exact.len() == limit {
            break;
        }
    }
    exact.into_iter().chain(partial).take(limit)
}

#[cfg(test)]
mod tests {
    use super::SearchMatch::{Exact, None, Partial};
    use super::*;

    #[test]
    fn an_address_matches_by_prefix_or_with_any_port() {
        let check = |address, term, expected| assert_eq!(SearchTerm::new(term).match_host(address), expected, "{term}");
        check("10.0.2.7", "10.0.2", Partial);
        check("10.0.2.7", "10.0.2.7", Exact);
        check("10.0.2.7", "10.0.2.7:8000", Partial);
        for term in ["0.2.7", "10.0.2.70", "10.0.2:8000"] {
            check("10.0.2.7", term, None);
        }
        check("fd00::7", "fd00:", Partial);
        check("FD00::7", "[fd00::7]:8000", Partial);
    }

    #[test]
    fn an_endpoint_matches_by_prefix_or_by_its_whole_port() {
        let check = |address, port, term, expected| {
            assert_eq!(SearchTerm::new(term).match_endpoint(address, port), expected, "{term}");
        };
        for term in ["10.0.2.7", "10.0.2.7:8000", "8000", ":8000"] {
            check("10.0.2.7", 8000, term, Exact);
        }
        check("10.0.2.7", 8000, "10.0.2.7:80", Partial);
        check("10.0.2.7", 8000, "800", None);
        check("10.0.2.7", 0, "0", None);
        check("fd00::7", 8000, "[FD00::7]:8000", Exact);
        check("fd00::7", 8000, "fd00::7", Exact);
    }

    #[test]
    fn an_exact_match_is_not_cut_off_by_the_limit() {
        let term = SearchTerm::new("web-1");
        let names = ["db", "web-10", "web-11", "web-12", "Web-1"].into_iter();
        let found: Vec<_> = best_matches(names, 2, |name| term.match_name(name)).collect();
        assert_eq!(found, ["Web-1", "web-10"]);
    }
}
