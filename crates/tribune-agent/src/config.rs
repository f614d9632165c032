//! Configuration from files and flags: Consul's keys, in HCL or JSON.
//!
//! Each key is declared once, where it is interpreted ([`settings`]). That call reads the key over its default
//! and gives its user-facing description:
//!
//! ```text
//! config.read("raft_trailing_logs", &mut raft.trailing_logs, "log entries retained after a snapshot");
//! ```
//!
//! The value's type determines the accepted syntax. A key that is never read is unknown, unless `inert` lists it.

mod check;
pub(crate) mod consul_files;
mod definition;
mod environment;
mod file_name;
pub(crate) mod hcl_text;
mod ignored_keys;
mod image_data_dir;
#[cfg(test)]
mod inventory;
mod misplaced_invitation;
mod port;
pub(crate) mod reset_advice;
pub mod settings;
mod sources;
mod unenforced;
mod value;
mod written_keys;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use tribune_api::hcl::{ConfigNode, ConfigValue};

pub use environment::{ConfigEnvironment, INVITATION_VARIABLE};
pub use sources::{ConfigSource, ConfigSources};
pub use tribune_api::hcl::Diagnostic;

pub(crate) use definition::DefinitionKind;
pub use port::ConfiguredPort;
pub(crate) use sources::{list_dir, parse_file};
pub(crate) use value::{ConfigType, SecretText, TextMap};

use ignored_keys::{INERT_KEYS, TypeCheck};
use misplaced_invitation::refuse_misplaced_invitation;
use sources::ParsedSource;
use value::{check_type, whole_number};

/// Port numbers; -1 and 0 turn an interface off.
const PORTS: RangeInclusive<i64> = -1..=65_535;

/// An invalid configuration, with one diagnostic per error.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub struct ConfigError(pub Vec<Diagnostic>);

