//! Parser and linter for policy rules in HCL or JSON.
//!
//! Consul ignores unknown names, so a typo produces a rule without effect. Such policies are accepted here too because
//! clients send them, but [`lint_rules`] warns about them.

use std::collections::BTreeMap;

use smol_str::SmolStr;
use tribune_core::acl::{AccessLevel, Resource, Rule};

use crate::hcl::{self, ConfigFormat, ConfigNode, ConfigValue, Diagnostic, SourceLocation, nearest_name};

/// The valid top-level names in a policy.
const KINDS: [&str; 19] = [
    "acl",
    "agent",
    "agent_prefix",
    "event",
    "event_prefix",
    "key",
    "key_prefix",
    "keyring",
    "mesh",
    "node",
    "node_prefix",
    "operator",
    "peering",
    "query",
    "query_prefix",
    "service",
    "service_prefix",
    "session",
    "session_prefix",
];

/// Consul Enterprise rule kinds. They are stored but have no effect.
const ENTERPRISE_KINDS: [&str; 6] =
    ["identity", "identity_prefix", "namespace", "namespace_prefix", "partition", "partition_prefix"];

/// A policy parse error, in Consul's wording.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidRules(pub String);

/// Parses the rules of a policy.
pub fn parse_rules(text: &str) -> Result<Vec<Rule>, InvalidRules> {
    Ok(RuleReader::read(text, "")?.rules.into_iter().map(|(rule, _)| rule).collect())
}

/// Returns warnings about names and rules without effect. `source` identifies the policy in the warnings.
pub fn lint_rules(text: &str, source: &str) -> Result<Vec<Diagnostic>, InvalidRules> {
    let mut reader = RuleReader::read(text, source)?;
    reader.check_prefixes();
    reader.check_wildcards();
    reader.check_repeated_rules();
    if reader.rules.is_empty() && reader.warnings.is_empty() {
        let location = SourceLocation { source: source.into(), line: 1, column: 1 };
        reader.warnings.push(location.diagnostic("this policy has no rules, so it neither allows nor denies anything"));
    }
    reader.warnings.sort_by_key(|warning| (warning.location.line, warning.location.column));
    Ok(reader.warnings)
}

/// The rules parsed so far, with their source locations.
#[derive(Default)]
struct RuleReader {
    rules: Vec<(Rule, SourceLocation)>,
    warnings: Vec<Diagnostic>,
}

/// The meaning of the name that starts a rule, such as `key_prefix`.
struct RuleKind {
    resource: Resource,
    is_prefix: bool,
}

impl RuleReader {
    fn read(text: &str, source: &str) -> Result<Self, InvalidRules> {
        let format = if text.trim_start().starts_with('{') { ConfigFormat::Json } else { ConfigFormat::Hcl };
        // Clients copy a file into the JSON of a request as it is, and such rules are stored.
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let parsed = hcl::parse(text, source, format).map_err(|error| broken_text(&error.location, &error.text))?;
        let mut reader = Self::default();
        let mut values = BTreeMap::new();
        for (name, node) in parsed.value.block_entries().unwrap_or_default() {
            let kind = name.to_ascii_lowercase();
            match resource_of_kind(&kind) {
                Some(RuleKind { resource, is_prefix }) if resource.has_names() => {
                    reader.read_names(&kind, resource, is_prefix, node)?;
                }
                Some(RuleKind { resource, .. }) => {
                    refuse_repeated(&mut values, &kind, node)?;
                    reader.read_value(resource, node)?;
                }
                None => reader.warn_of_kind(&kind, node),
            }
        }
        Ok(reader)
    }

    fn warn(&mut self, node: &ConfigNode, text: impl Into<String>) {
        self.warnings.push(node.location.clone().diagnostic(text));
    }

    fn warn_of_kind(&mut self, kind: &str, node: &ConfigNode) {
        if ENTERPRISE_KINDS.contains(&kind) {
            self.warn(node, format!("{kind:?} is a Consul Enterprise feature and has no effect"));
            return;
        }
        let text = match nearest_name(kind, KINDS.into_iter()) {
            Some(near) => format!("unknown name {kind:?} has no effect; did you mean {near:?}?"),
            None => format!("unknown name {kind:?} has no effect"),
        };
        self.warn(node, text);
    }

