//! Line diffs of values, policies and tokens.

use std::time::{Duration, Instant};

use maud::{Markup, html};
use tribune_api::line_diff::{DiffLine, diff_hunks};

/// Time limit for finding a minimal diff. After that, a larger diff is used. A page may show dozens.
const DIFFERENCE_TIMEOUT: Duration = Duration::from_millis(10);

/// Renders a line diff with context.
pub(crate) fn difference(old: &str, new: &str) -> Markup {
    let old: Vec<_> = old.split_inclusive('\n').collect();
    let new: Vec<_> = new.split_inclusive('\n').collect();
    let hunks = diff_hunks(&old, &new, Instant::now() + DIFFERENCE_TIMEOUT);
    html! {
        @if hunks.is_empty() { p.muted { "The text is unchanged." } }
        @for hunk in hunks {
            pre.difference {
                @for line in hunk {
                    @match line {
                        DiffLine::Removed(text) => del { "− " (text.trim_end_matches('\n')) "\n" },
                        DiffLine::Added(text) => ins { "+ " (text.trim_end_matches('\n')) "\n" },
                        DiffLine::Unchanged(text) => span { "  " (text.trim_end_matches('\n')) "\n" },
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
