//! The values of flags such as `?recurse`. Consul takes any value for "on", even `false`, so a flag that is off is
//! removed from a request before that can be forwarded.

use http::Request;
use tribune_core::parse_bool;

use super::QueryParameters;
use crate::error::ApiError;

/// The flags of the API, except those whose value Consul parses too, such as `passing`.
const FLAGS: [&str; 31] = [
    "brief",
    "cached",
    "consistent",
    "default-node",
    "dry-run",
    "expanded",
    "fallbacks",
    "for-primary",
    "force",
    "global",
    "indexes",
    "keep-invitation",
    "keys",
    "leader",
    "logjson",
    "merge-central-config",
    "no-wait",
    "node-level",
    "pretty",
    "prune",
    "raw",
    "recurse",
    "replace",
    "replace-acls",
    "reverse",
    "stale",
    "strict",
    "sync",
    "unmonitored",
    "wan",
    "withhold-token",
];

/// Removes the flags that are off from the URL of a request. The other parameters keep their escaping.
///
/// # Errors
///
/// If the query is malformed, or the value of a flag is neither true nor false. A guess could delete a tree of keys, or
/// send a token that was meant to be withheld.
pub fn remove_false_flags<B>(request: &mut Request<B>) -> Result<(), ApiError> {
    let Some(query) = without_false_flags(request.uri().query().unwrap_or_default())? else { return Ok(()) };
    let mark = if query.is_empty() { "" } else { "?" };
    let target = format!("{}{mark}{query}", request.uri().path());
    *request.uri_mut() = target.parse().map_err(|_| ApiError::bad_request("Invalid URL"))?;
    Ok(())
}

/// Returns a query string without the flags that are off, or `None` if it has none.
fn without_false_flags(raw: &str) -> Result<Option<String>, ApiError> {
    // Most queries have only flags without values.
    if !raw.contains('=') {
        return Ok(None);
    }
    let query = QueryParameters::parse(raw)?;
    let mut off = Vec::new();
    for (name, value) in query.pairs().filter(|(name, _)| FLAGS.contains(name)) {
        if parse_flag(value).is_none() {
            return Err(ApiError::bad_request(format!("Invalid value for ?{name}: use true or false")));
        }
        if !query.has_flag(name) {
            off.push(name);
        }
    }
    if off.is_empty() {
        return Ok(None);
    }

    // Each part that is not empty is one parameter.
    let parts = raw.split('&').filter(|part| !part.is_empty()).zip(query.pairs());
    let kept: Vec<&str> = parts.filter(|(_, (name, _))| !off.contains(name)).map(|(part, _)| part).collect();
    Ok(Some(kept.join("&")))
}

/// Returns whether a value turns its flag on, or `None` if it is neither true nor false.
pub(super) fn parse_flag(value: &str) -> Option<bool> {
    match value.to_ascii_lowercase().as_str() {
        // Go's client sends an empty value, and a checkbox in a browser sends `on`.
        "" | "yes" | "y" | "on" => Some(true),
        "no" | "n" | "off" => Some(false),
        other => parse_bool(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_flags_that_are_off_are_removed() {
        for (raw, expected) in [
            ("recurse", None),
            ("recurse=&stale=1&keys=True&raw=yes", None),
            ("tag=false&cas=0&passing=false", None),
            ("recurse=false", Some("")),
            ("dc=a%20b&&stale=0&pretty&cached=No", Some("dc=a%20b&pretty")),
            ("%72ecurse=%46alse&a=b", Some("a=b")),
            // The first value of a repeated parameter counts.
            ("recurse=false&recurse", Some("")),
            ("recurse&recurse=false", None),
        ] {
            assert_eq!(without_false_flags(raw).unwrap().as_deref(), expected, "{raw}");
        }
    }

    #[test]
    fn a_value_that_is_neither_true_nor_false_is_rejected() {
        for raw in ["recurse=None", "recurse=null", "recurse=2", "recurse=false+", "recurse&recurse=x"] {
            let error = without_false_flags(raw).unwrap_err();
            assert_eq!((error.status, error.message.as_str()), (400, "Invalid value for ?recurse: use true or false"));
        }
        // Consul would skip the malformed parameter, and act on the flag.
        assert!(without_false_flags("recurse=false&a=%zz").is_err());
    }
}
