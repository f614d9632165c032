//! The query string of a forwarded request, parsed once.

use std::ops::Deref;

use tribune_api::query_parameters::PercentEncoded;
use tribune_api::{ApiError, QueryParameters};
use tribune_core::Index;
use tribune_core::federation::ALL_DATACENTERS;

/// A query string and its parameters. Edits keep both in step, and leave the escaping of other parameters unchanged.
#[derive(Debug, Clone, Default)]
pub struct ForwardedQuery {
    /// Without the question mark.
    raw: String,
    parameters: QueryParameters,
}

impl ForwardedQuery {
    /// Parses a query string without its `?`.
    pub fn parse(raw: &str) -> Result<Self, ApiError> {
        Ok(Self { raw: raw.to_owned(), parameters: QueryParameters::parse(raw)? })
    }

    /// Returns the escaped query string.
    pub fn as_str(&self) -> &str {
        &self.raw
    }

    /// Replaces `datacenter` and `peer` with `dc`, the only form that cache keys and older Consul versions know.
    pub fn shorten_datacenter(&mut self) {
        if self.get("datacenter").is_none() && self.get("peer").is_none() {
            return;
        }
        if let Some(name) = self.datacenter().map(str::to_owned) {
            self.set("dc", &name);
        }
        self.remove("datacenter");
        self.remove("peer");
    }

    /// Returns whether the query asks for the union of all datacenters.
    pub fn names_all_datacenters(&self) -> bool {
        self.datacenter().is_some_and(|name| name.eq_ignore_ascii_case(ALL_DATACENTERS))
    }

    /// Returns the index that a blocking query waits on. The destination rejects an invalid one.
    pub fn seen_index(&self) -> Option<Index> {
        self.get_non_empty("index")?.parse().ok().map(Index)
    }

    /// Removes every occurrence of a parameter, however it is escaped.
    pub fn remove(&mut self, name: &str) {
        if self.get(name).is_none() {
            return;
        }
        // Each part that is not empty is one parameter.
        let parts = self.raw.split('&').filter(|part| !part.is_empty()).zip(self.parameters.pairs());
        let kept: Vec<&str> = parts.filter(|(_, (other, _))| *other != name).map(|(part, _)| part).collect();
        self.raw = kept.join("&");
        self.parameters.remove(name);
    }

    /// Replaces every occurrence of a parameter by one at the end. `name` must not need escaping.
    pub fn set(&mut self, name: &str, value: &str) {
        self.remove(name);
        let separator = if self.raw.is_empty() { "" } else { "&" };
        self.raw = format!("{}{separator}{name}={}", self.raw, PercentEncoded(value));
        self.parameters.push(name, value);
    }
}

impl Deref for ForwardedQuery {
    type Target = QueryParameters;

    fn deref(&self) -> &QueryParameters {
        &self.parameters
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_keep_query_string_and_pairs_consistent() {
        let mut query = ForwardedQuery::parse("a=%20b&%64c=x&dc=y&&index").unwrap();
        query.remove("index");
        query.set("dc", "d c&2");
        assert_eq!(query.as_str(), "a=%20b&dc=d%20c%262");
        assert!(query.pairs().eq(QueryParameters::parse(query.as_str()).unwrap().pairs()));
    }
}
