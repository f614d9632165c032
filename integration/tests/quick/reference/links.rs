//! Checks the relative links in the documents, the book's table of contents, and the pages and sections that the
//! program, the packages and the examples name.

use std::fs;
use std::path::Path;

use regex::Regex;

use super::markdown::{documents, files_below, is_markdown, manual_pages, prose_lines};

/// Not a file: from the top-level README, GitHub resolves this to a page of the repository, whoever owns it.
const LATEST_RELEASE: &str = "../../releases/latest";

#[test]
fn relative_links_and_anchors_resolve() {
    let mut broken = Vec::new();
    for page in documents() {
        for link in relative_links(&page) {
            if link == LATEST_RELEASE && page == crate::repository().join("README.md") {
                continue;
            }
            let (file, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            let checks_anchor = !anchor.is_empty() && is_markdown(&target);
            if !target.exists() || (checks_anchor && !anchors(&target).iter().any(|known| known == anchor)) {
                broken.push(format!("{}: {link}", page.strip_prefix(crate::repository()).unwrap().display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn the_table_of_contents_lists_every_page() {
    let summary = crate::repository().join("docs/SUMMARY.md");
    let listed: Vec<_> = relative_links(&summary).iter().map(|link| summary.with_file_name(link)).collect();
    let missing: Vec<_> =
        manual_pages().into_iter().filter(|page| *page != summary && !listed.contains(page)).collect();
    assert!(missing.is_empty(), "add these pages to docs/SUMMARY.md: {missing:#?}");
}

#[test]
fn paths_of_the_manual_lead_to_pages() {
    let path = Regex::new(r"\bdocs/[\w/-]+\.(md|yaml)\b").unwrap();
    let mut count = 0;
    let mut broken = Vec::new();
    for file in files_below(&crate::repository()) {
        let text = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        for found in path.find_iter(&text) {
            count += 1;
            if !crate::repository().join(found.as_str()).exists() {
                broken.push(format!("{}: {}", file.display(), found.as_str()));
            }
        }
    }
    assert!(broken.is_empty(), "these pages do not exist: {broken:#?}");
    assert!(count > 20, "only {count} paths were found");
}

#[test]
fn messages_name_sections_that_exist() {
    let lines: Vec<_> = manual_pages().iter().flat_map(|page| prose_lines(page)).collect();
    let headings: Vec<_> =
        lines.iter().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim()).collect();
    let call = Regex::new(r#"manual_section\(\s*"([^"]+)""#).unwrap();
    let mut count = 0;
    for file in crate::tidy::sources() {
        for found in call.captures_iter(&fs::read_to_string(&file).unwrap()) {
            assert!(headings.contains(&&found[1]), "{}: the manual has no section {:?}", file.display(), &found[1]);
            count += 1;
        }
    }
    assert!(count > 5, "only {count} references were found");
}

/// Returns the targets of inline links, images and link definitions, except those with a URL scheme.
fn relative_links(page: &Path) -> Vec<String> {
    let mut links = Vec::new();
    for line in prose_lines(page) {
        let without_code: String = line.split('`').step_by(2).collect();
        let inline = without_code.split("](").skip(1);
        let definition = without_code.strip_prefix('[').and_then(|rest| rest.split_once("]: ")).map(|parts| parts.1);
        let targets = inline.chain(definition).filter_map(|rest| rest.split([')', ' ']).next());
        links.extend(targets.filter(|target| !target.contains(':')).map(str::to_owned));
    }
    links
}

/// Returns the anchors that GitHub and mdBook generate for the headings of a page.
fn anchors(page: &Path) -> Vec<String> {
    let mut anchors = Vec::new();
    for line in prose_lines(page).iter().filter(|line| line.starts_with('#')) {
        let mut slug = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        slug.retain(|character| character.is_alphanumeric() || matches!(character, '-' | '_'));
        let mut anchor = slug.clone();
        let mut repetition = 0;
        while anchors.contains(&anchor) {
            repetition += 1;
            anchor = format!("{slug}-{repetition}");
        }
        anchors.push(anchor);
    }
    anchors
}
