//! Checks the tables of `services-and-checks.md` against the decoder of definitions, and validates the page's examples.
//!
//! The decoder lists the fields of an object when it rejects an unknown one, so no list is kept here. A marker
//! `<!-- fields: service -->` or `<!-- fields: check -->` says whose fields the next table has.

use std::collections::BTreeSet;
use std::fs;

use regex::Regex;
use serde_json::{Value, json};
use tribune_agent::config::{ConfigSource, ConfigSources, settings};
use tribune_api::agent::{AgentCheckDefinition, DefinitionOrigin, ServiceDefinition};
use tribune_api::convert::ServiceSpec;
use tribune_api::decode::DecodeReason;
use tribune_core::CheckSpec;

use super::page::{Page, cells};

const PAGE: &str = "services-and-checks.md";

/// A key that no object has.
const UNKNOWN: &str = "?";

/// The kinds of checks that no definition can ask for.
const INTERNAL_KINDS: [&str; 2] = ["Maintenance", "Invalid"];

/// Returns the fields of the object that a definition has in the place of its argument, if there is one.
type FieldProbe<'a> = &'a dyn Fn(Value) -> Option<Vec<&'static str>>;

#[test]
fn the_page_lists_every_field_of_a_definition() {
    let spellings = decoded_fields();
    let mut listed = BTreeSet::new();
    for (owner, row) in field_rows(&Page::read(PAGE).text) {
        assert!(row.iter().all(|cell| !cell.is_empty()), "a cell is empty in {row:?}");
        let keys: Vec<_> = code_spans(row[0]).map(|key| normalize(&format!("{owner}.{key}"))).collect();
        for name in code_spans(row[1]).map(|name| format!("{owner}.{name}")) {
            assert!(spellings.contains(&name), "the API has no field that is spelled {name}");
            assert!(keys.contains(&normalize(&name)), "{name} is in the row of another key");
        }
        // A block can list its fields as its type, instead of giving each a row.
        if row[2].starts_with("block") {
            listed.extend(code_spans(row[2]).map(|field| normalize(&format!("{}.{field}", keys[0]))));
        }
        listed.extend(keys);
    }

    let decoded: BTreeSet<_> = spellings.iter().map(|path| normalize(path)).collect();
    let missing: Vec<_> = decoded.difference(&listed).collect();
    let removed: Vec<_> = listed.difference(&decoded).collect();
    assert!(missing.is_empty() && removed.is_empty(), "{PAGE} lacks {missing:#?}, and must not list {removed:#?}");
}

#[test]
fn the_page_lists_the_metadata_of_tribune() {
    let constant = Regex::new(r#"_KEY: &str = "(tribune-[^"]+)""#).unwrap();
    let sources = crate::reference::product_sources().concat();
    let used: BTreeSet<_> = constant.captures_iter(&sources).map(|found| found.get(1).unwrap().as_str()).collect();

    let page = Page::read(PAGE);
    let keys = page.text.lines().flat_map(|line| cells(line).into_iter().take(1)).flat_map(code_spans);
    let listed: BTreeSet<_> = keys.filter(|key| key.starts_with("tribune-")).collect();
    assert_eq!(listed, used);
}

#[test]
fn the_examples_are_valid_and_show_every_kind_of_check() {
    let page = Page::read(PAGE);
    let directory = tempfile::tempdir().unwrap();
    let base = json!({"bind_addr": "127.0.0.1", "data_dir": directory.path().join("data")});
    fs::write(directory.path().join("agent.json"), base.to_string()).unwrap();

    let mut kinds = BTreeSet::new();
    for (number, block) in page.text.split("\n```").skip(1).step_by(2).enumerate() {
        match block.split_once('\n').unwrap() {
            ("hcl", text) => {
                let file = directory.path().join(format!("{number}.hcl"));
                fs::write(&file, text).unwrap();
                let sources = ConfigSources { files: vec![ConfigSource::Path(file)], ..ConfigSources::default() };
                for service in settings::read_written_definitions(&sources).unwrap().services {
                    let service = ServiceDefinition::decode(service.to_json(), DefinitionOrigin::File).unwrap();
                    let checks = ServiceSpec::try_from(service).unwrap().checks;
                    kinds.extend(checks.iter().map(|check| format!("{:?}", check.kind().unwrap())));
                }
            }
            ("sh", command) => validate_request(command),
            (language, _) => panic!("an example in {language:?} is not validated"),
        }
    }
    crate::reference::tribune(&["validate", directory.path().to_str().unwrap()]);

    // Another test keeps this list equal to the sources.
    let variants = include_str!("../formats/enums.txt").lines().find_map(|line| line.strip_prefix("CheckKind: "));
    let expected = variants.unwrap().split(' ').filter(|kind| !INTERNAL_KINDS.contains(kind));
    let expected: BTreeSet<_> = expected.map(str::to_owned).collect();
    assert_eq!(kinds, expected, "each kind of check needs an example in a service");
}

/// Validates the quoted body of a `curl` command as its endpoint does.
fn validate_request(command: &str) {
    let body = command.split('\'').nth(1).expect("the command has a body").as_bytes();
    if command.contains("/v1/agent/service/register") {
        ServiceSpec::try_from(ServiceDefinition::from_body(body).unwrap()).unwrap();
    } else {
        assert!(command.contains("/v1/agent/check/register"), "not a registration: {command}");
        CheckSpec::try_from(AgentCheckDefinition::from_body(body).unwrap()).unwrap();
    }
}

/// Returns the path of every field in each of its spellings, such as `check.Host.warning_percent`.
fn decoded_fields() -> BTreeSet<String> {
    let known = |reason| match reason {
        DecodeReason::UnknownField { name, known } if name == UNKNOWN => Some(known),
        _ => None,
    };
    let mut paths = BTreeSet::new();
    for origin in [DefinitionOrigin::File, DefinitionOrigin::Request] {
        add_fields("service", &|value| known(ServiceDefinition::decode(value, origin).err()?.reason), &mut paths);
        add_fields("check", &|value| known(AgentCheckDefinition::decode(value, origin).err()?.reason), &mut paths);
    }
    paths
}

fn add_fields(path: &str, probe: FieldProbe<'_>, paths: &mut BTreeSet<String>) {
    for field in probe(json!({UNKNOWN: true})).unwrap_or_default() {
        paths.insert(format!("{path}.{field}"));
        let inner = match normalize(field).as_str() {
            // A sidecar is a whole service again.
            "sidecarservice" => continue,
            "check" | "checks" if path == "service" => "check".to_owned(),
            _ => format!("{path}.{field}"),
        };
        // The field may hold an object, a list of objects, or a map of objects.
        add_fields(&inner, &|value| probe(json!({field: value})), paths);
        add_fields(&inner, &|value| probe(json!({field: [value]})), paths);
        add_fields(&inner, &|value| probe(json!({field: {"key": value}})), paths);
    }
}

/// Returns the cells of each row in the marked tables, with the kind of definition that the marker names.
fn field_rows(text: &str) -> Vec<(&str, Vec<&str>)> {
    let mut rows = Vec::new();
    for section in text.split("<!-- fields: ").skip(1) {
        let (owner, rest) = section.split_once(" -->").unwrap();
        let table = rest.trim_start().lines().map(cells).take_while(|row| !row.is_empty());
        rows.extend(table.skip(2).map(|row| (owner, row)));
    }
    rows
}

fn code_spans(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// Removes the differences that a configuration file ignores.
fn normalize(path: &str) -> String {
    path.replace('_', "").to_lowercase()
}
