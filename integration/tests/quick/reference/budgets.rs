//! Keeps the documents a short manual of today's product: a budget of words for each part, and no diary.
//!
//! A feature rewrites a page instead of adding one. If its facts do not fit even then, raise the budget, and say why in
//! the commit.

use std::fs;
use std::path::Path;

use regex::Regex;

use super::markdown::{documents, manual_pages, prose_lines};
use super::page::without_generated_text;

/// The pages whose tables follow from the product, with a row or a section for each command, key, metric and route.
const GENERATED_REFERENCES: &[&str] = &[
    "docs/reference/commands.md",
    "docs/reference/configuration.md",
    "docs/reference/metrics.md",
    "docs/reference/routes.md",
];

/// The most words of each part, as `wc -w` counts them. A document belongs to the first part that has a prefix of its
/// path.
const BUDGETS: &[(&[&str], usize)] = &[
    // Only the prose between their tables counts.
    (GENERATED_REFERENCES, 7_000),
    (&["docs/README.md", "docs/SUMMARY.md"], 400),
    (&["docs/start/"], 4_300),
    (&["docs/use/"], 6_000),
    (&["docs/deploy/"], 12_000),
    (&["docs/operate/"], 13_400),
    (&["docs/integrations/"], 3_500),
    (&["docs/migrate/"], 5_500),
    (&["docs/guarantees/"], 11_000),
    (&["docs/reference/"], 14_200),
    (&["README.md"], 800),
    (&["SECURITY.md"], 350),
    (&["CONTRIBUTING.md"], 700),
    (&["ARCHITECTURE.md"], 2_100),
    (&["docs/develop/", "configs/", "examples/", "integration/", "packaging/"], 6_700),
];

/// The lists that grow with each release and with each test of the threat model.
const WITHOUT_BUDGET: &[&str] = &["CHANGELOG.md", "integration/security-claims.md"];

#[test]
fn each_part_is_within_its_budget() {
    let mut words = vec![0; BUDGETS.len()];
    for document in documents() {
        let path = relative_path(&document);
        if WITHOUT_BUDGET.contains(&path.as_str()) {
            continue;
        }
        let has_document = |prefixes: &[&str]| prefixes.iter().any(|prefix| path.starts_with(prefix));
        let part = BUDGETS.iter().position(|(prefixes, _)| has_document(prefixes));
        let part = part.unwrap_or_else(|| panic!("{path} belongs to no part"));

        let mut text = fs::read_to_string(&document).unwrap();
        if GENERATED_REFERENCES.contains(&path.as_str()) {
            text = without_generated_text(&text);
        }
        words[part] += text.split_whitespace().count();
    }

    let mut excess = Vec::new();
    for ((prefixes, budget), words) in BUDGETS.iter().zip(words) {
        assert!(words > 0, "{prefixes:?} has no document");
        if words > *budget {
            excess.push(format!("{}: {words} words instead of at most {budget}", prefixes.join(", ")));
        }
    }
    assert!(excess.is_empty(), "shorten these parts: {excess:#?}");
}

#[test]
fn no_document_cites_a_commit() {
    // A word such as "defaced" has no digit, and a number has no letter.
    let hexadecimal = Regex::new(r"(?:^|[ `(])([0-9a-f]{7,12}|[0-9a-f]{40})(?:$|[ `),;]|\.$|\. )").unwrap();
    let is_hash = |word: &str| word.contains(char::is_numeric) && word.contains(char::is_alphabetic);
    let mut cited = Vec::new();
    for document in documents() {
        for line in prose_lines(&document) {
            if hexadecimal.captures_iter(&line).any(|found| is_hash(&found[1])) {
                cited.push(format!("{}: {line}", relative_path(&document)));
            }
        }
    }
    assert!(cited.is_empty(), "name a version instead of a commit: {cited:#?}");
}

#[test]
fn the_file_name_of_a_page_is_its_title() {
    let docs = crate::repository().join("docs");
    for page in manual_pages() {
        if page.parent() == Some(&docs) {
            continue;
        }
        let lines = prose_lines(&page);
        let title = lines.iter().find_map(|line| line.strip_prefix("# ")).unwrap_or_default();
        let name = title.to_lowercase().replace(',', "").replace(' ', "-");
        assert_eq!(page.file_stem().unwrap(), name.as_str(), "{}", relative_path(&page));
    }
}

fn relative_path(document: &Path) -> String {
    document.strip_prefix(crate::repository()).unwrap().display().to_string()
}
