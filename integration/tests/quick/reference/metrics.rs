//! Compares the tables of `metrics.md` with the metrics that the sources can emit.
//!
//! Names, types and labels come from the sources. Units and descriptions are written by hand.

use std::collections::{BTreeMap, BTreeSet};

use super::literals;
use super::page::{Page, cells};

/// The macros of the `metrics` crate, and the Prometheus type of what they record.
const MACROS: [(&str, &str); 3] = [("counter!(", "counter"), ("gauge!(", "gauge"), ("histogram!(", "summary")];

/// Names that reach a macro through a variable, or bypass the recorder: the prefix of their literals, and their type.
const INDIRECT_NAMES: [(&str, &str); 5] = [
    ("tribune.service.instances", "gauge"),
    ("fsm.", "summary"),
    ("raft.state.", "counter"),
    ("dns.tcp_refused", "counter"),
    ("dns.overloaded", "counter"),
];

/// The number of macro calls that [`INDIRECT_NAMES`] accounts for.
const INDIRECT_CALLS: usize = 4;

struct EmittedMetric {
    kind: &'static str,
    /// The labels that are spelled out in the macro call. The page may list more.
    labels: BTreeSet<String>,
}

#[test]
fn the_page_lists_every_metric() {
    let page = Page::read("metrics.md");
    let mut unlisted = emitted_metrics();
    let mut expected = String::new();
    for line in page.text.split_inclusive('\n') {
        match cells(line)[..] {
            [name, _, labels, unit, description] if name.starts_with('`') => {
                let name = name.trim_matches('`');
                let Some(mut metric) = unlisted.remove(name) else { continue };
                metric.labels.extend(labels.split('`').skip(1).step_by(2).map(str::to_owned));
                expected += &render_row(name, &metric, unit, description);
            }
            _ => expected += line,
        }
    }

    expected.extend(unlisted.iter().map(|(name, metric)| render_row(name, metric, "", "")));
    page.expect(&expected);
    let incomplete: Vec<_> = expected.lines().filter(|line| cells(line).last() == Some(&"")).collect();
    assert!(incomplete.is_empty(), "describe these rows of metrics.md and move them to a section: {incomplete:#?}");
}

fn render_row(name: &str, metric: &EmittedMetric, unit: &str, description: &str) -> String {
    let labels: Vec<_> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
    format!("| `{name}` | {} | {} | {unit} | {description} |\n", metric.kind, labels.join(", "))
}

/// Returns all metrics by their Prometheus names.
fn emitted_metrics() -> BTreeMap<String, EmittedMetric> {
    let mut metrics = BTreeMap::new();
    let mut add = |name: String, kind, labels: Vec<&str>| {
        let metric = metrics.entry(name).or_insert(EmittedMetric { kind, labels: BTreeSet::new() });
        metric.labels.extend(labels.into_iter().map(str::to_owned));
    };
    let mut indirect_calls = Vec::new();
    for source in crate::reference::product_sources() {
        for (opening, kind) in MACROS {
            for arguments in source.split(opening).skip(1).map(call_arguments) {
                let literal = arguments.trim_start().trim_start_matches("format!(").strip_prefix('"');
                match literal.and_then(|rest| rest.split('"').next()) {
                    Some(name) => add(prometheus_name(name), kind, label_names(arguments)),
                    None => indirect_calls.push(format!("{opening}{arguments})")),
                }
            }
            for (prefix, _) in INDIRECT_NAMES.iter().filter(|(_, listed)| *listed == kind) {
                literals(&source, prefix).into_iter().for_each(|name| add(prometheus_name(name), kind, Vec::new()));
            }
            // The process metrics bypass the recorder, as `("process_open_fds", "gauge", value)`.
            for name in literals(&source, "process_") {
                if source.contains(&format!("\"{name}\", \"{kind}\"")) {
                    add(name.to_owned(), kind, Vec::new());
                }
            }
        }
    }
    assert_eq!(indirect_calls.len(), INDIRECT_CALLS, "update INDIRECT_NAMES for these calls: {indirect_calls:#?}");
    metrics
}

/// Returns the text up to the parenthesis that closes a call.
fn call_arguments(text: &str) -> &str {
    let mut depth = 1;
    let end = text.find(|character| {
        depth += i32::from(character == '(') - i32::from(character == ')');
        depth == 0
    });
    &text[..end.unwrap()]
}

/// Returns the keys of the `"key" => value` pairs.
fn label_names(arguments: &str) -> Vec<&str> {
    arguments.match_indices("\" =>").filter_map(|(end, _)| arguments[..end].rsplit('"').next()).collect()
}

/// Converts a name as the agent does for Prometheus. The placeholders of a format string become one `*`.
fn prometheus_name(name: &str) -> String {
    let name = match (name.find('{'), name.rfind('}')) {
        (Some(start), Some(end)) => format!("{}*{}", &name[..start], &name[end + 1..]),
        _ => name.to_owned(),
    };
    format!("consul_{}", name.replace(['.', '-'], "_"))
}
