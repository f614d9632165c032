//! Configuration as the manual prints it, so that a test runs what a reader copies.

use std::fs;

use crate::repository;

/// A fenced block of a page.
pub(super) struct Snippet(String);

impl Snippet {
    /// Returns the first block of a page below `docs/` that contains `marker`. Panics if there is none.
    pub(super) fn find(page: &str, marker: &str) -> Self {
        let text = read_page(page);
        let blocks = text.split("```").skip(1).step_by(2);
        let mut contents = blocks.filter_map(|block| block.split_once('\n')).map(|(_language, content)| content);
        let found = contents.find(|content| content.contains(marker));
        Self(found.unwrap_or_else(|| panic!("{page} has no block with {marker:?}")).to_owned())
    }

    /// Replaces an example value. Panics if the page no longer has it.
    pub(super) fn with(self, example: &str, value: impl ToString) -> Self {
        assert!(self.0.contains(example), "the manual lacks {example:?} in:\n{}", self.0);
        Self(self.0.replace(example, &value.to_string()))
    }

    /// Returns the text between two markers, such as the content of a here-document.
    pub(super) fn between(&self, start: &str, end: &str) -> &str {
        let found = self.0.split_once(start).and_then(|(_, rest)| rest.split_once(end));
        found.unwrap_or_else(|| panic!("the manual lacks {start:?} or {end:?} in:\n{}", self.0)).0
    }

    pub(super) fn text(&self) -> &str {
        &self.0
    }
}

/// Returns the Markdown of a page below `docs/`.
pub(super) fn read_page(page: &str) -> String {
    fs::read_to_string(repository().join("docs").join(page)).expect(page)
}
