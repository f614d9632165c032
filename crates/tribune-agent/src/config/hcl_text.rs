//! Writes a parsed configuration as HCL. Comments are lost, and repeated keys keep their order.

use std::path::Path;

use tribune_api::hcl::{ConfigNode, ConfigValue};

/// Returns the text of a document, which is empty if it sets nothing.
pub(crate) fn to_hcl(document: &ConfigNode) -> String {
    let mut text = String::new();
    for (key, node) in document.value.block_entries().unwrap_or_default() {
        text.push_str(&format_entry(key, node, ""));
    }
    text
}

/// Returns a string literal. The parser treats `${` specially, so that is escaped too.
pub(crate) fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string().replace("${", "\\u0024{")
}

/// Returns the string literal of a path.
pub(crate) fn quote_path(path: &Path) -> String {
    quote(&path.to_string_lossy())
}

fn format_entry(key: &str, node: &ConfigNode, indent: &str) -> String {
    let is_word = !key.is_empty() && key.chars().all(|it| it.is_ascii_alphabetic() || it == '_');
    let key = if is_word { key.to_owned() } else { quote(key) };
    let separator = if matches!(node.value, ConfigValue::Map(_)) { "" } else { " =" };
    format!("{indent}{key}{separator} {}\n", format_value(node, indent))
}

fn format_value(node: &ConfigNode, indent: &str) -> String {
    match &node.value {
        ConfigValue::Null => "null".to_owned(),
        ConfigValue::Bool(value) => value.to_string(),
        ConfigValue::Number(value) => value.to_string(),
        ConfigValue::Text(text) => quote(text),
        ConfigValue::List(items) => {
            let items: Vec<_> = items.iter().map(|item| format_value(item, indent)).collect();
            format!("[{}]", items.join(", "))
        }
        ConfigValue::Map(entries) => {
            let inner = format!("{indent}  ");
            let lines: String = entries.iter().map(|(key, node)| format_entry(key, node, &inner)).collect();
            format!("{{\n{lines}{indent}}}")
        }
    }
}

#[cfg(test)]
mod tests {
    use tribune_api::hcl::{ConfigFormat, parse};

    use super::*;

    #[test]
    fn text_parses_to_the_same_values() {
        let json = r#"{"service": {"name": "a", "meta": {"x-1": "${\"\n\\ é", "": "b"}}, "service": [{"port": -1.5}]}"#;
        let original = parse(json, "test", ConfigFormat::Json).unwrap();
        let written = parse(&to_hcl(&original), "test", ConfigFormat::Hcl).unwrap();
        let services = |file: &ConfigNode| file.find("service").iter().map(|it| it.to_json()).collect::<Vec<_>>();
        assert_eq!(services(&written), services(&original));
        assert_eq!(services(&written).len(), 2);
    }
}
