//! Checks on mutated policies that the parser and the linter agree, and that printed rules parse back.

use super::*;
use crate::fuzzer::fuzz_target;

#[test]
fn fuzz_acl_rules() {
    let seeds = [
        r#"service "web" { policy = "write" intentions = "read" } operator = "read""#,
        r#"key_prefix "app/" { policy = "list" } key "a" { policy = "deny" } node n { policy = "read" }"#,
        r#"{"service_prefix":[{"":[{"policy":"write"}]}],"key":{"a\"b":{"policy":"read"}},"acl":"write"}"#,
    ];
    fuzz_target!(seeds, &format!("{} sentinel READ null 1 [ ] ${{ \\ é", KINDS.join(" ")), |bytes| {
        let text = String::from_utf8_lossy(bytes);
        let parsed = parse_rules(&text);
        assert_eq!(parsed.as_ref().err(), lint_rules(&text, "fuzz").as_ref().err());
        let Ok(rules) = parsed else { return false };
        // Names are printed with Rust's escapes, and an intention rule without the policy that it requires.
        let is_plain = |name: &str| name.bytes().all(|byte| byte.is_ascii_graphic()) && !name.contains("${");
        for rule in rules.into_iter().filter(|rule| rule.resource != Resource::Intention && is_plain(&rule.name)) {
            assert_eq!(parse_rules(&rule.to_string()), Ok(vec![rule.clone()]));
        }
        true
    });
}
