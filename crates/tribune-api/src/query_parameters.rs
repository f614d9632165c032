//! Query parameters: `?dc`, `?index`, `?wait`, `?stale` and the rest, with Consul's answers to bad ones.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use smol_str::SmolStr;
use tribune_core::{ReadConsistency, parse_bool};

use crate::duration::GoDuration;
use crate::error::ApiError;

/// How long blocking queries wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WaitLimits {
    /// When they do not say.
    pub default: Duration,
    /// At most; asking for more gives this.
    pub max: Duration,
}

impl Default for WaitLimits {
    /// Five minutes, and ten: what clients set their time limits by.
    fn default() -> Self {
        Self { default: Duration::from_secs(5 * 60), max: Duration::from_secs(10 * 60) }
    }
}

/// More parameters than any client sends; a longer list is refused before it is looked through again and again.
pub const PARAMETERS_MAX: usize = 256;

/// The parameters of one request, decoded, in their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueryParameters(Vec<(SmolStr, SmolStr)>);

/// What every read understands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadOptions {
    /// The mode asked for; `None` when the request leaves it to the agent's settings.
    pub consistency: Option<ReadConsistency>,
    /// How far behind the leader a stale answer may be.
    pub max_stale: Option<Duration>,
    /// Whether an answer from the agent's cache will do.
    pub cached: bool,
    /// Answer only what is newer than this; zero answers at once.
    pub index: u64,
    /// Answer after this time at the latest. Servers add a random jitter, so that clients do not return all at once.
    pub wait: Duration,
    /// Filter expression, not empty.
    pub filter: Option<String>,
    /// Pairs that the metadata of a node must hold.
    pub node_meta: Vec<(String, String)>,
}

impl QueryParameters {
    /// Reads the part of a URL after `?`.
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
            pairs.push((decode_query_text(name)?, decode_query_text(value)?));
        }
        Ok(Self(pairs))
    }

    /// The first value under a name: of duplicates, the first counts.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// The first value under a name, unless it is empty.
    pub fn get_non_empty(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|value| !value.is_empty())
    }

    /// Whether the name is there at all: `?stale`, `?stale=` and `?stale=false` are the same.
    pub fn has_flag(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// All values under a name, in their order.
    pub fn get_all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// All names with their values, in their order.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// All parameters as Go writes them: ordered by name, escaped.
    pub fn encode_sorted(&self) -> String {
        let mut pairs: Vec<_> = self.0.iter().collect();
        pairs.sort_by(|a, b| a.0.cmp(&b.0));
        let pairs =
            pairs.into_iter().map(|(name, value)| format!("{}={}", encode_query_text(name), encode_query_text(value)));
        pairs.collect::<Vec<_>>().join("&")
    }

    /// A whole number, if the name is there; a malformed one is refused with the text of Go's `strconv`.
    pub fn parse_number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse().map(Some).map_err(|_| {
            let why = if is_number { "value out of range" } else { "invalid syntax" };
            ApiError::server_error(format!("strconv.ParseUint: parsing {text:?}: {why}"))
        })
    }

    /// Whether the answer is to be indented.
    pub fn is_pretty(&self) -> bool {
        self.has_flag("pretty")
    }

    /// `?passing`: alone or true it asks for passing instances only.
    pub fn parse_passing(&self) -> Result<bool, ApiError> {
        match self.get("passing") {
            None => Ok(false),
            Some("") => Ok(true),
            Some(text) => parse_bool(text).ok_or_else(|| ApiError::bad_request("Invalid value for ?passing")),
        }
    }

    /// `?enable`, which maintenance must be given.
    pub fn parse_enable(&self) -> Result<bool, ApiError> {
        let text = self.get("enable").ok_or_else(|| ApiError::bad_request("Missing value for enable"))?;
        parse_bool(text).ok_or_else(|| ApiError::bad_request(format!("Invalid value for enable: {text:?}")))
    }

    /// What every read understands, or why the request contradicts itself.
    pub fn read_options(&self, waits: WaitLimits) -> Result<ReadOptions, ApiError> {
        self.refuse_enterprise()?;
        let (index, wait) = (self.parse_index()?, self.parse_wait(waits)?);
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

    /// `?wait` within its limits.
    pub fn parse_wait(&self, limits: WaitLimits) -> Result<Duration, ApiError> {
        let Some(text) = self.get_non_empty("wait") else { return Ok(limits.default) };
        let span: GoDuration = text.parse().map_err(|_| ApiError::bad_request("Invalid wait time"))?;
        Ok(span.to_positive_duration().unwrap_or(limits.default).min(limits.max))
    }

    fn parse_max_stale(&self) -> Result<Option<Duration>, ApiError> {
        let Some(text) = self.get_non_empty("max_stale") else { return Ok(None) };
        let span: Result<GoDuration, _> = text.parse();
        span.map(GoDuration::to_positive_duration)
            .map_err(|_| ApiError::bad_request(format!("Invalid max_stale value {text:?}")))
    }

    /// Refuses parameters of Consul features that Tribune does not have, unless they name the default. Reads take
    /// `?peer`, and find nothing there.
    pub fn refuse_unsupported(&self) -> Result<(), ApiError> {
        self.refuse_enterprise()?;
        if self.get_non_empty("peer").is_some() {
            return Err(ApiError::bad_request(
                "Invalid query parameter: \"peer\" - cluster peering is not part of Tribune; use ?dc to ask \
                 another datacenter",
            ));
        }
        Ok(())
    }

    /// `ns` and `partition`, of which there is one each.
    fn refuse_enterprise(&self) -> Result<(), ApiError> {
        for (name, feature) in [("ns", "Namespaces"), ("partition", "Partitions")] {
            if self.get_non_empty(name).is_some_and(|value| value != "default") {
                return Err(ApiError::bad_request(format!(
                    "Invalid query parameter: \"{name}\" - {feature} are a Consul Enterprise feature"
                )));
            }
        }
        Ok(())
    }
}

