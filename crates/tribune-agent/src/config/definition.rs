//! Service and check definitions in configuration files. They have the same fields as in the HTTP API, ignoring case
//! and underscores. This module normalizes the names for the API's decoder, which alone defines the valid fields.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;
use tribune_api::agent::{AgentCheckDefinition, DefinitionOrigin, ServiceDefinition};
use tribune_api::decode::DecodeReason;
use tribune_api::hcl::{ConfigNode, ConfigValue, Diagnostic, Entries, nearest_name};

/// Fields that the decoder recognizes only to reject them with an explanation.
const REFUSED_FIELDS: [&str; 5] = ["Namespace", "Partition", "ProxyGRPC", "ProxyHTTP", "Script"];

/// Paths at which a service holds checks: its own and its sidecar's. Elsewhere, a field of that name is not a list.
const CHECK_HOLDERS: [&[&str]; 2] = [&[], &["connect", "sidecar_service"]];

/// The other fields in which each repeated block adds an item.
const LIST_FIELDS: [&str; 5] = ["ports", "upstreams", "paths", "local_service_ports", "envoy_extensions"];

/// Configuration field names, keyed by normalized name. `None` if the names are user-defined.
type FieldNames = Option<Arc<BTreeMap<String, String>>>;

/// A cache of the decoder's field names by kind and path, because a file may hold thousands of definitions.
static KNOWN_FIELDS: Mutex<BTreeMap<(DefinitionKind, String), FieldNames>> = Mutex::new(BTreeMap::new());

/// The kind of a definition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DefinitionKind {
    Service,
    Check,
}

impl DefinitionKind {
    /// Returns the keys that hold definitions of this kind.
    pub(super) fn keys(self) -> [&'static str; 2] {
        match self {
            Self::Service => ["service", "services"],
            Self::Check => ["check", "checks"],
        }
    }

    /// Returns the kind of definition whose fields a source has at its top level, as the body of a request does.
    pub(super) fn of_request_body(source: &ConfigNode) -> Option<Self> {
        // No configuration key has this name.
        if source.find("name").is_empty() {
            return None;
        }
        let entries = source.value.block_entries()?;
        [Self::Service, Self::Check].into_iter().find(|kind| {
            let known = kind.known_fields(&[]).unwrap_or_default();
            entries.iter().all(|(name, _)| known.contains_key(&plain_name(name)))
        })
    }

    /// Says how to turn the body of a request into a file.
    pub(super) fn missing_block_advice(self) -> String {
        let [key, _] = self.keys();
        format!("a file needs `{key}` around these fields: {{\"{key}\": {{…}}}} in JSON, or {key} {{ … }} in HCL")
    }

    /// The fields of the block at `path` in a definition.
    fn known_fields(self, path: &[&str]) -> FieldNames {
        let mut known = KNOWN_FIELDS.lock();
        known.entry((self, path.join("."))).or_insert_with(|| self.probe_decoder(path)).clone()
    }

    /// Discovers the valid fields by passing the decoder an unknown one: its error lists the fields it accepts.
    fn probe_decoder(self, path: &[&str]) -> FieldNames {
        let unknown = path.iter().rfold(json!({"?": true}), |inner, name| json!({ *name: inner }));
        let refused = match self {
            Self::Service => ServiceDefinition::decode(unknown, DefinitionOrigin::File).err()?,
            Self::Check => AgentCheckDefinition::decode(unknown, DefinitionOrigin::File).err()?,
        };
        let DecodeReason::UnknownField { known, .. } = refused.reason else { return None };
        let offered = known.into_iter().filter(|field| !REFUSED_FIELDS.contains(field));
        // If a field has several spellings, the last one is used in configuration files.
        Some(Arc::new(offered.map(|field| (plain_name(field), field.to_lowercase())).collect()))
    }
}

/// Reads one definition or a list, and returns any errors. Invalid parts are left in place for the decoder to reject.
pub(super) fn read(kind: DefinitionKind, node: &ConfigNode) -> (Vec<ConfigNode>, Vec<Diagnostic>) {
    let mut errors = Vec::new();
    (read_definitions(kind, node, &mut errors), errors)
}

