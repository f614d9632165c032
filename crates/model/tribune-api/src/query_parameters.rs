//! Parsing of query parameters (`?dc`, `?index`, `?wait`, `?stale` and others), with Consul's errors for invalid
//! values.

mod flags;

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use smol_str::SmolStr;
use tribune_core::{ReadConsistency, parse_bool};

use crate::duration::GoDuration;
use crate::error::ApiError;

pub use flags::remove_false_flags;

/// All characters but the unreserved ones of RFC 3986, section 2.3.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Limits on the wait time of blocking queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WaitLimits {
    /// Wait time if the request specifies none.
    pub default: Duration,
    /// Maximum wait time. Longer requests are capped.
    pub max: Duration,
}

impl Default for WaitLimits {
    /// Five minutes by default and ten at most. Clients base their timeouts on these values.
    fn default() -> Self {
        Self { default: Duration::from_secs(5 * 60), max: Duration::from_secs(10 * 60) }
    }
}

/// Maximum number of parameters, far more than any client sends. Bounds the cost of repeated linear lookups.
pub const PARAMETERS_MAX: usize = 256;

/// The decoded parameters of a request, in their original order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueryParameters(Vec<(SmolStr, SmolStr)>);

/// The options common to all reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadOptions {
    /// The requested consistency mode; `None` defers to the agent's settings.
    pub consistency: Option<ReadConsistency>,
    /// Maximum lag behind the leader for a stale response.
    pub max_stale: Option<Duration>,
    /// Whether a response from the agent's cache is acceptable.
    pub cached: bool,
    /// Block until the result is newer than this index; zero responds immediately.
    pub index: u64,
    /// Maximum time to block. Servers add random jitter so that clients do not all return at once.
    pub wait: Duration,
    /// Filter expression; never empty.
    pub filter: Option<String>,
    /// Key-value pairs that a node's metadata must contain.
    pub node_meta: Vec<(String, String)>,
}

impl QueryParameters {
    /// Parses a query string (the part of a URL after `?`).
    pub fn parse(raw: &str) -> Result<Self, ApiError> {
        let parts = raw.split('&').filter(|part| !part.is_empty());
        let mut pairs = Vec::new();
        for part in parts {
            if pairs.len() == PARAMETERS_MAX {
                return Err(ApiError::bad_request(format!(
                    "Invalid query string: more than {PARAMETERS_MAX} parameters"
                )));
            }
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let name = decode_query_text(name)?;
            match decode_query_text(value) {
                Ok(value) => pairs.push((name, value)),
                // Errors are logged, so this one must not quote the value.
                Err(_) if name == "token" => return Err(invalid_query_text("<token>")),
                Err(error) => return Err(error),
            }
        }
        Ok(Self(pairs))
    }

    /// Appends a parameter.
    pub fn push(&mut self, name: &str, value: &str) {
        self.0.push((name.into(), value.into()));
    }

    /// Removes every occurrence of a parameter.
    pub fn remove(&mut self, name: &str) {
        self.0.retain(|(other, _)| other != name);
    }