impl fmt::Display for QueryParameters {
    /// The parameters as they stand in a URL.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, (name, value)) in self.0.iter().enumerate() {
            let mark = if number == 0 { "" } else { "&" };
            write!(f, "{mark}{}={}", PercentEncoded(name), PercentEncoded(value))?;
        }
        Ok(())
    }
}

/// A text with everything percent-encoded that has a meaning in a URL.
#[derive(Debug, Clone, Copy)]
pub struct PercentEncoded<'a>(pub &'a str);

impl fmt::Display for PercentEncoded<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0.bytes() {
            match byte {
                b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                    write!(f, "{}", char::from(byte))?;
                }
                other => write!(f, "%{other:02X}")?,
            }
        }
        Ok(())
    }
}

/// Whether the part of a URL after `?` looks like that of a blocking query. A guess that is cheap enough for every request:
/// nothing is decoded or validated.
pub fn is_likely_blocking(raw: &str) -> bool {
    let mut pairs = raw.split('&').filter_map(|part| part.split_once('='));
    pairs.any(|(name, value)| matches!(name, "index" | "hash") && !matches!(value, "" | "0"))
}

/// Whether a query string can have a parameter of this name, perhaps escaped: one that cannot need not be parsed for it.
pub fn may_name(raw: &str, name: &str) -> bool {
    raw.contains(name) || raw.contains('%')
}

/// A text as Go encodes it in a query, where a blank becomes `+`.
fn encode_query_text(text: &str) -> String {
    PercentEncoded(text).to_string().replace("%20", "+")
}

/// `key:value`; without a colon the value is empty.
fn split_meta(text: &str) -> (String, String) {
    let (key, value) = text.split_once(':').unwrap_or((text, ""));
    (key.to_owned(), value.to_owned())
}

/// Undoes percent escapes in a segment of a path; `+` stands for itself there.
pub fn decode_path_segment(segment: &str) -> Result<String, ApiError> {
    percent_decode(segment, false).ok_or_else(|| {
        ApiError::bad_request(format!("Invalid URL path: bad percent escape or not UTF-8 in {segment:?}"))
    })
}

