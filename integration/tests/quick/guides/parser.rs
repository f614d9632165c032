//! The parser of the guides' steps.

use crate::fixtures::page::parse;

#[test]
fn a_comment_cannot_hide_a_command() {
    let block = |options| format!("<!-- test: on admin{options} -->\n```sh\ntrue\n```\n");
    assert!(parse(&block(" | given server_is_lost | assert intact")).is_ok());
    for hidden in [
        "<!-- test: on admin\ntribune takeover run\n-->".to_owned(),
        format!("<!--\n{}-->", block("")),
        block(" | assert tribune takeover run"),
        block(" | given tribune takeover run"),
        block(" | interrupt agent"),
    ] {
        assert!(parse(&hidden).is_err(), "{hidden}");
    }
}
