//! Line diffs of values, policies and tokens.

use std::time::Duration;

use maud::{Markup, html};
use similar::{ChangeTag, TextDiff};

/// Number of context lines in a diff.
const CONTEXT_LINES: usize = 3;
/// Time limit for finding a minimal diff. After that, a larger diff is used. A page may show dozens.
const DIFFERENCE_TIMEOUT: Duration = Duration::from_millis(10);

/// Renders a line diff with context.
pub(crate) fn difference(old: &str, new: &str) -> Markup {
    let diff = TextDiff::configure().timeout(DIFFERENCE_TIMEOUT).diff_lines(old, new);
    let groups = diff.grouped_ops(CONTEXT_LINES);
    html! {
        @if groups.is_empty() { p.muted { "The text is unchanged." } }
        @for group in &groups {
            pre.difference {
                @for change in group.iter().flat_map(|operation| diff.iter_changes(operation)) {
                    @match change.tag() {
                        ChangeTag::Delete => del { "− " (change.value().trim_end_matches('\n')) "\n" },
                        ChangeTag::Insert => ins { "+ " (change.value().trim_end_matches('\n')) "\n" },
                        ChangeTag::Equal => span { "  " (change.value().trim_end_matches('\n')) "\n" },
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_diff_shows_removed_and_added_lines() {
        let shown = difference("a\nb\nc\n", "a\n<b>\nc\n").into_string();
        assert!(shown.contains("<del>− b\n</del>") && shown.contains("<ins>+ &lt;b&gt;\n</ins>"), "{shown}");
        assert!(difference("a", "a").into_string().contains("unchanged"));
    }
}