    /// Returns the first value of a parameter.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns the first value of a parameter, unless it is empty.
    pub fn get_non_empty(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|value| !value.is_empty())
    }

    /// Returns whether a flag is on: `?stale`, `?stale=` and `?stale=true` are, and `?stale=false` is not. A flag of the
    /// API also belongs in the list of [`remove_false_flags`], which rejects any other value.
    pub fn has_flag(&self, name: &str) -> bool {
        self.get(name).and_then(flags::parse_flag) == Some(true)
    }

    /// Returns all values of a parameter, in order.
    pub fn get_all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns all name-value pairs, in order.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Encodes the parameters as Go does: sorted by name and escaped.
    pub fn encode_sorted(&self) -> String {
        let mut pairs: Vec<_> = self.0.iter().collect();
        pairs.sort_by(|a, b| a.0.cmp(&b.0));
        let pairs =
            pairs.into_iter().map(|(name, value)| format!("{}={}", encode_query_text(name), encode_query_text(value)));
        pairs.collect::<Vec<_>>().join("&")
    }

    /// Parses an optional unsigned integer. A malformed one is rejected with the message of Go's `strconv`.
    pub fn parse_number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse().map(Some).map_err(|_| {
            let reason = if is_number { "value out of range" } else { "invalid syntax" };
            ApiError::server_error(format!("strconv.ParseUint: parsing {text:?}: {reason}"))
        })
    }

    /// Returns whether the response should be indented.
    pub fn is_pretty(&self) -> bool {
        self.has_flag("pretty")
    }

    /// Parses a flag such as `?passing`, for which Consul has an error of its own.
    pub fn parse_switch(&self, name: &str) -> Result<bool, ApiError> {
        let Some(text) = self.get(name) else { return Ok(false) };
        flags::parse_flag(text).ok_or_else(|| ApiError::bad_request(format!("Invalid value for ?{name}")))
    }

    /// Parses `?enable`, which maintenance requests require.
    pub fn parse_enable(&self) -> Result<bool, ApiError> {
        let text = self.get("enable").ok_or_else(|| ApiError::bad_request("Missing value for enable"))?;
        parse_bool(text).ok_or_else(|| ApiError::bad_request(format!("Invalid value for enable: {text:?}")))
    }

    /// Parses the options common to all reads. Fails if they are invalid or conflict.
    pub fn read_options(&self, waits: WaitLimits) -> Result<ReadOptions, ApiError> {
        let index = self.parse_index()?;
        let wait = self.parse_wait(waits)?;
        let max_stale = self.parse_max_stale()?;
        let stale = self.has_flag("stale") || max_stale.is_some();
        let consistency = match (stale, self.has_flag("consistent")) {
            (true, true) => {
                let text = "Cannot specify ?stale with ?consistent, conflicting semantics.";
                return Err(ApiError::bad_request(text));
            }
            (true, false) => Some(ReadConsistency::Stale),
            (false, true) => Some(ReadConsistency::Consistent),
            (false, false) => self.has_flag("leader").then_some(ReadConsistency::Default),
        };

        let cached = self.has_flag("cached");
        if cached && consistency == Some(ReadConsistency::Consistent) {
            let text = "Cannot specify ?cached with ?consistent, conflicting semantics.";
            return Err(ApiError::bad_request(text));
        }

        Ok(ReadOptions {
            consistency,
            max_stale,
            cached,
            index,
            wait,
            filter: self.get_non_empty("filter").map(str::to_owned),
            node_meta: self.get_all("node-meta").map(split_meta).collect(),
        })
    }

    fn parse_index(&self) -> Result<u64, ApiError> {
        let Some(text) = self.get_non_empty("index") else { return Ok(0) };
        text.parse().map_err(|_| ApiError::bad_request("Invalid index"))
    }

    /// Parses `?wait` and applies `limits`.
    pub fn parse_wait(&self, limits: WaitLimits) -> Result<Duration, ApiError> {
        let Some(text) = self.get_non_empty("wait") else { return Ok(limits.default) };
        let span: GoDuration = text.parse().map_err(|_| ApiError::bad_request("Invalid wait time"))?;
        Ok(span.to_positive_duration().unwrap_or(limits.default).min(limits.max))
    }

    /// Returns `max_stale`, unless it is absent or not positive.
    pub fn parse_max_stale(&self) -> Result<Option<Duration>, ApiError> {
        let Some(text) = self.get_non_empty("max_stale") else { return Ok(None) };
        let span: Result<GoDuration, _> = text.parse();
        span.map(GoDuration::to_positive_duration)
            .map_err(|_| ApiError::bad_request(format!("Invalid max_stale value {text:?}")))
    }
}

impl fmt::Display for QueryParameters {
    /// Formats the parameters as a URL query string.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, (name, value)) in self.0.iter().enumerate() {
            let mark = if number == 0 { "" } else { "&" };
            write!(f, "{mark}{}={}", PercentEncoded(name), PercentEncoded(value))?;
        }
        Ok(())
    }
}