fn read_definitions(kind: DefinitionKind, node: &ConfigNode, errors: &mut Vec<Diagnostic>) -> Vec<ConfigNode> {
    match &node.value {
        ConfigValue::Map(_) => vec![rename_fields(kind, &[], node, errors)],
        ConfigValue::List(items) => items.iter().flat_map(|item| read_definitions(kind, item, errors)).collect(),
        ConfigValue::Null => Vec::new(),
        other => {
            let [name, _] = kind.keys();
            let found = other.kind_name();
            errors.push(node.diagnostic(format!("a {name} definition must be a block {{ … }}, not {found}")));
            vec![node.clone()]
        }
    }
}

fn rename_fields(kind: DefinitionKind, path: &[&str], node: &ConfigNode, errors: &mut Vec<Diagnostic>) -> ConfigNode {
    let ConfigValue::Map(entries) = node.value.unwrap_single_item() else { return node.clone() };
    let known = kind.known_fields(path);
    let mut renamed = Entries::with_capacity(entries.len());
    for (name, value) in entries {
        let field = known.as_ref().map_or(Some(name), |known| known.get(&plain_name(name)));
        let Some(field) = field else {
            let names: Vec<&str> = known.iter().flat_map(|known| known.values()).map(String::as_str).collect();
            errors.push(value.diagnostic(unknown_field_message(name, &names)));
            renamed.push((name.clone(), value.clone()));
            continue;
        };
        if CHECK_HOLDERS.contains(&path) && (field == "check" || field == "checks") {
            let checks = read_definitions(DefinitionKind::Check, value, errors);
            add_items(&mut renamed, field, value, checks);
        } else if known.is_some() && LIST_FIELDS.contains(&field.as_str()) {
            let inner_path = [path, &[field]].concat();
            let items = list_items(value).iter().map(|item| rename_fields(kind, &inner_path, item, errors));
            add_items(&mut renamed, field, value, items.collect());
        } else {
            let inner = rename_fields(kind, &[path, &[field]].concat(), value, errors);
            if kind == DefinitionKind::Check && replaces_value(&renamed, field, &inner) {
                // The decoder rejects this name, so that the check does not run with only one of the two values.
                renamed.push((format!("{field} (repeated)"), inner));
                errors.push(value.diagnostic(format!("{name} is set twice in one check; define one check for each")));
                continue;
            }
            add_field(&mut renamed, field, inner);
        }
    }
    ConfigNode { location: node.location.clone(), value: ConfigValue::Map(renamed) }
}

/// Returns whether adding the field would replace another value, instead of extending a block or a list.
fn replaces_value(entries: &Entries, name: &str, node: &ConfigNode) -> bool {
    let is_extended = matches!(node.value, ConfigValue::Map(_) | ConfigValue::List(_));
    !is_extended && entries.iter().any(|(other, present)| other == name && present.value != node.value)
}

fn list_items(node: &ConfigNode) -> &[ConfigNode] {
    match &node.value {
        ConfigValue::List(items) => items,
        ConfigValue::Null => &[],
        _ => std::slice::from_ref(node),
    }
}

/// Adds a field. A repeated block, such as a second `meta`, extends the first, as do the lists in it.
fn add_field(entries: &mut Entries, name: &str, node: ConfigNode) {
    let present = entries.iter_mut().rfind(|(other, _)| other == name).map(|(_, present)| &mut present.value);
    match (present, node.value) {
        (Some(ConfigValue::Map(present)), ConfigValue::Map(added)) => {
            added.into_iter().for_each(|(name, node)| add_field(present, &name, node));
        }
        (Some(ConfigValue::List(present)), ConfigValue::List(added)) => present.extend(added),
        (_, value) => entries.push((name.to_owned(), ConfigNode { location: node.location, value })),
    }
}

/// Appends items, so that repeated blocks accumulate.
fn add_items(entries: &mut Entries, name: &str, written: &ConfigNode, mut items: Vec<ConfigNode>) {
    match entries.iter_mut().find(|(other, _)| other == name) {
        Some((_, ConfigNode { value: ConfigValue::List(present), .. })) => present.append(&mut items),
        _ => {
            let location = written.location.clone();
            entries.push((name.to_owned(), ConfigNode { location, value: ConfigValue::List(items) }));
        }
    }
}

