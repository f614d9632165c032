//! Checks that `limits.md` has a row for every limit that users can reach. It does not compare the values.
//!
//! A configuration key is a limit if its name says so, and then stands in the column "Setting". A constant is one if
//! its name says so too, and `limits.txt` then lists it after the path of its file: below `# TITLE` of the row that
//! describes it, or below `# Internal` if ordinary input cannot reach it or users would not notice.

use std::collections::BTreeSet;
use std::fs;

use regex::Regex;

use super::page::{Page, cells};

const CONSTANTS: &str = include_str!("limits.txt");

/// The heading in [`CONSTANTS`] of those that need no row.
const INTERNAL: &str = "Internal";

/// The words, in lowercase, that mark the name of a key or a constant as a limit.
const LIMIT_WORDS: [&str; 6] = ["max", "limit", "limits", "quota", "budget", "capacity"];

struct LimitRow {
    /// The first cell, without the markup of links.
    title: String,
    /// The configuration keys in the column "Setting".
    keys: Vec<String>,
}

#[test]
fn every_key_that_sets_a_limit_has_a_row() {
    let listing = crate::reference::tribune(&["validate", "-keys"]);
    let keys: BTreeSet<&str> = listing.lines().skip(1).filter_map(|line| line.split_whitespace().next()).collect();
    let rows = read_rows();
    let documented: BTreeSet<&str> = rows.iter().flat_map(|row| &row.keys).map(String::as_str).collect();

    let missing: Vec<_> = keys.difference(&documented).filter(|key| is_limit_name(key)).collect();
    assert!(missing.is_empty(), "add these keys to the column \"Setting\" of limits.md: {missing:#?}");
    let unknown: Vec<_> = documented.difference(&keys).collect();
    assert!(unknown.is_empty(), "limits.md names keys that do not exist: {unknown:#?}");
}

#[test]
fn every_limit_constant_has_a_row_or_is_internal() {
    let defined = defined_constants();
    assert!(defined.len() > 500, "only {} limits were found in the sources", defined.len());
    let listed = listed_constants();

    let missing: Vec<_> = defined.difference(&listed).collect();
    assert!(
        missing.is_empty(),
        "if users can reach these, describe them in docs/reference/limits.md; then list them in limits.txt, below \
         the title of their row or `# {INTERNAL}`: {missing:#?}"
    );
    let stale: Vec<_> = listed.difference(&defined).collect();
    assert!(stale.is_empty(), "remove these constants from limits.txt, and check their rows: {stale:#?}");
}

#[test]
fn constants_are_listed_below_rows_that_exist() {
    let rows = read_rows();
    assert!(CONSTANTS.starts_with("# "), "limits.txt must start with a heading");
    for heading in CONSTANTS.lines().filter_map(|line| line.strip_prefix("# ")) {
        let exists = heading == INTERNAL || rows.iter().any(|row| row.title == heading);
        assert!(exists, "limits.txt has the heading {heading:?}, but limits.md has no such row");
    }
}

fn is_limit_name(name: &str) -> bool {
    name.to_lowercase().split(['_', '.']).any(|word| LIMIT_WORDS.contains(&word))
}

fn read_rows() -> Vec<LimitRow> {
    let link = Regex::new(r"\[([^\]]*)\]\([^)]*\)").unwrap();
    // A flag or a setting of systemd is no configuration key.
    let key = Regex::new(r"`([a-z][a-z0-9_.]*)`").unwrap();
    let page = Page::read("limits.md");
    let mut rows = Vec::new();
    for line in page.text.lines().filter(|line| line.starts_with("| ")) {
        let [title, default, setting, result] = cells(line)[..] else { panic!("a row needs four cells: {line}") };
        assert!(!default.is_empty() && !result.is_empty(), "state the default and what happens at the limit: {line}");
        let keys = key.captures_iter(setting).map(|found| found[1].to_owned()).collect();
        rows.push(LimitRow { title: link.replace_all(title, "$1").into_owned(), keys });
    }
    rows
}

/// Returns `PATH NAME` for each limit outside unit tests. The path starts with the name of the crate.
fn defined_constants() -> BTreeSet<String> {
    let definition = Regex::new(r"(?m)^ *(?:pub(?:\([^)]*\))? )?const ([A-Z0-9_]+):").unwrap();
    let files = crate::tidy::sources();
    let mut constants = BTreeSet::new();
    for directory in crate::crate_directories() {
        let sources = directory.join("src");
        for file in files.iter().filter(|file| file.starts_with(&sources) && !file.ends_with("tests.rs")) {
            let path = file.strip_prefix(directory.parent().unwrap()).unwrap();
            let text = fs::read_to_string(file).unwrap();
            let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            for found in definition.captures_iter(product) {
                if is_limit_name(&found[1]) {
                    constants.insert(format!("{} {}", path.display(), &found[1]));
                }
            }
        }
    }
    constants
}

/// Returns `PATH NAME` for each name in [`CONSTANTS`].
fn listed_constants() -> BTreeSet<String> {
    let mut constants = BTreeSet::new();
    for line in CONSTANTS.lines().filter(|line| !line.starts_with('#')) {
        let Some((path, names)) = line.split_once(' ') else { continue };
        for name in names.split_whitespace() {
            let is_new = constants.insert(format!("{path} {name}"));
            assert!(is_new, "limits.txt lists {name} of {path} twice");
        }
    }
    constants
}
