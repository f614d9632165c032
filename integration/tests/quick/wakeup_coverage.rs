//! The comparison of blocking queries with Consul covers every route.

use crate::fixtures::wakeup_cases::{case_rows, rows, watches, writes};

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
