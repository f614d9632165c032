//! Refuses a source that has an invitation anywhere but in `invitation`. No setting is read from such a source, so the
//! invitation cannot become a name, an address or a command, or appear in `/v1/agent/self`.

use tribune_api::hcl::{ConfigNode, ConfigValue};
use tribune_core::contains_invitation;

use super::sources::ParsedSource;

/// Replaces a source that has a misplaced invitation with an error.
pub(super) fn refuse_misplaced_invitation(source: ParsedSource) -> ParsedSource {
    let source = source?;
    if let ConfigValue::Map(entries) = &source.value {
        for (key, node) in entries {
            if !key.eq_ignore_ascii_case("invitation")
                && let Some(found) = find_in_entry(key, node)
            {
                return Err(found.diagnostic(format!(
                    "{key} contains an invitation: move it to the key invitation, or to a file named by invitation_file"
                )));
            }
        }
    }
    Ok(source)
}

fn find_in_entry<'a>(key: &str, node: &'a ConfigNode) -> Option<&'a ConfigNode> {
    if contains_invitation(key) { Some(node) } else { find_in_value(node) }
}

fn find_in_value(node: &ConfigNode) -> Option<&ConfigNode> {
    match &node.value {
        ConfigValue::Text(text) => contains_invitation(text).then_some(node),
        ConfigValue::List(items) => items.iter().find_map(find_in_value),
        ConfigValue::Map(entries) => entries.iter().find_map(|(key, inner)| find_in_entry(key, inner)),
        ConfigValue::Null | ConfigValue::Bool(_) | ConfigValue::Number(_) => None,
    }
}
