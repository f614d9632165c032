//! Generates the tables of `configuration.md` from `tribune validate -keys`.
//!
//! The marker of each table lists key prefixes. A key goes into the table that has its longest prefix.

use super::page::{Page, escape};

/// Keys that have the same default and description.
struct KeyRow<'a> {
    keys: Vec<&'a str>,
    default: &'a str,
    description: &'a str,
}

#[test]
fn the_page_lists_every_configuration_key() {
    let page = Page::read("configuration.md");
    let listing = crate::reference::tribune(&["validate", "-keys"]);
    let keys = parse_keys(&listing);
    let prefixes: Vec<_> = page.region_arguments().flat_map(str::split_whitespace).collect();
    let longest_prefix = |key: &str| {
        let found = prefixes.iter().filter(|prefix| key.starts_with(**prefix)).max_by_key(|prefix| prefix.len());
        *found.unwrap_or_else(|| panic!("add {key} to the marker of a section in configuration.md"))
    };
    page.expect_regions(|section| {
        let is_in_section = |key| section.split_whitespace().any(|prefix| prefix == longest_prefix(key));
        render_table(keys.iter().copied().filter(|[key, ..]| is_in_section(key)))
    });
}

/// Splits the listing into key, default and description, at the columns of its header.
fn parse_keys(listing: &str) -> Vec<[&str; 3]> {
    let (header, rows) = listing.split_once('\n').unwrap();
    let starts: Vec<_> = header.split_whitespace().map(|title| header.find(title).unwrap()).collect();
    let columns = |row| {
        let (key, rest) = str::split_at(row, starts[1]);
        let (default, description) = rest.split_at(starts[2] - starts[1]);
        [key, default, description].map(str::trim)
    };
    rows.lines().map(columns).collect()
}

fn render_table<'a>(keys: impl Iterator<Item = [&'a str; 3]>) -> String {
    let mut rows: Vec<KeyRow<'_>> = Vec::new();
    for [key, default, description] in keys {
        match rows.iter_mut().find(|row| (row.default, row.description) == (default, description)) {
            Some(row) => row.keys.push(key),
            None => rows.push(KeyRow { keys: vec![key], default, description }),
        }
    }
    let mut table = "| Key | Default | Description |\n|---|---|---|\n".to_owned();
    for KeyRow { keys, default, description } in rows {
        let default = if default.is_empty() { String::new() } else { format!("`{default}`") };
        table += &format!("| `{}` | {default} | {} |\n", keys.join("`<br>`"), escape(description));
    }
    table
}