    /// Parses a rule such as `operator = "read"`.
    fn read_value(&mut self, resource: Resource, node: &ConfigNode) -> Result<(), InvalidRules> {
        let text = level_text(resource.as_str(), node)?;
        if text.is_empty() {
            self.warn(node, format!("{resource} = \"\" has no effect"));
            return Ok(());
        }
        // Consul ignores "READ" here, although it honors it in blocks.
        let level = parse_level(&text, false).filter(|level| level.as_str() == text);
        let level = level.ok_or_else(|| InvalidRules(format!("Invalid {resource} policy: {text:?}")))?;
        self.rules.push((Rule::exact(resource, "", level), node.location.clone()));
        Ok(())
    }

    /// Parses one or more blocks such as `key "a" { … }`.
    fn read_names(
        &mut self,
        kind: &str,
        resource: Resource,
        is_prefix: bool,
        node: &ConfigNode,
    ) -> Result<(), InvalidRules> {
        let Some(names) = node.value.block_entries() else {
            let found = node.value.kind_name();
            return Err(broken_text(&node.location, &format!("{kind} requires a name and a block, not {found}")));
        };

        for (name, node) in names {
            match &node.value {
                ConfigValue::Map(_) => self.read_block(kind, resource, is_prefix, name, node)?,
                ConfigValue::List(blocks) => {
                    blocks.iter().try_for_each(|block| self.read_block(kind, resource, is_prefix, name, block))?;
                }
                _ => {
                    let text = format!("this has no effect: write {kind} \"<name>\" {{ {name} = … }}");
                    self.warn(node, text);
                }
            }
        }
        Ok(())
    }

    /// Parses a block body such as `{ policy = "write" intentions = "read" }`.
    fn read_block(
        &mut self,
        kind: &str,
        resource: Resource,
        is_prefix: bool,
        name: &str,
        block: &ConfigNode,
    ) -> Result<(), InvalidRules> {
        let mut fields = BTreeMap::new();
        for (field, node) in block.value.block_entries().unwrap_or_default() {
            let field = field.to_ascii_lowercase();
            match field.as_str() {
                "policy" => refuse_repeated(&mut fields, "policy", node)?,
                "intentions" if resource == Resource::Service => refuse_repeated(&mut fields, "intentions", node)?,
                "sentinel" => self.warn(node, "sentinel is a Consul Enterprise feature and has no effect"),
                _ => self.warn(node, unknown_field(&field, resource)),
            }
        }

        let text = fields.get("policy").map_or(Ok(String::new()), |node| level_text("policy", node))?;
        let refusal =
            |subject: &str, text: &str| InvalidRules(format!("Invalid {subject} policy: {text:?} for {name:?}"));
        let level = parse_level(&text, resource == Resource::Key).ok_or_else(|| refusal(kind, &text))?;
        self.push_rule(resource, name, is_prefix, level, block);

        if let Some(node) = fields.get("intentions") {
            let text = level_text("intentions", node)?;
            if !text.is_empty() {
                let level = parse_level(&text, false).ok_or_else(|| refusal("service intentions", &text))?;
                self.push_rule(Resource::Intention, name, is_prefix, level, node);
            }
        }
        Ok(())
    }

    fn push_rule(&mut self, resource: Resource, name: &str, is_prefix: bool, level: AccessLevel, node: &ConfigNode) {
        let rule = Rule { resource, name: SmolStr::new(name), is_prefix, level };
        self.rules.push((rule, node.location.clone()));
    }

    /// Warns about key prefixes without a trailing slash: `key_prefix "app"` also matches `apple`.
    fn check_prefixes(&mut self) {
        let open = self.rules.iter().filter(|(rule, _)| {
            rule.resource == Resource::Key && rule.is_prefix && !rule.name.is_empty() && !rule.name.ends_with('/')
        });
        let warnings = open.map(|(rule, location)| {
            let name = &rule.name;
            location
                .clone()
                .diagnostic(format!("the prefix {name:?} also matches \"{name}x\"; did you mean \"{name}/\"?"))
        });
        self.warnings.extend(warnings.collect::<Vec<_>>());
    }

