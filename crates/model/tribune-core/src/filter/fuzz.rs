//! Checks on mutated filters that errors point into the text, and that parentheses and negation keep their meaning.

use super::{Filter, FilterExpression, FilterSyntaxError};
use crate::acl::LoginClaims;
use crate::fuzzer::fuzz_target;

#[test]
fn fuzz_filter() {
    let seeds = [
        r#"value.name == "ann" and not (ops in list.groups or list is empty)"#,
        r#"value["a \"b\" \u00e4"] != -1.5"#,
        r#"value.name matches `^a(n|m)+$` or "x\x41" not in value and value.b is not empty"#,
        r#"list.groups not contains dev.eu"#,
    ];

    let claims = LoginClaims {
        values: [("name".into(), "ann".into())].into(),
        lists: [("groups".into(), vec!["ops".into()])].into(),
        service_account: None,
    };
    fuzz_target!(seeds, "( ) [ ] . == != \" ` \\ \\U é {9} \t", |bytes| {
        let text = String::from_utf8_lossy(bytes);
        let parsed = FilterExpression::parse(&text);
        if let Err(FilterSyntaxError::Expected { at, .. }) = &parsed {
            assert!(text.is_char_boundary(*at));
        }
        let Ok(expression) = parsed else { return false };
        assert_eq!(FilterExpression::parse(&format!("({text})")).as_ref(), Ok(&expression));
        if let FilterExpression::Match(found) = &expression {
            let printed = FilterExpression::parse(&format!("x in {}", found.selector));
            assert!(matches!(printed, Ok(FilterExpression::Match(again)) if again.selector == found.selector));
        }
        let holds = |text: &str| Filter::compile::<LoginClaims>(text).map(|filter| filter.matches(&claims));
        assert_eq!(holds(&format!("not ({text})")), holds(&text).map(|holds| !holds));
        true
    });
}
