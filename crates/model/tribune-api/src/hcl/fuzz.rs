//! Parses mutated configurations, and compares the parser with serde_json wherever the text is JSON.

use serde_json::Value;

use super::{ConfigFormat, parse, whole};
use crate::fuzzer::fuzz_target;

#[test]
fn fuzz_hcl() {
    let seeds = [
        "ports { http = 8500, dns = -0x10 } # c\nretry_join = [\"a\", \"b\",] // d\nserver = true",
        "/* c */ service \"web\" tag { a = \"${f(\"x\")}\\n\\u00e4\\x41\" b = [{ c = null }, 1.5e3] }",
        "a = <<-EOF\n    x\n      é\n    EOF\nb = <<E\r\ny\r\nE\r\n",
        r#"{"a": {"b": [1.5, -1e3, null, false]}, "c": "\ud83d\ude00\/ ${x}", "c": {}}"#,
    ];
    fuzz_target!(seeds, "{ } [ ] \" \\ \\U ${ << /* */ = : , \n \u{a0} \u{feff} 1e999 0x-8000000000000000", |bytes| {
        let text = String::from_utf8_lossy(bytes);
        compare_with_serde(&text);
        match parse(&text, "fuzz", ConfigFormat::Hcl) {
            Ok(node) => {
                compare_with_serde(&node.to_json().to_string());
                true
            }
            Err(error) => {
                let line = text.split('\n').nth(error.location.line as usize - 1).unwrap();
                assert!(error.location.column as usize <= line.chars().count() + 1, "{error}");
                false
            }
        }
    });
}

fn compare_with_serde(text: &str) {
    let parsed = parse(text, "fuzz", ConfigFormat::Json).map(|node| node.to_json());
    if let Ok(object @ Value::Object(_)) = serde_json::from_str::<Value>(text) {
        assert_eq!(parsed, Ok(with_whole_numbers(object)));
    }
}

fn with_whole_numbers(value: Value) -> Value {
    match value {
        Value::Number(number) => whole(&number).map_or(Value::Number(number), Value::from),
        Value::Array(items) => items.into_iter().map(with_whole_numbers).collect(),
        Value::Object(entries) => entries.into_iter().map(|(key, value)| (key, with_whole_numbers(value))).collect(),
        other => other,
    }
}
