//! The queries, writes and documented differences of the comparison, and the check that they cover every route.

use std::fs;

use crate::repository;

/// A line of `watches.txt`.
pub(super) struct WatchCase {
    subject: String,
    pub(super) target: String,
    /// Whether Consul's index also moves for changes that do not wake its watchers.
    pub(super) needs_new_body: bool,
}

/// A line of `writes.txt`.
pub(super) struct WriteCase {
    pub(super) name: String,
    subjects: String,
    pub(super) method: String,
    pub(super) target: String,
    pub(super) body: String,
}

impl WatchCase {
    /// Returns whether the agents change the response in the background.
    pub(super) fn changes_by_itself(&self) -> bool {
        self.subject == "coordinates"
    }

    /// Returns whether it lists events, which each agent holds by itself, and whose index is a hash.
    pub(super) fn is_of_events(&self) -> bool {
        self.target.starts_with("/v1/event/")
    }
}

impl WriteCase {
    pub(super) fn concerns(&self, watch: &WatchCase) -> bool {
        watch.subject == "*" || self.subjects.split(' ').any(|subject| subject == "*" || subject == watch.subject)
    }

    pub(super) fn is_restore(&self) -> bool {
        self.target == "/v1/snapshot"
    }
}

pub(super) fn watches() -> Vec<WatchCase> {
    let parse = |row: Vec<String>| WatchCase {
        subject: row[0].clone(),
        target: row[1].clone(),
        needs_new_body: row.get(2).is_some_and(|it| it == "body"),
    };
    case_rows("watches.txt").into_iter().map(parse).collect()
}

pub(super) fn writes() -> Vec<WriteCase> {
    let mut writes: Vec<WriteCase> = Vec::new();
    for row in case_rows("writes.txt") {
        let (method, target) = row[2].split_once(' ').unwrap();
        let body = row.get(3).cloned().unwrap_or_default();
        let body = if body == "same" { writes.last().unwrap().body.clone() } else { body };
        writes.push(WriteCase {
            name: row[0].clone(),
            subjects: row[1].clone(),
            method: method.to_owned(),
            target: target.to_owned(),
            body,
        });
    }
    writes
}

/// Returns the documented differences, as pairs of the start of a target and the name of a write.
pub(super) fn differences() -> Vec<(String, String)> {
    let mut pairs = Vec::new();
    for row in
        rows("docs/consul/blocking-queries.md").iter().filter(|row| row[0].starts_with("`/v1/") && row.len() == 3)
    {
        let route = row[0].trim_matches('`');
        pairs.extend(row[1].split('`').skip(1).step_by(2).map(|write| (route.to_owned(), write.to_owned())));
    }
    pairs
}

fn case_rows(name: &str) -> Vec<Vec<String>> {
    rows(&format!("integration/tests/it/consul/wakeups/{name}"))
}

/// Returns the cells of the lines that have several.
fn rows(path: &str) -> Vec<Vec<String>> {
    let text = fs::read_to_string(repository().join(path)).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with('#') && line.contains(" | "));
    lines.map(|line| line.trim_matches(['|', ' ']).split(" | ").map(str::to_owned).collect()).collect()
}

/// The route reference is itself checked against the router.
#[test]
fn every_route_is_compared_or_has_a_reason() {
    let reads = watches().into_iter().map(|watch| format!("GET {}", watch.target));
    let writes = writes().into_iter().map(|write| format!("{} {}", write.method, write.target));
    let requests: Vec<String> = reads.chain(writes).collect();
    let omitted = case_rows("omitted.txt");
    let mut routes = rows("docs/reference/routes.md");
    routes.retain(|row| row[1].starts_with("`/v1/"));
    assert!(!routes.is_empty());

    let mut missing = Vec::new();
    for row in &routes {
        let path = row[1].trim_matches('`');
        for route in row[0].split(", ").map(|method| format!("{method} {path}")) {
            let is_compared = requests.iter().any(|request| match route.split_once('{') {
                Some((start, _)) => request.starts_with(start),
                None => request.split('?').next() == Some(route.as_str()),
            });
            let mut starts = omitted.iter().flat_map(|row| row[1].split(", "));
            if !is_compared && !starts.any(|start| path.starts_with(start) || route.starts_with(start)) {
                missing.push(route);
            }
        }
    }
    assert!(missing.is_empty(), "add to watches.txt, writes.txt or omitted.txt: {missing:#?}");
}
