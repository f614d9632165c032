//! Checks that the messages in the headings of the troubleshooting guide still occur in the sources.

use std::fs;

/// Stands for the variable parts of a quoted message.
const PLACEHOLDER: &str = "...";

#[test]
fn quoted_messages_occur_in_the_sources() {
    let page = fs::read_to_string(crate::repository().join("docs/operate/troubleshoot.md")).unwrap();
    let headings = page.lines().filter(|line| line.starts_with("### "));
    let messages: Vec<_> = headings.flat_map(|heading| heading.split('`').skip(1).step_by(2)).collect();
    assert!(messages.len() >= 30, "found only {} messages; has the format of the page changed?", messages.len());

    let sources: Vec<_> =
        crate::reference::product_sources().iter().map(|source| join_continued_lines(source)).collect();
    let lines: Vec<_> = sources.iter().flat_map(|source| source.lines()).filter(|line| line.contains('"')).collect();
    let missing: Vec<_> = messages.iter().filter(|message| !lines.iter().any(|line| quotes(line, message))).collect();
    assert!(missing.is_empty(), "the manual quotes messages that no longer exist: {missing:#?}");
}

/// Joins string literals that continue on the next line after a backslash.
fn join_continued_lines(source: &str) -> String {
    source.split("\\\n").map(str::trim_start).collect()
}

/// Returns whether `line` contains the fixed parts of `message` in order.
fn quotes(line: &str, message: &str) -> bool {
    message.split(PLACEHOLDER).try_fold(line, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}