/// A path as a router reads it. What cannot be decoded reaches no route and is left as it is.
pub fn routed_path(path: &str) -> Cow<'_, str> {
    match path.contains('%').then(|| percent_decode(path, false)).flatten() {
        Some(decoded) => Cow::Owned(decoded),
        None => Cow::Borrowed(path),
    }
}

fn decode_query_text(text: &str) -> Result<SmolStr, ApiError> {
    if !text.bytes().any(|byte| matches!(byte, b'%' | b'+')) {
        return Ok(text.into());
    }
    percent_decode(text, true).map(SmolStr::from).ok_or_else(|| {
        ApiError::bad_request(format!("Invalid query string: bad percent escape or not UTF-8 in {text:?}"))
    })
}

fn percent_decode(text: &str, plus_is_blank: bool) -> Option<String> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        out.push(match byte {
            b'%' => {
                let digit = |byte: u8| char::from(byte).to_digit(16);
                let (high, low) = (digit(bytes.next()?)?, digit(bytes.next()?)?);
                u8::try_from(high * 16 + low).ok()?
            }
            b'+' if plus_is_blank => b' ',
            other => other,
        });
    }
    String::from_utf8(out).ok()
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
    fn modes_are_flags_by_presence() {
        let mode = |raw| options(raw).unwrap().consistency;
        assert_eq!(mode(""), None);
        assert_eq!(mode("leader"), Some(ReadConsistency::Default));
        assert_eq!(mode("stale=false"), Some(ReadConsistency::Stale));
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
    fn bad_and_conflicting_parameters_are_refused_in_consuls_words() {
        for (raw, message) in [
            ("index=x", "Invalid index"),
            ("index=-1", "Invalid index"),
            ("index=18446744073709551616", "Invalid index"),
            ("wait=10", "Invalid wait time"),
            ("max_stale=x", "Invalid max_stale value \"x\""),
            ("stale&consistent", "Cannot specify ?stale with ?consistent, conflicting semantics."),
            ("max_stale=1s&consistent", "Cannot specify ?stale with ?consistent, conflicting semantics."),
            ("cached&consistent", "Cannot specify ?cached with ?consistent, conflicting semantics."),
            ("ns=foo", "Invalid query parameter: \"ns\" - Namespaces are a Consul Enterprise feature"),
            ("partition=p", "Invalid query parameter: \"partition\" - Partitions are a Consul Enterprise feature"),
            ("a=%zz", "Invalid query string: bad percent escape or not UTF-8 in \"%zz\""),
            ("a=%f", "Invalid query string: bad percent escape or not UTF-8 in \"%f\""),
            ("a=%ff", "Invalid query string: bad percent escape or not UTF-8 in \"%ff\""),
        ] {
            assert_eq!(options(raw).unwrap_err(), message, "{raw}");
        }
        assert!(options("ns=default&partition=&ns=foo").is_ok());
        assert!(options(&"a&".repeat(300)).unwrap_err().contains("more than 256"));
    }

    #[test]
    fn the_first_of_duplicates_counts_and_tags_repeat() {
        let query = QueryParameters::parse("dc=a&dc=b&tag=x&tag=&tag=y%20z+w&node-meta=k:v:w&node-meta=k").unwrap();
        let options = query.read_options(WaitLimits::default()).unwrap();
        assert_eq!(query.get_non_empty("dc"), Some("a"));
        assert_eq!(query.get_all("tag").collect::<Vec<_>>(), ["x", "", "y z w"]);
        let pairs = [("k".to_owned(), "v:w".to_owned()), ("k".to_owned(), String::new())];
        assert_eq!(options.node_meta, pairs);
    }

    #[test]
    fn truth_values_have_gos_spellings() {
        let passing = |raw: &str| QueryParameters::parse(raw).unwrap().parse_passing();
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
        fn no_query_panics(raw in ".*|([a-z%+=&0-9]{0,60})") {
            if let Ok(query) = QueryParameters::parse(&raw) {
                let _ = query.read_options(WaitLimits::default());
            }
        }
    }
}