/// Displays a string percent-encoded, for use as a path segment or as the name or value of a parameter.
#[derive(Debug, Clone, Copy)]
pub struct PercentEncoded<'a>(pub &'a str);

impl fmt::Display for PercentEncoded<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        utf8_percent_encode(self.0, RESERVED).try_for_each(|part| f.write_str(part))
    }
}

/// Returns whether a query string looks like that of a blocking query. This heuristic is cheap enough to run on every
/// request because it decodes and validates nothing.
pub fn is_likely_blocking(raw: &str) -> bool {
    let mut pairs = raw.split('&').filter_map(|part| part.split_once('='));
    pairs.any(|(name, value)| matches!(name, "index" | "hash") && !matches!(value, "" | "0"))
}

/// Returns whether a query string may contain this parameter, possibly escaped. If not, parsing can be skipped.
pub fn may_name(raw: &str, name: &str) -> bool {
    raw.contains(name) || raw.contains('%')
}

/// Encodes a string for a query as Go does, with spaces as `+`.
fn encode_query_text(text: &str) -> String {
    PercentEncoded(text).to_string().replace("%20", "+")
}

/// Splits `key:value`. Without a colon the value is empty.
fn split_meta(text: &str) -> (String, String) {
    let (key, value) = text.split_once(':').unwrap_or((text, ""));
    (key.to_owned(), value.to_owned())
}

/// Percent-decodes a path segment. `+` is literal in paths.
pub fn decode_path_segment(segment: &str) -> Result<String, ApiError> {
    percent_decode(segment).ok_or_else(|| {
        ApiError::bad_request(format!("Invalid URL path: invalid percent escape or UTF-8 in {segment:?}"))
    })
}

/// Returns a path as the router sees it. A path that cannot be decoded matches no route and is returned unchanged.
pub fn routed_path(path: &str) -> Cow<'_, str> {
    match path.contains('%').then(|| percent_decode(path)).flatten() {
        Some(decoded) => Cow::Owned(decoded),
        None => Cow::Borrowed(path),
    }
}

fn decode_query_text(text: &str) -> Result<SmolStr, ApiError> {
    if !text.bytes().any(|byte| matches!(byte, b'%' | b'+')) {
        return Ok(text.into());
    }
    percent_decode(&text.replace('+', " ")).map(SmolStr::from).ok_or_else(|| invalid_query_text(text))
}

fn invalid_query_text(text: &str) -> ApiError {
    ApiError::bad_request(format!("Invalid query string: invalid percent escape or UTF-8 in {text:?}"))
}