    /// Warns about names with `*`, which matches only itself.
    fn check_wildcards(&mut self) {
        for (rule, location) in &self.rules {
            let Some((prefix, _)) = rule.name.split_once('*') else { continue };
            // An intention shares the name of its service rule.
            if rule.resource != Resource::Intention {
                let text = format!("\"*\" is not a wildcard; did you mean {}_prefix {prefix:?}?", rule.resource);
                self.warnings.push(location.clone().diagnostic(text));
            }
        }
    }

    /// Warns about overridden rules: only the strongest rule for a name applies.
    fn check_repeated_rules(&mut self) {
        let about = |rule: &Rule| (rule.resource, rule.name.clone(), rule.is_prefix);
        let mut strongest = BTreeMap::new();
        for (rule, _) in &self.rules {
            let level = strongest.entry(about(rule)).or_insert(rule.level);
            *level = rule.level.max(*level);
        }

        for (rule, location) in &self.rules {
            let counts = strongest[&about(rule)];
            if rule.level != counts {
                let text =
                    format!("this has no effect: another rule for the same name specifies {:?}", counts.as_str());
                self.warnings.push(location.clone().diagnostic(text));
            }
        }
    }
}

/// Returns the resource of a rule kind and whether the kind matches by prefix.
fn resource_of_kind(kind: &str) -> Option<RuleKind> {
    let (name, is_prefix) = kind.strip_suffix("_prefix").map_or((kind, false), |name| (name, true));
    let resource = Resource::parse(name).filter(|resource| *resource != Resource::Intention)?;
    (resource.has_names() || !is_prefix).then_some(RuleKind { resource, is_prefix })
}

/// Records a value. Rejects a duplicate because it would be ambiguous which one applies.
fn refuse_repeated<'a>(
    values: &mut BTreeMap<String, &'a ConfigNode>,
    name: &str,
    node: &'a ConfigNode,
) -> Result<(), InvalidRules> {
    let Some(first) = values.insert(name.to_owned(), node) else { return Ok(()) };
    let SourceLocation { line, column, .. } = first.location;
    let text =
        format!("The argument {name:?} at {line}:{column} was already set. Each argument can only be defined once");
    Err(broken_text(&node.location, &text))
}

/// Returns an access level as text. Consul converts numbers to strings and then rejects them as invalid levels.
fn level_text(name: &str, node: &ConfigNode) -> Result<String, InvalidRules> {
    match &node.value {
        ConfigValue::Text(text) => Ok(text.clone()),
        ConfigValue::Number(number) => Ok(number.to_string()),
        other => Err(broken_text(&node.location, &format!("{name} must be a string, not {}", other.kind_name()))),
    }
}

/// Parses an access level case-insensitively, as blocks allow.
fn parse_level(text: &str, may_list: bool) -> Option<AccessLevel> {
    use AccessLevel::{Deny, List, Read, Write};
    let levels = [Read, Write, Deny].into_iter().chain(may_list.then_some(List));
    levels.into_iter().find(|level| text.eq_ignore_ascii_case(level.as_str()))
}

fn unknown_field(field: &str, resource: Resource) -> String {
    let known =
        ["policy", "intentions"].into_iter().filter(|known| *known == "policy" || resource == Resource::Service);
    match nearest_name(field, known) {
        Some(near) => format!("unknown name {field:?} has no effect; did you mean {near:?}?"),
        None => format!("unknown name {field:?} has no effect"),
    }
}

