//! Finds the project's documents, and separates their prose from their code.

use std::fs;
use std::path::{Path, PathBuf};

/// Directories with the inputs of tests, whose notes are not documentation, and those that builds create.
const OTHER_DIRECTORIES: [&str; 6] = ["releases", "testdata", "configurations", "target", "node_modules", ".git"];

/// Returns the Markdown files for users and contributors.
pub(super) fn documents() -> Vec<PathBuf> {
    let mut documents = files_below(&crate::repository());
    documents.retain(|path| is_markdown(path) && !path.starts_with(crate::repository().join(".github")));
    documents
}

pub(super) fn manual_pages() -> Vec<PathBuf> {
    let mut pages = files_below(&crate::repository().join("docs"));
    pages.retain(|path| is_markdown(path));
    pages
}

pub(super) fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if !path.is_dir() {
            files.push(path);
        } else if !OTHER_DIRECTORIES.iter().any(|name| path.ends_with(name)) {
            files.extend(files_below(&path));
        }
    }
    files
}

pub(super) fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// Returns the lines of a page outside fenced code blocks and HTML comments that start a line.
pub(super) fn prose_lines(page: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    let mut in_code = false;
    let mut in_comment = false;
    for line in fs::read_to_string(page).unwrap().lines() {
        if in_comment || (!in_code && line.trim_start().starts_with("<!--")) {
            in_comment = !line.contains("-->");
        } else if line.trim_start().starts_with("```") {
            in_code = !in_code;
        } else if !in_code {
            lines.push(line.to_owned());
        }
    }
    lines
}