/// Returns `None` for invalid UTF-8 and, as Go does, for a malformed escape, which `percent_decode_str` would keep.
fn percent_decode(text: &str) -> Option<String> {
    let starts_with_hex_pair = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(starts_with_hex_pair) {
        return None;
    }

    percent_decode_str(text).decode_utf8().ok().map(Cow::into_owned)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn options(raw: &str) -> Result<ReadOptions, String> {
        QueryParameters::parse(raw)
            .and_then(|query| query.read_options(WaitLimits::default()))
            .map_err(|error| error.message)
    }

    #[test]
    fn percent_encoding_keeps_only_unreserved_characters() {
        assert_eq!(PercentEncoded("aZ9-._~ /?&=+%#é").to_string(), "aZ9-._~%20%2F%3F%26%3D%2B%25%23%C3%A9");
    }

    #[test]
    fn percent_decoding_rejects_malformed_escapes() {
        assert_eq!(percent_decode("a+%2b%2541%C3%A9").as_deref(), Some("a++%41é"));
        for malformed in ["%", "%4", "%%41", "%4%41", "%4g", "%é"] {
            assert_eq!(percent_decode(malformed), None, "{malformed}");
        }
    }

    #[test]
    fn consistency_flags_follow_their_values() {
        let mode = |raw| options(raw).unwrap().consistency;
        assert_eq!(mode(""), None);
        assert_eq!(mode("leader"), Some(ReadConsistency::Default));
        assert_eq!(mode("stale=false"), None);
        assert_eq!(mode("stale=0&consistent=1&cached=False"), Some(ReadConsistency::Consistent));
        assert_eq!(mode("consistent="), Some(ReadConsistency::Consistent));
        assert_eq!(mode("max_stale=5s"), Some(ReadConsistency::Stale));
        assert_eq!(mode("max_stale=0s"), None);
    }

    #[test]
    fn a_query_blocks_on_an_index_or_a_hash() {
        assert!(["index=7", "stale&wait=1s&index=10", "hash=ab"].into_iter().all(is_likely_blocking));
        assert!(!["", "index", "index=", "index=0&wait=1s", "filter=index=7"].into_iter().any(is_likely_blocking));
    }

    #[test]
    fn waits_are_bounded() {
        let wait = |raw| options(raw).unwrap().wait;
        let limits = WaitLimits::default();
        assert_eq!(wait("index=5"), limits.default);
        assert_eq!(wait("wait=-3s"), limits.default);
        assert_eq!(wait("wait=1m30s"), Duration::from_secs(90));
        assert_eq!(wait("wait=1h"), limits.max);
    }

    #[test]
    fn invalid_parameters_return_consul_errors() {
        for (raw, message) in [
            ("index=x", "Invalid index"),
            ("index=-1", "Invalid index"),
            ("index=18446744073709551616", "Invalid index"),
            ("wait=10", "Invalid wait time"),
            ("max_stale=x", "Invalid max_stale value \"x\""),
            ("stale&consistent", "Cannot specify ?stale with ?consistent, conflicting semantics."),
            ("max_stale=1s&consistent", "Cannot specify ?stale with ?consistent, conflicting semantics."),
            ("cached&consistent", "Cannot specify ?cached with ?consistent, conflicting semantics."),
            ("a=%zz", "Invalid query string: invalid percent escape or UTF-8 in \"%zz\""),
            ("a=%f", "Invalid query string: invalid percent escape or UTF-8 in \"%f\""),
            ("a=%ff", "Invalid query string: invalid percent escape or UTF-8 in \"%ff\""),
        ] {
            assert_eq!(options(raw).unwrap_err(), message, "{raw}");
        }

        assert!(options(&"a&".repeat(300)).unwrap_err().contains("more than 256"));
    }

    #[test]
    fn first_duplicate_parameter_wins_except_for_tags() {
        let query = QueryParameters::parse("dc=a&dc=b&tag=x&tag=&tag=y%20z+w&node-meta=k:v:w&node-meta=k").unwrap();
        let options = query.read_options(WaitLimits::default()).unwrap();
        assert_eq!(query.get_non_empty("dc"), Some("a"));
        assert_eq!(query.get_all("tag").collect::<Vec<_>>(), ["x", "", "y z w"]);
        let pairs = [("k".to_owned(), "v:w".to_owned()), ("k".to_owned(), String::new())];
        assert_eq!(options.node_meta, pairs);
    }

    #[test]
    fn boolean_parsing_matches_go() {
        let passing = |raw: &str| QueryParameters::parse(raw).unwrap().parse_switch("passing");
        assert_eq!(passing(""), Ok(false));
        assert_eq!(passing("passing"), Ok(true));
        assert_eq!(passing("passing=0"), Ok(false));
        assert_eq!(passing("passing=x").unwrap_err().message, "Invalid value for ?passing");
        let enable = |raw: &str| QueryParameters::parse(raw).unwrap().parse_enable().map_err(|error| error.message);
        assert_eq!(enable("enable=true"), Ok(true));
        assert_eq!(enable(""), Err("Missing value for enable".to_owned()));
        assert_eq!(enable("enable=x"), Err("Invalid value for enable: \"x\"".to_owned()));
    }

    proptest! {
        #[test]
        fn query_parsing_never_panics(raw in ".*|([a-z%+=&0-9]{0,60})") {
            if let Ok(query) = QueryParameters::parse(&raw) {
                let _ = query.read_options(WaitLimits::default());
            }
        }
    }
}