fn broken_text(location: &SourceLocation, reason: &str) -> InvalidRules {
    InvalidRules(format!("Failed to parse ACL rules: At {}:{}: {reason}", location.line, location.column))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expected: &[&str]) {
        let rules = parse_rules(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        assert_eq!(rules.iter().map(ToString::to_string).collect::<Vec<_>>(), expected, "{text}");
    }

    fn refuse(text: &str, expected: &str) {
        let error = parse_rules(text).expect_err(text).to_string();
        assert!(error.starts_with(expected), "{text}: {error}");
    }

    fn warn(text: &str, expected: &[&str]) {
        let warnings = lint_rules(text, "x").unwrap();
        let found: Vec<String> = warnings.iter().map(ToString::to_string).collect();
        assert_eq!(found.len(), expected.len(), "{text}: {found:?}");
        for (found, expected) in found.iter().zip(expected) {
            assert!(found.contains(expected), "{text}: {found}");
        }
    }

    #[test]
    fn rules_are_parsed_from_hcl_and_json() {
        let web = &[r#"service "web" { policy = "write" }"#, r#"service "web" { intentions = "read" }"#];
        check(r#"service "web" { policy = "write" intentions = "read" }"#, web);
        check(r#"{"service":{"web":{"policy":"write","intentions":"read"}}}"#, web);
        check(r#"{"service":[{"web":[{"policy":"write","intentions":"read"}]}]}"#, web);
        check(r#"SERVICE web { Policy = "WRITE" intentions = "read", }"#, web);
        check(r#"operator = "read" # c"#, &[r#"operator = "read""#]);
        check(r#"key_prefix "" { policy = "list" }"#, &[r#"key_prefix "" { policy = "list" }"#]);

        check(
            r#"key "a" { policy = "read" } key "a" { policy = "deny" }"#,
            &[r#"key "a" { policy = "read" }"#, r#"key "a" { policy = "deny" }"#],
        );

        check(r#"{"key":{"${a}":{"policy":"read"}}}"#, &[r#"key "${a}" { policy = "read" }"#]);
        for nothing in ["", "# x", "// x\n", "{}", "bogus = 1", r#"acl = """#, r#"key { policy = "read" }"#] {
            check(nothing, &[]);
        }
        for enterprise in ["namespace \"a\" { acl = \"x\" }", "identity_prefix \"\" { policy = \"x\" }"] {
            check(enterprise, &[]);
        }
    }

    #[test]
    fn invalid_rules_return_consul_errors() {
        for text in [r#"key "a" {}"#, r#"key "a" { policy = "" }"#, r#"key "a" "b" { policy = "read" }"#] {
            refuse(text, "Invalid key policy: ");
        }

        refuse(r#"service_prefix "x" { policy = "x" }"#, "Invalid service_prefix policy: ");
        refuse(r#"service "a" { intentions = "read" }"#, "Invalid service policy: ");
        refuse(r#"service "x" { policy = "read" intentions = "list" }"#, "Invalid service intentions policy: ");
        refuse(r#"node "a" { policy = "list" }"#, "Invalid node policy: ");
        refuse(r#"acl = "list""#, "Invalid acl policy: \"list\"");
        refuse("acl = 1", "Invalid acl policy: \"1\"");
        refuse(r#"operator = "READ""#, "Invalid operator policy: \"READ\"");
        refuse(r#"acl = "read" acl = "write""#, "Failed to parse ACL rules: At 1:14: The argument \"acl\" at 1:1 was");
        refuse(r#"key "a" { policy = read }"#, "Failed to parse ACL rules: At 1:20: ");
        refuse(r#"key = "read""#, "Failed to parse ACL rules: At 1:1: key requires a name");
        refuse(r#"key "a" { policy = "read""#, "Failed to parse ACL rules: At 1:26: ");
        refuse(r#"{"key":{"a":{"policy":"read"}}"#, "Failed to parse ACL rules: At 1:");
        refuse("acl = true", "Failed to parse ACL rules: At 1:1: acl must be a string");
    }

    #[test]
    fn ineffective_rules_produce_warnings() {
        warn(
            r#"servcie "web" { policy = "read" }"#,
            &["x:1:1: unknown name \"servcie\" has no effect; did you mean \"service\""],
        );

        warn("key \"a\" {\n policy = \"read\"\n polcy = \"write\"\n}", &["x:3:2: unknown name \"polcy\""]);
        warn(r#"key { policy = "read" } acl = "read""#, &["write key \"<name>\" { policy = … }"]);
        warn(r#"key "a" { policy = "read" sentinel { code = "" } }"#, &["sentinel is a Consul Enterprise"]);
        warn(r#"key_prefix "app" { policy = "read" }"#, &["did you mean \"app/\"?"]);
        warn(
            r#"key "a" { policy = "write" } key "a" { policy = "deny" }"#,
            &["x:1:5: this has no effect: another rule for the same name specifies \"deny\""],
        );

        warn("", &["x:1:1: this policy has no rule"]);
        warn(r#"key_prefix "" { policy = "read" } mesh = "read""#, &[]);
    }
}

#[cfg(test)]
mod fuzz;