/// The parsed configuration and its diagnostics. If a key is set more than once, the last value wins, except that lists
/// are concatenated and blocks are merged.
pub(crate) struct Config {
    /// Whether to use the development defaults: one in-memory server on 127.0.0.1.
    pub(crate) is_dev: bool,
    /// Whether to skip reading the files that the configuration references.
    pub(crate) text_only: bool,
    /// Whether the sources include the result of this agent's own enrollment.
    has_enrolled: bool,
    refuses_faults: bool,
    sources: Vec<ParsedSource>,
    /// By path, such as `dns_config.soa.min_ttl`.
    keys: BTreeMap<String, KnownKey>,
    refusals: Vec<Diagnostic>,
    warnings: Vec<Diagnostic>,
    /// Errors that do not prevent startup, each with its consequence.
    faults: Vec<(Diagnostic, &'static str)>,
    /// Errors that caused a definition to be skipped.
    left_out: Vec<Diagnostic>,
}

/// A valid configuration key.
struct KnownKey {
    /// User-facing description. Empty for a key that has no effect.
    description: &'static str,
    default: String,
    effect: KeyEffect,
    check: KeyCheck,
}

/// Validates the value set at a path and returns its errors.
type KeyCheck = Box<dyn Fn(&ConfigNode, &str) -> Vec<Diagnostic>>;

/// The warning that setting a key produces.
#[derive(Clone, Copy)]
enum KeyEffect {
    /// No warning.
    Silent,
    /// The key is ignored. The text describes the consequence, if there is one.
    Unsupported(&'static str),
    /// Only the value `false` is ignored. The text describes the consequence.
    AlwaysTrue(&'static str),
    /// The key is a legacy name for the given key.
    Renamed(&'static str),
    /// Like `Renamed`, but with Consul's deprecation message.
    Deprecated(&'static str),
}

impl KnownKey {
    fn new(
        description: &'static str,
        default: String,
        check: impl Fn(&ConfigValue) -> Result<(), String> + 'static,
    ) -> Self {
        let check = move |node: &ConfigNode, path: &str| {
            let error = check(&node.value).err();
            error.map(|expected| node.diagnostic(format!("{path} {expected}"))).into_iter().collect()
        };
        Self { description, default, effect: KeyEffect::Silent, check: Box::new(check) }
    }

    /// Creates a key that is accepted but never read.
    fn inert(effect: KeyEffect, check: TypeCheck) -> Self {
        Self { effect, ..Self::new("", String::new(), check) }
    }
}

impl Config {
    fn new(sources: Vec<ParsedSource>, is_dev: bool) -> Self {
        let inert = INERT_KEYS.iter().flat_map(|&(effect, check, names)| {
            names.split(' ').map(move |name| (name.to_owned(), KnownKey::inert(effect, check)))
        });
        Self {
            is_dev,
            text_only: false,
            has_enrolled: false,
            refuses_faults: false,
            sources: sources.into_iter().map(refuse_misplaced_invitation).collect(),
            keys: inert.collect(),
            refusals: Vec::new(),
            warnings: Vec::new(),
            faults: Vec::new(),
            left_out: Vec::new(),
        }
    }

    /// Returns the value of a key, or the default `value` if it is not set.
    pub(crate) fn get<T: ConfigType>(&mut self, key: &str, mut value: T, description: &'static str) -> T {
        self.read(key, &mut value, description);
        value
    }

    /// Reads a key into `value`, which holds its default.
    ///
    /// A key is known only if it is read, so call this unconditionally.
    pub(crate) fn read<T: ConfigType>(&mut self, key: &str, value: &mut T, description: &'static str) {
        self.keys.insert(key.to_owned(), KnownKey::new(description, value.show(), check_type::<T>));
        self.accept_all(key, value);
    }

    /// Like `read`, for an integer within `bounds`.
    pub(crate) fn read_within<T: TryFrom<i64> + ToString + Copy>(
        &mut self,
        key: &str,
        bounds: RangeInclusive<i64>,
        value: &mut T,
        description: &'static str,
    ) {
        let default = value.to_string();
        for node in self.find(key) {
            let number = whole_number(&node.value, &bounds).ok().and_then(|number| T::try_from(number).ok());
            *value = number.unwrap_or(*value);
        }
        let check = move |written: &ConfigValue| whole_number(written, &bounds).map(drop);
        self.keys.insert(key.to_owned(), KnownKey::new(description, default, check));
    }

    /// Returns the value of a key without declaring the key.
    pub(crate) fn peek<T: ConfigType>(&self, key: &str) -> Option<T> {
        let mut value = None;
        self.accept_all(key, &mut value);
        value
    }

    /// Returns the service or check definitions, with field names normalized for the API's decoder, and any errors.
    pub(crate) fn read_definitions(&mut self, kind: DefinitionKind) -> (Vec<ConfigNode>, Vec<Diagnostic>) {
        let description = "one or more definitions, with the same fields as in the HTTP API";
        for key in kind.keys() {
            self.keys.insert(key.to_owned(), KnownKey::new(description, String::new(), |_| Ok(())));
        }
        let entries = self.sources.iter().flatten().filter_map(|source| source.value.block_entries()).flatten();
        let written = entries.filter(|(name, _)| kind.keys().contains(&name.to_ascii_lowercase().as_str()));
        let mut definitions = Vec::new();
        let mut errors = Vec::new();
        for (_, node) in written {
            let (read, parse_errors) = definition::read(kind, node);
            definitions.extend(read);
            errors.extend(parse_errors);
        }
        (definitions, errors)
    }

    /// Returns the blocks of a key that holds one or more.
    pub(crate) fn read_blocks(&mut self, key: &str, description: &'static str) -> Vec<ConfigNode> {
        let known = KnownKey::new(description, String::new(), |written| match written.block_entries() {
            Some(_) => Ok(()),
            None => Err(format!("must be a block {{ … }} or a list of them, not {}", written.kind_name())),
        });
        self.keys.insert(key.to_owned(), known);
        let blocks = self.find(key).into_iter().flat_map(|node| match &node.value {
            ConfigValue::List(items) => items.clone(),
            _ => vec![node.clone()],
        });
        blocks.collect()
    }

    /// Treats `old` as a legacy name for `key`. `change` converts its value to the format of `key`.
    pub(crate) fn rename(&mut self, old: &str, key: &'static str, change: fn(ConfigNode) -> ConfigNode) {
        for at in (0..self.sources.len()).rev() {
            let written = self.sources[at].iter().flat_map(|source| source.find(old)).cloned();
            let moved: Vec<_> = written.map(|node| Ok(sources::nest_at_path(key, change(node)))).collect();
            self.sources.splice(at + 1..at + 1, moved);
        }
        self.keys.insert(old.to_owned(), KnownKey::inert(KeyEffect::Renamed(key), |_| Ok(())));
    }

    /// Treats `old` as a deprecated alias of `key`, which wins if both are set.
    pub(crate) fn replace_deprecated(&mut self, old: &str, key: &'static str) {
        for at in (0..self.sources.len()).rev() {
            let written = self.sources[at].iter().flat_map(|source| source.find(old)).cloned();
            let moved: Vec<_> = written.map(|node| Ok(sources::nest_at_path(key, node))).collect();
            self.sources.splice(at..at, moved);
        }
        self.keys.insert(old.to_owned(), KnownKey::inert(KeyEffect::Deprecated(key), |_| Ok(())));
    }

    /// Returns whether any source sets the key.
    pub(crate) fn is_written(&self, key: &str) -> bool {
        !self.find(key).is_empty()
    }

    fn accept_all<T: ConfigType>(&self, key: &str, value: &mut T) {
        let written = self.find(key);
        // An empty string resets the key to its default, discarding earlier values.
        let start = written.iter().rposition(|node| T::is_unset(&node.value)).map_or(0, |at| at + 1);
        for node in &written[start..] {
            // `check_keys` reports invalid values.
            let _ = value.accept(&node.value);
        }
    }

    /// Returns all values set for a key, in increasing order of precedence.
    fn find(&self, key: &str) -> Vec<&ConfigNode> {
        self.sources.iter().flatten().flat_map(|source| source.find(key)).collect()
    }

    /// Returns the name, default and description of every key that has an effect.
    pub(crate) fn describe_keys(&self) -> Vec<[String; 3]> {
        let acted_on = self.keys.iter().filter(|(_, key)| !key.description.is_empty());
        acted_on.map(|(name, key)| [name.clone(), key.default.clone(), key.description.to_owned()]).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tribune_api::hcl::SourceLocation;

    use super::*;
    use crate::config::settings::Settings;

    fn fragments(texts: &[&str]) -> ConfigSources {
        let files = texts.iter().map(|text| ConfigSource::Fragment((*text).to_owned())).collect();
        ConfigSources { files, ..ConfigSources::default() }
    }

    /// Returns the diagnostics about the keys themselves, regardless of their values.
    fn check_keys(sources: &ConfigSources) -> Result<Vec<Diagnostic>, ConfigError> {
        Ok(Settings::read_keys_only(sources)?.1)
    }

    fn read<T: ConfigType>(sources: &ConfigSources, key: &str) -> T {
        sources.read().get(key, T::default(), "")
    }

    fn refuse(text: &str, expected: &str) {
        let refused = check_keys(&fragments(&[text])).unwrap_err().to_string();
        assert!(refused.contains(expected), "{text}: {refused}");
    }

    fn warn(text: &str, expected: &str) {
        let warnings = check_keys(&fragments(&[text])).unwrap();
        assert_eq!(warnings.iter().map(|it| it.text.as_str()).collect::<Vec<_>>(), [expected], "{text}");
    }

    #[test]
    fn later_scalars_win_lists_append_blocks_merge() {
        let first = "node_name = \"a\" recursors = [\"1.1.1.1\"] ports { http = 1 dns = 2 } node_meta { x = \"1\" }";
        let second = "node_name = \"b\" recursors = [\"8.8.8.8\"] ports { http = 3 } node_meta { y = \"2\" }";
        let mut sources = fragments(&[first, second]);
        let value = ConfigValue::Number(9.into());
        sources
            .flags
            .push(("ports.dns".to_owned(), ConfigNode { location: SourceLocation::of_flag("dns-port"), value }));
        assert_eq!(read::<String>(&sources, "node_name"), "b");
        assert_eq!(read::<Vec<String>>(&sources, "recursors"), ["1.1.1.1", "8.8.8.8"]);
        assert_eq!(["ports.http", "ports.dns"].map(|key| read::<u64>(&sources, key)), [3, 9]);
        assert_eq!(read::<TextMap>(&sources, "node_meta").len(), 2);
        assert_eq!(check_keys(&sources).unwrap(), []);
        assert_eq!(sources.read().location_of("ports.dns").to_string(), "-dns-port");
        let emptied = fragments(&[first, "node_name = \"\""]);
        assert_eq!(emptied.read().get("node_name", "default".to_owned(), ""), "default");
    }

    #[test]
    fn keys_are_read_in_any_letter_case() {
        let sources = fragments(&["Node_Name = \"a\" Ports { HTTP = 3 } Service { Name = \"web\" }"]);
        assert_eq!((read::<String>(&sources, "node_name").as_str(), read::<u64>(&sources, "ports.http")), ("a", 3));
        assert_eq!(sources.read().read_definitions(DefinitionKind::Service).0.len(), 1);
        assert_eq!(check_keys(&sources).unwrap(), []);
    }

    #[test]
    fn files_are_read_in_order_and_fragments_after_them() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("b.json"), r#"{"node_name": "from-b", "services": [{"name": "x"}]}"#).unwrap();
        fs::write(dir.path().join("a.hcl"), "node_name = \"from-a\"\nservice { name = \"y\" }").unwrap();
        fs::write(dir.path().join("notes.txt"), "not a configuration").unwrap();
        let fragment = ConfigSource::Fragment("datacenter = \"dc9\"".to_owned());
        let files = vec![fragment, ConfigSource::Path(dir.path().to_owned())];
        let sources = ConfigSources { files, ..ConfigSources::default() };
        assert_eq!(read::<String>(&sources, "node_name"), "from-b");
        let (services, _) = sources.read().read_definitions(DefinitionKind::Service);
        assert_eq!(services.len(), 2);
        assert_eq!(services[0].to_json()["name"], "y");
    }

    #[test]
    fn unknown_keys_are_rejected_with_a_suggestion() {
        refuse("\n datacentre = \"x\"", "-hcl:2:2: unknown key \"datacentre\"; did you mean \"datacenter\"?");
        refuse("ports { htpp = 1 }", "unknown key \"ports.htpp\"; did you mean \"http\"?");
        refuse("enable_truncate = true", "move it into its section: \"dns_config.enable_truncate\"");
        refuse("xyzzy = 1", "unknown key \"xyzzy\"; remove it");
        refuse("dns_config { soa { min_tll = 1 } }", "did you mean \"min_ttl\"?");
    }

    #[test]
    fn invalid_values_are_rejected_with_the_expected_type() {
        refuse("server = \"yes\"", "server must be true or false, without quotes, not the string \"yes\"");
        refuse("ports { http = 70000 }", "ports.http must be an integer from -1 to 65535, not 70000");
        refuse("ports = 1", "ports must be a block { … }, not a number");
        refuse("recursors = \"8.8.8.8\"", "recursors must be a list of strings");
        refuse("max_query_time = \"10\"", "max_query_time must be a duration in quotes");
        refuse("dns_config { service_ttl { web = 3 } }", "dns_config.service_ttl of \"web\" must be a duration");
        refuse("node_meta { a = 1 }", "node_meta of \"a\" must be a string in quotes, not the number 1");
        refuse("encrypt = 7 node_name = 3", "encrypt must be a string, not a number");
        refuse("encrypt = 7 node_name = 3", "node_name must be a string in quotes, not the number 3");
    }

    #[test]
    fn a_misplaced_invitation_is_refused_and_never_quoted() {
        let invitation = format!("tribune-invite-{}", "secret".repeat(30));
        for (text, expected) in [
            ("invitation_file = \"@\"", "invitation_file contains an invitation"),
            ("retry_join = [\"a\", \"@:8301\"]", "retry_join contains an invitation"),
            ("node_meta { invitation = \"@\" }", "node_meta contains an invitation"),
            ("node_meta { @ = \"a\" }", "node_meta contains an invitation"),
            ("check { args = [\"echo\", \"@\"] }", "check contains an invitation"),
            ("@ = 1", "contains an invitation"),
            ("@", "expected '='"),
            ("invitation = @", "strings must be quoted"),
            ("invitation = [\"@\", \"@\"]", "must be a string"),
        ] {
            let source = text.replace('@', &invitation);
            let refused = check_keys(&fragments(&[&source])).unwrap_err().to_string();
            assert!(refused.contains(expected) && !refused.contains("secret"), "{text}: {refused}");
        }
        assert_eq!(check_keys(&fragments(&[&format!("Invitation = {invitation:?}")])).unwrap(), []);
    }

    #[test]
    fn inert_keys_are_reported_once() {
        warn("enable_debug = true", "enable_debug is recognized but ignored by this version");
        warn("acl_token = \"x\"", "The 'acl_token' field is deprecated. Use the 'acl.tokens.default' field instead.");
        warn("recursor = \"8.8.8.8\"", "recursor is a legacy name; use recursors");
        let sources = fragments(&["node_name = \"a\" recursors = [\"1.1.1.1\"] recursor = \"8.8.8.8\""]);
        let (settings, _) = Settings::read(&ConfigSources { is_dev: true, ..sources }).unwrap();
        assert_eq!(settings.dns.recursors, ["1.1.1.1:53".parse().unwrap(), "8.8.8.8:53".parse().unwrap()]);
        let none = check_keys(&fragments(&["acl { enabled = false } protocol = 3"]));
        assert_eq!(none.unwrap(), []);
    }

    #[test]
    fn files_that_cannot_be_read_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let check = |name: &str, bytes: &[u8], expected: &str| {
            let path = dir.path().join(name);
            fs::write(&path, bytes).unwrap();
            let files = vec![ConfigSource::Path(path)];
            let refused = check_keys(&ConfigSources { files, ..ConfigSources::default() });
            let refused = refused.unwrap_err().to_string();
            assert!(refused.contains(expected), "{refused}");
        };
        check("a.conf", b"", "the file name must end in .hcl or .json");
        check("a.hcl", b"caf\xe9", "is not UTF-8 text");
        check("a.json", b"{\"server\": tru}", "a.json:1:15: invalid JSON");

        let files = vec![ConfigSource::Path("/nowhere/a.hcl".into())];
        let refused = check_keys(&ConfigSources { files, ..ConfigSources::default() });
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("/nowhere/a.hcl: cannot be read"), "{refused}");
    }

    /// A key that is read only sometimes would be unknown at other times.
    #[test]
    fn known_keys_are_independent_of_the_configuration() {
        let known = |text: &str, is_dev| {
            let mut config = ConfigSources { is_dev, ..fragments(&[text]) }.read();
            Settings::resolve(&mut config);
            config.keys.into_keys().collect::<Vec<_>>()
        };
        let all = known("", false);
        let everything_on = "server = true bootstrap_expect = 3 ports { https = 1 } verify_incoming = true";
        for text in ["", "server = true", everything_on, "ports { http = -1 dns = -1 serf_wan = -1 }"] {
            assert_eq!((known(text, false), known(text, true)), (all.clone(), all.clone()), "{text}");
        }
    }

    /// Keys listed as ignored are never read, and legacy names map to keys that are.
    #[test]
    fn inert_keys_are_unique_and_renamed_keys_have_a_target() {
        let names: Vec<&str> = INERT_KEYS.iter().flat_map(|(_, _, names)| names.split(' ')).collect();
        assert_eq!(Config::new(Vec::new(), false).keys.len(), names.len(), "a key is listed twice");
        let mut config = ConfigSources::default().read();
        Settings::resolve(&mut config);
        let is_read = |name: &str| !config.keys[name].description.is_empty();
        assert_eq!(names.into_iter().find(|name| is_read(name)), None);
        for (name, key) in &config.keys {
            let new = match key.effect {
                KeyEffect::Renamed(new) | KeyEffect::Deprecated(new) => Some(new),
                _ => None,
            };
            assert!(new.is_none_or(is_read), "{name}");
        }
    }

    #[test]
    fn key_descriptions_include_defaults() {
        let keys = Settings::describe_keys();
        let described = |name: &str| keys.iter().find(|[key, ..]| key == name).map(|[_, default, _]| default.as_str());
        assert_eq!(described("dns_config.recursor_timeout"), Some("2s"));
        assert_eq!(described("raft_trailing_logs"), Some("10240"));
        assert_eq!(described("ui_config.content_path"), Some("/ui/"));
        assert_eq!(described("ui"), None);
    }
}