/// Normalizes a name, so that `deregister_critical_service_after` equals `DeregisterCriticalServiceAfter`.
fn plain_name(name: &str) -> String {
    name.chars().filter(|c| *c != '_').map(|c| c.to_ascii_lowercase()).collect()
}

fn unknown_field_message(name: &str, known: &[&str]) -> String {
    match (name, nearest_name(name, known.iter().copied())) {
        ("script", _) => "unknown key \"script\"; use args = [\"program\", \"argument\"] instead".to_owned(),
        (_, Some(other)) => format!("unknown key {name:?}; did you mean {other:?}?"),
        (_, None) => format!("unknown key {name:?}; valid keys are {}", known.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use tribune_api::hcl::{ConfigFormat, parse};

    use super::*;

    fn check(text: &str, expected: serde_json::Value) {
        let node = parse(text, "x.hcl", ConfigFormat::Hcl).unwrap();
        let (found, errors) = read(DefinitionKind::Service, &node);
        assert_eq!(errors, []);
        assert_eq!(found[0].to_json(), expected);
    }

    fn refuse(text: &str, expected: &str) {
        let node = parse(text, "x.hcl", ConfigFormat::Hcl).unwrap();
        let (_, errors) = read(DefinitionKind::Service, &node);
        let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert!(texts.iter().any(|text| text.contains(expected)), "{texts:?}");
    }

    #[test]
    fn definitions_accept_snake_case_and_camel_case() {
        check(
            "Name = \"web\" enable_tag_override = true enableTagOverride = false",
            json!({"name": "web", "enable_tag_override": false}),
        );
        check(
            "name = \"web\" meta { My_Key = \"v\" } check { args = [\"a\"] TLSSkipVerify = true }",
            json!({"name": "web", "meta": {"My_Key": "v"}, "check": [{"args": ["a"], "tls_skip_verify": true}]}),
        );
        check(
            "checks = [{ ttl = \"1s\" }] tagged_addresses { lan { address = \"a\" port = 1 } }",
            json!({"checks": [{"ttl": "1s"}], "tagged_addresses": {"lan": {"address": "a", "port": 1}}}),
        );
        check(
            "connect { sidecar_service { checks = [{ TTL = \"1s\" }] proxy { expose { checks = true } } } }",
            json!({"connect": {"sidecar_service": {
                "checks": [{"ttl": "1s"}], "proxy": {"expose": {"checks": true}},
            }}}),
        );
    }

    #[test]
    fn repeated_blocks_accumulate() {
        check("ports { port = 1 } ports { port = 2 }", json!({"ports": [{"port": 1}, {"port": 2}]}));
        check(
            "proxy { upstreams { LocalBindPort = 1 } upstreams { local_bind_port = 2 } }",
            json!({"proxy": {"upstreams": [{"local_bind_port": 1}, {"local_bind_port": 2}]}}),
        );
        check(r#"meta { a = "1" } meta { ports = "2" }"#, json!({"meta": {"a": "1", "ports": "2"}}));
    }

    #[test]
    fn unknown_fields_are_rejected_with_a_suggestion() {
        refuse("nmae = \"web\"", "x.hcl:1:1: unknown key \"nmae\"; did you mean \"name\"?");
        refuse("check { intervall = \"1s\" }", "did you mean \"interval\"?");
        refuse("check { script = \"x\" }", "use args");
        refuse("check { host { pat = \"/\" } }", "did you mean \"path\"?");
        refuse("weights { pasing = 1 }", "did you mean \"passing\"?");
        refuse("tagged_addresses { lan { prot = 1 } }", "did you mean \"port\"?");
        refuse("check { deregister_critical_after = \"1m\" }", "did you mean \"deregister_critical_service_after\"?");
        refuse("wobble = 1", "valid keys are address, check, checks, connect, enable_tag_override, id, kind");
    }

    #[test]
    fn fields_are_shown_in_snake_case() {
        let known = DefinitionKind::Check.known_fields(&[]).unwrap();
        for name in ["deregister_critical_service_after", "tls_skip_verify", "service_id", "check_id", "http"] {
            assert_eq!(known[&plain_name(name)], name);
        }
    }
}
