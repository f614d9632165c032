//! Property tests of the filter language.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use tribune_core::filter::{DEPTH_MAX, FilterExpression, FilterSyntaxError, TEXT_BYTES_MAX};

use crate::filter_text::FilterText;

/// Generates expressions from a small set of parts, so that they often interact.
fn expression() -> impl Strategy<Value = String> {
    let key = prop_oneof!["[a-zA-Z][a-zA-Z0-9_/]{0,4}", Just("not".to_owned()), Just("in".to_owned())];
    let index = "[^\"\\\\`]{0,4}".prop_map(|key| format!("[{key:?}]"));
    let step = prop_oneof![key.clone().prop_map(|key| format!(".{key}")), index];
    let selector = ("[a-zA-Z][a-zA-Z0-9_/]{0,4}", vec(step, 0..3)).prop_map(|(name, steps)| name + &steps.concat());

    let value = prop_oneof![
        key,
        "-?[1-9][0-9]{0,3}",
        "`[^`]{0,6}`",
        "[^\"\\\\]{0,6}".prop_map(|text| format!("\"{text}\"")),
        select(&[r#""\n\t\"\\""#, r#""\x41\u00e4""#][..]).prop_map(str::to_owned),
    ];

    let operator = select(&["==", "!=", "contains", "not contains", "matches", "not matches"][..]);
    let found = prop_oneof![
        (selector.clone(), operator, value.clone()).prop_map(|(s, op, v)| format!("{s} {op} {v}")),
        (value, select(&["in", "not in"][..]), selector.clone()).prop_map(|(v, op, s)| format!("{v} {op} {s}")),
        (selector, select(&["is empty", "is not empty"][..])).prop_map(|(s, op)| format!("{s} {op}")),
    ];

    found.prop_recursive(5, 24, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 2..4).prop_map(|terms| terms.join(" or ")),
            vec(inner.clone(), 2..4).prop_map(|terms| terms.join(" and ")),
            inner.clone().prop_map(|term| format!("({term})")),
            inner.prop_map(|term| format!("not ({term})")),
        ]
    })
}

proptest! {
    #[test]
    fn expressions_round_trip(text in expression()) {
        if let Ok(read) = FilterExpression::parse(&text) {
            let printed = FilterText(&read).to_string();
            prop_assert_eq!(FilterExpression::parse(&printed), Ok(read), "{} printed {}", text, printed);
        }
    }

    #[test]
    fn parsing_never_panics(text in ".*|[a-z.()\"`\\\\\\[\\]=! 0-9-]{0,60}") {
        let _ = FilterExpression::parse(&text);
    }
}

#[test]
fn size_and_depth_have_limits() {
    let deep = |levels: usize| "(".repeat(levels) + "a == 1" + &")".repeat(levels);
    assert!(FilterExpression::parse(&deep(DEPTH_MAX)).is_ok());
    assert!(matches!(FilterExpression::parse(&deep(DEPTH_MAX + 1)), Err(FilterSyntaxError::TooDeep { .. })));
    assert!(matches!(
        FilterExpression::parse(&("not ".repeat(2000) + "a == 1")),
        Err(FilterSyntaxError::TooDeep { .. })
    ));
    assert_eq!(FilterExpression::parse(&" ".repeat(TEXT_BYTES_MAX + 1)), Err(FilterSyntaxError::TooLong));
    let long = vec!["a == 1"; TEXT_BYTES_MAX / 10].join(" or ");
    assert!(FilterExpression::parse(&long).is_ok());
}
