//! Line diffs of values and policies, which the CLI and the web UI show.

use std::time::Instant;

use similar::algorithms::{Capture, Compact, Replace, myers};
use similar::{ChangeTag, group_diff_ops};

/// Number of unchanged lines shown around a changed one.
const CONTEXT_LINES: usize = 3;

/// A line of a diff.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiffLine<'a> {
    /// Only in the old text.
    Removed(&'a str),
    /// Only in the new text.
    Added(&'a str),
    /// In both texts.
    Unchanged(&'a str),
}

/// Returns the groups of changed lines, each with its context. After `deadline`, the search for a minimal diff ends and
/// a larger one is returned.
pub fn diff_hunks<'a>(old: &[&'a str], new: &[&'a str], deadline: Instant) -> Vec<Vec<DiffLine<'a>>> {
    // The library's other entry points choose the algorithm at run time, and so compile all of them.
    let mut capture = Compact::new(Replace::new(Capture::new()), old, new);
    let Ok(()) = myers::diff_deadline(&mut capture, old, 0..old.len(), new, 0..new.len(), Some(deadline));
    let operations = capture.into_inner().into_inner().into_ops();

    let mut hunks = Vec::new();
    for group in group_diff_ops(operations, CONTEXT_LINES) {
        let changes = group.iter().flat_map(|operation| operation.iter_changes(old, new));
        let lines = changes.map(|change| match change.tag() {
            ChangeTag::Delete => DiffLine::Removed(change.value()),
            ChangeTag::Insert => DiffLine::Added(change.value()),
            ChangeTag::Equal => DiffLine::Unchanged(change.value()),
        });
        hunks.push(lines.collect());
    }
    hunks
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_passed_deadline_gives_a_larger_diff_of_the_same_texts() {
        let old: Vec<_> = (0..300).map(|line| ["a", "b", "c"][line % 3]).collect();
        let new: Vec<_> = (0..300).map(|line| ["c", "b", "a", "a"][line % 4]).collect();
        let passed = Instant::now() - Duration::from_millis(1);
        let hurried = diff_hunks(&old, &new, passed).concat();
        let minimal = diff_hunks(&old, &new, passed + Duration::from_secs(3600)).concat();
        assert!(hurried.len() > minimal.len());

        let mut shown_old = Vec::new();
        let mut shown_new = Vec::new();
        for line in hurried {
            if let DiffLine::Removed(text) | DiffLine::Unchanged(text) = line {
                shown_old.push(text);
            }
            if let DiffLine::Added(text) | DiffLine::Unchanged(text) = line {
                shown_new.push(text);
            }
        }
        assert_eq!((shown_old, shown_new), (old, new));
    }
}
