//! Checks that a mutated address template expands to the same words inside a block, and that its addresses parse back.

use super::tests::usual_host;
use super::{expand_templates, join_addresses, parse_addresses};
use crate::fuzzer::fuzz_target;

#[test]
fn fuzz_address_template() {
    let lines = include_str!("../../../../testdata/address_templates.txt").lines();
    let seeds = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).step_by(2);
    let host = usual_host();
    fuzz_target!(seeds, "{{ }} -}} ( ) | := $x . ` é -1 +256 9223372036854775807 -9223372036854775808", |bytes| {
        let text = String::from_utf8_lossy(bytes);
        let Ok(plain) = expand_templates(&text, &host) else { return false };
        let nested = expand_templates(&["{{ if true }} ", &*text, " {{ end }}"].concat(), &host).unwrap();
        assert_eq!(nested.trim(), plain.trim());
        if let Ok(addresses) = parse_addresses(&text, &host) {
            assert_eq!(parse_addresses(&join_addresses(&addresses), &host), Ok(addresses));
        }
        true
    });
}
