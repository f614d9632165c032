//! Lists the variants of every enum that is decoded, so that none changes without a thought for the previous release.
//! The files of a release cannot show this: they lack the messages between nodes, and only newer builds read them.
//! `UPDATE=1` rewrites the list.

use std::collections::BTreeSet;
use std::fs;

use crate::repository;
use crate::tidy::sources;

const LIST_FILE: &str = "integration/tests/quick/formats/enums.txt";

#[test]
fn decoded_enums_have_the_listed_variants() {
    let crates = repository().join("crates");
    let mut found = BTreeSet::new();
    for file in sources() {
        if file.strip_prefix(&crates).is_ok_and(|path| path.iter().any(|part| part == "src")) {
            found.extend(decoded_enums(&fs::read_to_string(&file).unwrap()));
        }
    }

    let path = repository().join(LIST_FILE);
    if std::env::var_os("UPDATE").is_some() {
        let lines: Vec<String> = found.into_iter().collect();
        fs::write(path, lines.join("\n") + "\n").unwrap();
        return;
    }

    let list = fs::read_to_string(path).unwrap();
    let listed: BTreeSet<String> = list.lines().map(str::to_owned).collect();
    let added: Vec<_> = found.difference(&listed).collect();
    let removed: Vec<_> = listed.difference(&found).collect();
    assert!(
        added.is_empty() && removed.is_empty(),
        "the previous release may be unable to decode this: follow docs/develop/change-a-format.md, then run \
         UPDATE=1 cargo test --test quick formats::enums\nadded: {added:#?}\nremoved: {removed:#?}"
    );
}

/// Returns the name and the variants, in order, of each top-level enum that derives `Deserialize`.
pub(super) fn decoded_enums(source: &str) -> Vec<String> {
    let mut enums = Vec::new();
    for item in source.split("\n#[derive(").skip(1) {
        let (derived, rest) = item.split_once(")]\n").unwrap_or_default();
        let mut lines = rest.lines().skip_while(|line| !line.starts_with(char::is_lowercase));
        let Some((_, name)) = lines.next().and_then(|line| line.split_once("enum ")) else { continue };
        if derived.contains("Deserialize") {
            let body = lines.take_while(|line| *line != "}").filter_map(|line| line.strip_prefix("    "));
            let variants: Vec<_> = body.filter(|line| line.starts_with(char::is_uppercase)).map(identifier).collect();
            enums.push(format!("{}: {}", identifier(name), variants.join(" ")));
        }
    }
    enums
}

fn identifier(text: &str) -> &str {
    text.split(|end: char| !end.is_alphanumeric()).next().unwrap_or_default()
}
